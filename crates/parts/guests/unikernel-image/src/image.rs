//! A built image's ELF file.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use object::{Object, ObjectSymbol, SymbolKind};

/// An image with its symbols.
#[derive(Clone, Debug)]
pub struct Image {
    pub(crate) path: PathBuf,
    pub(crate) elf: Vec<u8>,
}

/// A function or variable in an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Symbol {
    /// The demangled name.
    pub name: String,
    /// The address in the guest.
    pub address: u64,
    /// The size in bytes.
    pub size: u64,
}

impl Image {
    /// The whole ELF file.
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        self.elf
    }

    /// The loadable image, stripped of symbols and section headers.
    ///
    /// # Errors
    ///
    /// When the image is not a 64-bit ELF file.
    pub fn stripped(&self) -> Result<Vec<u8>> {
        strip_elf(&self.elf)
    }

    /// The image's functions and variables, sorted by address.
    ///
    /// # Errors
    ///
    /// When the image is not an ELF file.
    pub fn symbols(&self) -> Result<Vec<Symbol>> {
        let file = object::File::parse(&*self.elf)?;
        let named = file.symbols().filter(|symbol| {
            matches!(symbol.kind(), SymbolKind::Text | SymbolKind::Data) && symbol.size() > 0
        });
        let mut symbols: Vec<_> = named
            .map(|symbol| Symbol {
                name: format!(
                    "{:#}",
                    rustc_demangle::demangle(symbol.name().unwrap_or(""))
                ),
                address: symbol.address(),
                size: symbol.size(),
            })
            .collect();
        symbols.sort_by_key(|symbol| symbol.address);
        Ok(symbols)
    }

    /// Returns the source location of the last fault in the guest's `console` output. The fault's
    /// address is the number after the last " at 0x". Returns `None` if there is no fault, or if
    /// `addr2line` is not installed.
    #[must_use]
    pub fn fault_location(&self, console: &str) -> Option<String> {
        let (_, rest) = console.rsplit_once(" at 0x")?;
        let digits = rest.find(|digit: char| !digit.is_ascii_hexdigit())?;
        let found = Command::new("addr2line")
            .args([
                "--demangle",
                "--functions",
                "--inlines",
                "--pretty-print",
                "--exe",
            ])
            .args([self.path.as_os_str(), rest[..digits].as_ref()])
            .output()
            .ok()?;
        let found = String::from_utf8(found.stdout).ok()?;
        innermost_own_frame(&found).map(str::to_owned)
    }
}

/// The first frame in the output of `addr2line` that is known, and not in the standard library.
fn innermost_own_frame(frames: &str) -> Option<&str> {
    // The compiler records the second path if the toolchain has the component `rust-src`.
    let is_in_standard_library =
        |frame: &str| frame.contains("/rustc/") || frame.contains("/lib/rustlib/src/rust/");
    frames
        .lines()
        .map(|line| line.trim_start_matches(" (inlined by) "))
        .filter(|frame| !frame.contains("??"))
        .find(|frame| !is_in_standard_library(frame))
}

/// Truncates an ELF file after its last segment, and drops its section table.
fn strip_elf(elf: &[u8]) -> Result<Vec<u8>> {
    let u16_at = |at: usize| Some(u16::from_le_bytes(elf.get(at..at + 2)?.try_into().ok()?));
    let u64_at = |at: usize| Some(u64::from_le_bytes(elf.get(at..at + 8)?.try_into().ok()?));
    let end = || {
        let headers = usize::try_from(u64_at(32)?).ok()?;
        let count = usize::from(u16_at(56)?);
        let ends = (0..count).map(|index| {
            let header = headers.checked_add(index * PROGRAM_HEADER)?;
            u64_at(header + 8)?.checked_add(u64_at(header + 32)?)
        });
        let end = ends.collect::<Option<Vec<_>>>()?.into_iter().max()?;
        usize::try_from(end).ok()
    };
    ensure!(elf.starts_with(b"\x7fELF\x02"), "no 64-bit ELF file");
    let end = end().filter(|&end| (ELF_HEADER..=elf.len()).contains(&end));
    let mut bytes = elf[..end.context("its segments are not in the file")?].to_vec();
    // Clears `e_shoff`, then `e_shentsize`, `e_shnum` and `e_shstrndx`.
    bytes[40..48].fill(0);
    bytes[58..64].fill(0);
    Ok(bytes)
}

const ELF_HEADER: usize = 64;
const PROGRAM_HEADER: usize = 56;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_library_is_skipped_with_and_without_its_sources() {
        let own = "faults::main at /images/faults/src/main.rs:21";
        for root in ["/rustc/20ddd0171", "/toolchain/lib/rustlib/src/rust"] {
            let library = format!("read_volatile at {root}/library/core/src/ptr/mod.rs:2163");
            let frames = format!("{library}\n (inlined by) {own}\n");
            assert_eq!(innermost_own_frame(&frames), Some(own));
            assert_eq!(innermost_own_frame(&library), None);
        }
    }
}

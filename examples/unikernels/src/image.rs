//! Builds the images in `images/`, which are a cargo workspace of their own, and reads what came
//! out.

use std::env;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{ChildStderr, Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use machine::kernel::KernelImage;
use object::{Object, ObjectSymbol, SymbolKind};

/// If this environment variable is set, images are built without link-time optimization. They are
/// larger, but reuse the machine code of their common dependencies.
pub const NO_LTO: &str = "UNIKERNELS_NO_LTO";

/// An image with its symbols.
#[derive(Clone, Debug)]
pub struct Image {
    name: String,
    /// The file with its symbols.
    path: PathBuf,
    elf: Vec<u8>,
}

/// What an image has by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Symbol {
    /// As the source has it.
    pub name: String,
    /// Where it is in the guest's memory.
    pub address: u64,
    /// Bytes of it.
    pub size: u64,
}

impl Image {
    /// Builds the image `name`, unless it is there already. It has link-time optimization (LTO)
    /// unless [`NO_LTO`] is set.
    ///
    /// # Errors
    ///
    /// With what cargo says.
    pub fn build(name: &str) -> Result<Self> {
        Self::build_for(None, name, lto_is_enabled())
    }

    /// The same with LTO in any case, to measure the size and contents of an image.
    ///
    /// # Errors
    ///
    /// With cargo's output if the build fails.
    pub fn build_with_lto(name: &str) -> Result<Self> {
        Self::build_for(None, name, true)
    }

    /// The same without optimization at link time, which finds what is never called.
    ///
    /// # Errors
    ///
    /// With what cargo says.
    pub fn build_without_lto(name: &str) -> Result<Self> {
        Self::build_for(None, name, false)
    }

    /// Builds a program for Linux that needs no libraries, to compare an image with: its file.
    ///
    /// # Errors
    ///
    /// With what cargo says.
    pub fn build_for_linux(name: &str) -> Result<Vec<u8>> {
        Ok(Self::build_for(Some("x86_64-unknown-linux-gnu"), name, lto_is_enabled())?.elf)
    }

    /// With a target that is named, what is built to run on this host has flags of its own.
    fn build_for(named: Option<&str>, name: &str, has_lto: bool) -> Result<Self> {
        let folder = if has_lto {
            "images"
        } else {
            "images-without-lto"
        };
        let target = target_directory()?.join(folder);
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("images");
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut built = Command::new(&cargo)
            .args(["build", "--release", "--locked", "--package", name])
            .args(named.map(|named| format!("--target={named}")))
            .arg("--manifest-path")
            .arg(workspace.join("Cargo.toml"))
            .arg("--target-dir")
            .arg(&target)
            // What the host's programs are built with is not for a guest.
            .env_remove("RUSTC_WORKSPACE_WRAPPER")
            .env_remove("RUSTFLAGS")
            .env_remove("CARGO_ENCODED_RUSTFLAGS")
            .env_remove("CARGO_BUILD_TARGET")
            .env_remove("CARGO_PROFILE_RELEASE_DEBUG")
            .env(
                "CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUSTFLAGS",
                named.map_or("", |_| "-Ctarget-feature=+crt-static"),
            )
            .envs((!has_lto).then_some(("CARGO_PROFILE_RELEASE_LTO", "off")))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("{} cannot be run", Path::new(&cargo).display()))?;
        let said = announced(name, built.stderr.take())?;
        if !built.wait()?.success() {
            bail!("the image {name} cannot be built:\n{said}");
        }
        let path = target.join(named.unwrap_or("")).join("release").join(name);
        let elf = std::fs::read(&path).with_context(|| path.display().to_string())?;
        let name = name.to_owned();
        Ok(Self { name, path, elf })
    }

    /// What goes into the machine: without symbols and other things that no loader reads.
    ///
    /// # Errors
    ///
    /// When the image is no 64-bit ELF file.
    pub fn kernel(&self) -> Result<KernelImage> {
        Ok(KernelImage {
            name: self.name.clone(),
            bytes: stripped(&self.elf)?,
        })
    }

    /// Its functions and data, by address.
    ///
    /// # Errors
    ///
    /// When the image is no ELF file.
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

    /// The place in the source of the address after the last " at 0x" of a guest's words: that is
    /// how a fault ends. `None` without a fault, and without `addr2line`.
    #[must_use]
    pub fn place_in(&self, console: &str) -> Option<String> {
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
        // What is inlined comes first; the standard library's own lines say little.
        let places = found
            .lines()
            .map(|line| line.trim_start_matches(" (inlined by) "));
        let mut own = places.filter(|line| !line.contains("/rustc/") && !line.contains("??"));
        own.next().map(str::to_owned)
    }
}

fn lto_is_enabled() -> bool {
    env::var_os(NO_LTO).is_none()
}

/// What cargo says. Once it compiles something, people are told what they wait for.
fn announced(name: &str, stderr: Option<ChildStderr>) -> Result<String> {
    let (mut said, mut is_told) = (String::new(), false);
    for line in BufReader::new(stderr.context("cargo says nothing")?).lines() {
        let line = line?;
        if !is_told && line.trim_start().starts_with("Compiling") {
            eprintln!("building the image {name}, which the next run finds built ...");
            is_told = true;
        }
        said += &line;
        said.push('\n');
    }
    Ok(said)
}

/// The file up to where its last segment ends, without its table of sections.
fn stripped(elf: &[u8]) -> Result<Vec<u8>> {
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
    // Where the sections are, and how many.
    bytes[40..48].fill(0);
    bytes[58..64].fill(0);
    Ok(bytes)
}

/// `target` of the workspace, wherever the build put this program.
fn target_directory() -> Result<PathBuf> {
    let program = env::current_exe()?;
    let target = program
        .ancestors()
        .find(|path| path.join("CACHEDIR.TAG").exists());
    Ok(target.map_or_else(|| env::temp_dir().join("softmetal"), Path::to_path_buf))
}

const ELF_HEADER: usize = 64;
const PROGRAM_HEADER: usize = 56;

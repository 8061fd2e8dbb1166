//! `--perf-map`: names for translated code, in the file format that Linux's `perf` reads.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::invocation::warn;
use anyhow::{Context, Result, ensure};
use linux_guests::output::say;
use machine::x86_dbt::jit::set_code_listener;

/// The largest symbol file. A distribution's kernel has about 10 MiB.
const FILE_MAX: u64 = 256 << 20;
/// The maximum size of a function. Code further than this from the preceding symbol is assumed to
/// have no symbol.
const FUNCTION_MAX: u64 = 64 << 10;

/// Starts writing the perf map of this process, with names from `symbol_files`.
pub(crate) fn start(symbol_files: &[PathBuf]) -> Result<()> {
    static HAS_STARTED: AtomicBool = AtomicBool::new(false);
    if HAS_STARTED.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    let mut symbols = Symbols::default();
    for path in symbol_files {
        let added = symbols.add_symbol_file(path);
        added.with_context(|| format!("cannot read symbols from {}", path.display()))?;
    }
    // `perf` always looks in /tmp, ignoring TMPDIR. The name is predictable, so create a new file
    // rather than opening an existing one.
    let path = format!("/tmp/perf-{}.map", std::process::id());
    let _ = fs::remove_file(&path);
    let map = File::options()
        .append(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    let map = map.with_context(|| format!("cannot create {path}"))?;
    say(format_args!("perf:    {path}"));
    let has_failed = AtomicBool::new(false);
    set_code_listener(move |code| {
        let (start, length) = (code.host.start, code.host.len());
        let line = format!(
            "{start:x} {length:x} {}\n",
            symbols.name_for_address(code.guest)
        );
        if let Err(error) = (&map).write_all(line.as_bytes())
            && !has_failed.swap(true, Ordering::Relaxed)
        {
            warn(format_args!("{path} is incomplete: {error}"));
        }
    });
    Ok(())
}

/// The guest's symbols by address.
#[derive(Default)]
struct Symbols(BTreeMap<u64, String>);

impl Symbols {
    fn add_symbol_file(&mut self, path: &Path) -> Result<()> {
        let mut bytes = Vec::new();
        let length = File::open(path)?.take(FILE_MAX).read_to_end(&mut bytes)?;
        ensure!(
            (length as u64) < FILE_MAX,
            "the limit is {} MiB",
            FILE_MAX >> 20
        );
        self.add_symbols(&String::from_utf8_lossy(&bytes))
    }

    fn add_symbols(&mut self, text: &str) -> Result<()> {
        let lines = text.trim_start_matches('\u{feff}').lines();
        let mut functions = lines.filter_map(parse_function_symbol).peekable();
        ensure!(
            functions.peek().is_some(),
            "no line has a function's address: save the guest's /proc/kallsyms as root"
        );
        self.0.extend(functions);
        Ok(())
    }

    fn name_for_address(&self, address: u64) -> String {
        let near = address.saturating_sub(FUNCTION_MAX)..=address;
        match self.0.range(near).next_back() {
            Some((_, name)) => format!("guest:{name}"),
            None => format!("guest:{address:#x}"),
        }
    }
}

/// Parses a line of `nm` output, and returns the address and name if it is a function. Symbols at
/// address 0 are skipped, since /proc/kallsyms shows that address to unprivileged users.
fn parse_function_symbol(line: &str) -> Option<(u64, String)> {
    let mut words = line.split_whitespace();
    let address = u64::from_str_radix(words.next()?, 16).ok()?;
    let (kind, name) = (words.next()?, words.next()?);
    (address != 0 && matches!(kind, "t" | "T" | "w" | "W")).then(|| (address, name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_resolves_to_preceding_function_symbol() {
        let mut symbols = Symbols::default();
        let text = "\u{feff}1000 T first\r\n1800 d data\r\n2000 t second\t[module]\r\n";
        symbols.add_symbols(text).unwrap();
        assert_eq!(
            [0xfff, 0x1fff, 0x2000, 0x90000].map(|address| symbols.name_for_address(address)),
            [
                "guest:0xfff",
                "guest:first",
                "guest:second",
                "guest:0x90000"
            ]
        );
    }

    #[test]
    fn file_without_addresses_is_refused() {
        for text in [
            "",
            "0000000000000000 T hidden",
            "ffffffffffffffff B The real map is elsewhere",
        ] {
            assert!(Symbols::default().add_symbols(text).is_err(), "{text}");
        }
    }
}

//! Reads raw machine code. Any bytes decode as instructions, so other formats must be rejected
//! here: an archive or a listing would give a plausible but wrong result.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use checked_unpack::Compression;

/// Reads a file of raw machine code. `elf` is the advice in the error for an ELF file.
pub fn read(path: &Path, elf: &str) -> Result<Vec<u8>> {
    let name = path.display();
    let code = std::fs::read(path).with_context(|| format!("cannot read {name}"))?;
    ensure!(!code.is_empty(), "{name} is empty");
    ensure!(
        !code.starts_with(b"\x7fELF"),
        "{name} is an ELF file: {elf}"
    );
    if let Some(compression) = Compression::of_contents(&code) {
        bail!("{name} is compressed: unpack it with `{compression} -d`");
    }
    let is_archive = code.starts_with(b"PK\x03\x04") || code.get(257..262) == Some(b"ustar");
    ensure!(!is_archive, "{name} is an archive: unpack it");
    // Real code is never all printable ASCII: RET, for one, is 0xc3.
    let text = code.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&code);
    let is_printable = |byte: &u8| matches!(byte, b'\t' | b'\n' | b'\r' | b' '..=b'~');
    // PowerShell saves a listing as UTF-16.
    let is_text = text.iter().all(is_printable) || code.starts_with(b"\xff\xfe");
    ensure!(
        !is_text,
        "{name} is text, not machine code: make code of a hex dump with `xxd -r -p`, or of assembly \
         with `as` and `objcopy -O binary`"
    );
    Ok(code)
}

//! Reads raw machine code. Any bytes decode as instructions, so other formats must be rejected
//! here: an archive or a listing would give a plausible but wrong result.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use plain_lines::TextError;

/// Reads a file of raw machine code. `elf` is the advice in the error for an ELF file.
pub fn read(path: &Path, elf: &str) -> Result<Vec<u8>> {
    let name = path.display();
    let code = std::fs::read(path).with_context(|| format!("cannot read {name}"))?;
    ensure!(!code.is_empty(), "{name} is empty");
    ensure!(
        !code.starts_with(b"\x7fELF"),
        "{name} is an ELF file: {elf}"
    );
    if let Err(
        error @ (TextError::Compressed { .. }
        | TextError::Archive { .. }
        | TextError::Binary { .. }
        | TextError::Encoding { .. }),
    ) = plain_lines::opening(&code)
    {
        bail!("{name}: {error}");
    }
    // Real code is never all printable ASCII: RET, for one, is 0xc3.
    let text = code.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&code);
    let is_text = text
        .iter()
        .all(|byte| matches!(byte, b'\t' | b'\n' | b'\r' | b' '..=b'~'));
    ensure!(
        !is_text,
        "{name} is text, not machine code: make code of a hex dump with `xxd -r -p`, or of assembly \
         with `as` and `objcopy -O binary`"
    );
    Ok(code)
}

//! Compressed test data, from the formats' own programs.

use std::io::{self, Seek, Write};
use std::process::Command;

/// Passes `data` through a command such as `xz -0`.
///
/// # Errors
///
/// If the program is not installed, or fails.
pub fn compress(command: &str, data: &[u8]) -> io::Result<Vec<u8>> {
    let mut input = tempfile::tempfile()?;
    input.write_all(data)?;
    input.rewind()?;
    let mut words = command.split(' ');
    let program = words.next().unwrap_or_default();
    let output = Command::new(program).args(words).stdin(input).output();
    match output {
        Ok(output) if output.status.success() => Ok(output.stdout),
        failure => Err(io::Error::other(format!("{command}: {failure:?}"))),
    }
}

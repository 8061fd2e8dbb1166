//! A log from the user, as a file that can be read from any position.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::{self, Read, Write, stdout};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use checked_unpack::Compression;
use tempfile::NamedTempFile;

use crate::line;

/// The file itself or, if it is compressed or not plain text, a copy with its text.
pub(crate) enum Log {
    Own(PathBuf),
    Copy(NamedTempFile),
}

impl Log {
    /// Reads a log, and prints which lines cannot be used.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let name = || path.display().to_string();
        let mut from: Box<dyn Read> = if path == Path::new("-") {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(path).with_context(name)?)
        };
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes).with_context(name)?;
        if let Some(compression) = Compression::of_contents(&bytes) {
            let unpacked = compression.reader(&bytes[..])?;
            bytes = unpacked.into_bytes(UNPACKED_MAX).with_context(name)?;
        }
        let begin = plain_lines::opening(&bytes).with_context(name)?;
        // One letter in another encoding does not change the level of a line.
        let text = String::from_utf8_lossy(&bytes[begin..]);
        let text = without_colours(&text).replace('\u{a0}', " ");
        check(&text).with_context(name)?;
        if path.is_file() && fs::read(path).with_context(name)? == text.as_bytes() {
            return Ok(Self::Own(path.into()));
        }
        let mut copy = NamedTempFile::new()?;
        copy.write_all(text.as_bytes())?;
        Ok(Self::Copy(copy))
    }

    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Own(path) => path,
            Self::Copy(copy) => copy.path(),
        }
    }
}

fn check(text: &str) -> Result<()> {
    let all = text.lines().count();
    let left_out = text.lines().filter(|line| line::is_error(line).is_none());
    let left_out = left_out.count();
    ensure!(
        left_out < all,
        "none of its {all} lines has a level, such as ERROR or [error], before the message"
    );
    if left_out > 0 {
        writeln!(
            stdout(),
            "{left_out} of {all} lines have no level, and are left out"
        )?;
    }
    Ok(())
}

/// Removes terminal colour codes: ESC, `[`, numbers, and a letter.
fn without_colours(text: &str) -> Cow<'_, str> {
    if !text.contains(BEGIN) {
        return Cow::Borrowed(text);
    }
    let mut parts = text.split(BEGIN);
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|letter: char| !letter.is_ascii_digit() && letter != ';');
        let letter = end.and_then(|end| part[end..].chars().next());
        let after = end.unwrap_or(part.len()) + letter.map_or(0, char::len_utf8);
        plain.push_str(&part[after..]);
    }
    Cow::Owned(plain)
}

const BEGIN: &str = "\u{1b}[";
/// The whole text is held in memory.
const UNPACKED_MAX: u64 = 2 << 30;

//! A file reader that detects concurrent truncation and rewriting.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use plain_lines::HEAD_BYTES;

/// Reads a file, and stops if the bytes just before the read position change.
#[derive(Debug)]
pub(super) struct CheckedReader {
    path: PathBuf,
    backing: Backing,
    position: u64,
    /// The bytes that immediately precede `position`.
    before: Vec<u8>,
    changed: bool,
}

#[derive(Debug)]
enum Backing {
    File(File),
    /// The decompressed bytes, and the metadata of the compressed file.
    #[cfg(feature = "unpack")]
    Compressed(Box<super::compressed::Compressed>, Metadata),
}

impl CheckedReader {
    /// Opens a file at `position`. Returns `None` if the bytes before that position do not match
    /// `tail`.
    pub(super) fn open(path: &Path, position: u64, tail: &[u8]) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        let mut before = vec![0; fingerprint_length(position)];
        let begin = position - before.len() as u64;
        let read = read_at(&file, &mut before, begin)?;
        let same = read == before.len() && before.ends_with(fingerprint(tail));
        Ok(same.then(|| Self {
            path: path.into(),
            backing: Backing::File(file),
            position,
            before,
            changed: false,
        }))
    }

    /// Like [`open`](Self::open), for a compressed file. Positions count decompressed bytes.
    #[cfg(feature = "unpack")]
    pub(super) fn open_compressed(
        path: &Path,
        position: u64,
        tail: &[u8],
    ) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let length = fingerprint_length(position);
        let (compressed, before) = super::compressed::Compressed::open(file, position, length)?;
        let same = before.len() == length && before.ends_with(fingerprint(tail));
        Ok(same.then(|| Self {
            path: path.into(),
            backing: Backing::Compressed(Box::new(compressed), metadata),
            position,
            before,
            changed: false,
        }))
    }

    /// Without the feature `unpack` no compressed file can be opened.
    #[cfg(not(feature = "unpack"))]
    pub(super) fn open_compressed(
        _path: &Path,
        _position: u64,
        _seen: &[u8],
    ) -> io::Result<Option<Self>> {
        Ok(None)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the reader has detected a change in the bytes before its current position.
    pub(super) fn has_changed(&self) -> bool {
        self.changed
    }

    pub(super) fn preceding_bytes(&self) -> &[u8] {
        &self.before
    }

    /// Returns the present metadata of the file.
    pub(super) fn metadata(&self) -> io::Result<Metadata> {
        match &self.backing {
            Backing::File(file) => file.metadata(),
            #[cfg(feature = "unpack")]
            Backing::Compressed(_, metadata) => Ok(metadata.clone()),
        }
    }

    /// Returns the first bytes of the text.
    pub(super) fn head(&self) -> io::Result<Vec<u8>> {
        match &self.backing {
            Backing::File(file) => {
                let mut head = vec![0; HEAD_BYTES];
                let read = read_at(file, &mut head, 0)?;
                head.truncate(read);
                Ok(head)
            }
            #[cfg(feature = "unpack")]
            Backing::Compressed(compressed, _) => Ok(compressed.head().to_vec()),
        }
    }
}

impl Read for CheckedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = match &mut self.backing {
            Backing::File(file) => {
                let read = file.read_at(buffer, self.position)?;
                // Verify the preceding bytes after reading, so that a rewrite before the read
                // cannot be missed. The next read detects any later rewrite.
                let mut before = [0; FINGERPRINT_BYTES];
                let before = &mut before[..self.before.len()];
                let available = read_at(file, before, self.position - before.len() as u64)?;
                if available < before.len() || before != self.before {
                    self.changed = true;
                    return Ok(0);
                }
                read
            }
            #[cfg(feature = "unpack")]
            Backing::Compressed(compressed, _) => compressed.read(buffer)?,
        };
        append_to_tail(&mut self.before, &buffer[..read]);
        let more = self.before.len().saturating_sub(FINGERPRINT_BYTES);
        self.before.drain(..more);
        self.position += read as u64;
        Ok(read)
    }
}

/// Appends bytes to `tail`, and trims it to the fingerprint length when it grows too large.
pub(super) fn append_to_tail(tail: &mut Vec<u8>, bytes: &[u8]) {
    tail.extend_from_slice(fingerprint(bytes));
    if tail.len() > TAIL_BYTES_MAX {
        tail.drain(..tail.len() - FINGERPRINT_BYTES);
    }
}

/// Returns the trailing bytes that serve as a file's fingerprint.
pub(super) fn fingerprint(bytes: &[u8]) -> &[u8] {
    &bytes[bytes.len().saturating_sub(FINGERPRINT_BYTES)..]
}

fn fingerprint_length(position: u64) -> usize {
    FINGERPRINT_BYTES.min(usize::try_from(position).unwrap_or(FINGERPRINT_BYTES))
}

/// Reads until the buffer is full or the file ends.
fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut read = 0;
    while read < buffer.len() {
        match file.read_at(&mut buffer[read..], offset + read as u64) {
            Ok(0) => break,
            Ok(more) => read += more,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(read)
}

const FINGERPRINT_BYTES: usize = 256;
const TAIL_BYTES_MAX: usize = 16 * FINGERPRINT_BYTES;

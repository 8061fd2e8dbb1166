//! A file reader that detects concurrent truncation and rewriting.

use std::fs::{File, Metadata};
use std::io::{self, Cursor, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use checked_unpack::{Compression, Unpacked};
use parking_lot::Mutex;
use plain_lines::HEAD_BYTES;
use serde::{Deserialize, Serialize};

use super::rotated::is_unsupported;

/// An offset in a file, and the last bytes before it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) offset: u64,
    pub(super) tail: Vec<u8>,
}

/// Reads a file, and stops if the bytes just before the read position change.
#[derive(Debug)]
pub(super) struct CheckedReader {
    path: PathBuf,
    file: File,
    /// The contents of the file, if it is compressed.
    unpacked: Option<UnpackedFile>,
    position: u64,
    /// The bytes that immediately precede `position`.
    before: Vec<u8>,
    changed: bool,
}

#[derive(Debug)]
struct UnpackedFile {
    head: Vec<u8>,
    /// The unread data. The mutex exists only to make sources `Sync`.
    rest: Mutex<io::Chain<Cursor<Vec<u8>>, Unpacked<'static>>>,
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
            file,
            unpacked: None,
            position,
            before,
            changed: false,
        }))
    }

    /// Like [`open`](Self::open), for a file that may be compressed. Positions count decompressed
    /// bytes. The checksums are verified first, because a line may be published soon after it is
    /// read.
    pub(super) fn open_rotated(
        path: &Path,
        position: u64,
        tail: &[u8],
    ) -> io::Result<Option<Self>> {
        let opened = match Compression::of_name(path) {
            Some(compression) => Self::open_compressed(path, compression, position, tail),
            None if is_unsupported(path) => Err(io::Error::new(
                ErrorKind::Unsupported,
                "it is compressed in an unknown way: unpack it, and rotate with gzip, xz or zstd",
            )),
            None => Self::open(path, position, tail),
        };
        opened.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    fn open_compressed(
        path: &Path,
        compression: Compression,
        position: u64,
        tail: &[u8],
    ) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        let mut contents = compression.verified_reader(file.try_clone()?)?;
        let mut head = Vec::new();
        contents
            .by_ref()
            .take(HEAD_BYTES as u64)
            .read_to_end(&mut head)?;
        let mut rest = Cursor::new(head.clone()).chain(contents);
        let length = fingerprint_length(position) as u64;
        io::copy(&mut rest.by_ref().take(position - length), &mut io::sink())?;
        let mut before = Vec::new();
        rest.by_ref().take(length).read_to_end(&mut before)?;
        let same = before.len() as u64 == length && before.ends_with(fingerprint(tail));
        let rest = Mutex::new(rest);
        Ok(same.then(|| Self {
            path: path.into(),
            file,
            unpacked: Some(UnpackedFile { head, rest }),
            position,
            before,
            changed: false,
        }))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the reader has detected a change in the bytes before its current position.
    pub(super) fn has_changed(&self) -> bool {
        self.changed
    }

    pub(super) fn position(&self) -> Position {
        Position {
            offset: self.position,
            tail: self.before.clone(),
        }
    }

    /// Returns the present metadata of the file.
    pub(super) fn metadata(&self) -> io::Result<Metadata> {
        self.file.metadata()
    }

    /// Returns the first bytes of the text.
    pub(super) fn head(&self) -> io::Result<Vec<u8>> {
        if let Some(unpacked) = &self.unpacked {
            return Ok(unpacked.head.clone());
        }
        let mut head = vec![0; HEAD_BYTES];
        let read = read_at(&self.file, &mut head, 0)?;
        head.truncate(read);
        Ok(head)
    }
}

impl Read for CheckedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = match &mut self.unpacked {
            Some(unpacked) => unpacked.rest.get_mut().read(buffer)?,
            None => {
                let file = &self.file;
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

pub(super) fn fingerprint_length(position: u64) -> usize {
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

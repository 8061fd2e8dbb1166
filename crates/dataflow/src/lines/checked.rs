//! Files whose earlier bytes are checked while they are read, since others may change them.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use plain_lines::HEAD_BYTES;

/// A file that is read as long as it still contains the bytes read so far.
#[derive(Debug)]
pub(super) struct Checked {
    path: PathBuf,
    from: From,
    position: u64,
    /// The last bytes before the position.
    before: Vec<u8>,
    changed: bool,
}

#[derive(Debug)]
enum From {
    File(File),
    /// The decompressed bytes, and the metadata of the compressed file.
    #[cfg(feature = "unpack")]
    Packed(Box<super::compressed::Packed>, Metadata),
}

impl Checked {
    /// Opens a file at `position`; `None` if the bytes before that are not `seen`.
    pub(super) fn open(path: &Path, position: u64, seen: &[u8]) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        let mut before = vec![0; length_before(position)];
        let begin = position - before.len() as u64;
        let read = read_at(&file, &mut before, begin)?;
        let same = read == before.len() && before.ends_with(last(seen));
        Ok(same.then(|| Self {
            path: path.into(),
            from: From::File(file),
            position,
            before,
            changed: false,
        }))
    }

    /// Like [`open`](Self::open), for a compressed file. Positions count decompressed bytes.
    #[cfg(feature = "unpack")]
    pub(super) fn unpack(path: &Path, position: u64, seen: &[u8]) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let length = length_before(position);
        let (packed, before) = super::compressed::Packed::open(file, position, length)?;
        let same = before.len() == length && before.ends_with(last(seen));
        Ok(same.then(|| Self {
            path: path.into(),
            from: From::Packed(Box::new(packed), metadata),
            position,
            before,
            changed: false,
        }))
    }

    /// Without the feature `unpack` no compressed file can be opened.
    #[cfg(not(feature = "unpack"))]
    pub(super) fn unpack(_path: &Path, _position: u64, _seen: &[u8]) -> io::Result<Option<Self>> {
        Ok(None)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether bytes before the present position have changed.
    pub(super) fn has_changed(&self) -> bool {
        self.changed
    }

    pub(super) fn before(&self) -> &[u8] {
        &self.before
    }

    /// The present metadata of the file.
    pub(super) fn metadata(&self) -> io::Result<Metadata> {
        match &self.from {
            From::File(file) => file.metadata(),
            #[cfg(feature = "unpack")]
            From::Packed(_, metadata) => Ok(metadata.clone()),
        }
    }

    /// The first bytes of the text.
    pub(super) fn head(&self) -> io::Result<Vec<u8>> {
        match &self.from {
            From::File(file) => {
                let mut head = vec![0; HEAD_BYTES];
                let read = read_at(file, &mut head, 0)?;
                head.truncate(read);
                Ok(head)
            }
            #[cfg(feature = "unpack")]
            From::Packed(packed, _) => Ok(packed.head().to_vec()),
        }
    }
}

impl Read for Checked {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = match &mut self.from {
            From::File(file) => {
                let read = file.read_at(buffer, self.position)?;
                // Checked after the read: the next read will detect later changes.
                let mut before = [0; SEEN];
                let before = &mut before[..self.before.len()];
                let there = read_at(file, before, self.position - before.len() as u64)?;
                if there < before.len() || before != self.before {
                    self.changed = true;
                    return Ok(0);
                }
                read
            }
            #[cfg(feature = "unpack")]
            From::Packed(packed, _) => packed.read(buffer)?,
        };
        remember(&mut self.before, &buffer[..read]);
        let more = self.before.len().saturating_sub(SEEN);
        self.before.drain(..more);
        self.position += read as u64;
        Ok(read)
    }
}

/// Appends bytes, and occasionally removes all but the last ones.
pub(super) fn remember(seen: &mut Vec<u8>, bytes: &[u8]) {
    seen.extend_from_slice(last(bytes));
    if seen.len() > SEEN_MAX {
        seen.drain(..seen.len() - SEEN);
    }
}

/// The last bytes, by which a file is recognized.
pub(super) fn last(bytes: &[u8]) -> &[u8] {
    &bytes[bytes.len().saturating_sub(SEEN)..]
}

fn length_before(position: u64) -> usize {
    SEEN.min(usize::try_from(position).unwrap_or(SEEN))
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

const SEEN: usize = 256;
const SEEN_MAX: usize = 16 * SEEN;

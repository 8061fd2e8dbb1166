//! Streaming decompression of rotated log files.

use std::fs::File;
use std::io::{self, Cursor, Read};

use parking_lot::Mutex;
use plain_lines::{HEAD_BYTES, Unpacked};

/// A reader for the decompressed contents of a file.
#[derive(Debug)]
pub(super) struct Compressed {
    head: Vec<u8>,
    /// The unread data. The mutex exists only to make sources `Sync`.
    rest: Mutex<io::Chain<Cursor<Vec<u8>>, Unpacked<File>>>,
}

impl Compressed {
    /// Opens `file` and skips to the decompressed offset `position`. Also returns the `before`
    /// bytes that precede that offset.
    pub(super) fn open(file: File, position: u64, before: usize) -> io::Result<(Self, Vec<u8>)> {
        let mut from = Unpacked::new(file);
        let mut head = Vec::new();
        from.by_ref()
            .take(HEAD_BYTES as u64)
            .read_to_end(&mut head)?;
        let mut rest = Cursor::new(head.clone()).chain(from);
        let passed = position - before as u64;
        io::copy(&mut rest.by_ref().take(passed), &mut io::sink())?;
        let mut found = Vec::new();
        rest.by_ref().take(before as u64).read_to_end(&mut found)?;
        let rest = Mutex::new(rest);
        Ok((Self { head, rest }, found))
    }

    /// Returns the first bytes of the text.
    pub(super) fn head(&self) -> &[u8] {
        &self.head
    }
}

impl Read for Compressed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let rest = self.rest.get_mut();
        rest.read(buffer)
    }
}

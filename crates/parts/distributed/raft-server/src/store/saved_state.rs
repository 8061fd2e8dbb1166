//! Streams a state machine's in-memory state to and from a table, so that it is committed
//! atomically with the applied index and is part of every snapshot.

use std::io::{self, BufRead, BufWriter, Cursor, Read, Write};

use redb::{Range, ReadableTable, ReadableTableMetadata, Table, WriteTransaction};

use super::{SAVED_STATE, StoreError};
use crate::state_machine::Instance;

/// The size of a chunk, which leaves room for the key in a 64 KiB page. redb rounds page sizes up
/// to a power of two.
const CHUNK_BYTES: usize = 63 << 10;

pub(super) fn save(
    machine: &dyn Instance,
    transaction: &WriteTransaction,
) -> Result<(), StoreError> {
    transaction.delete_table(SAVED_STATE)?;
    let mut chunks = ChunkWriter {
        table: transaction.open_table(SAVED_STATE)?,
        count: 0,
    };
    // An empty first chunk distinguishes an empty output from a state that was never saved.
    chunks.push(&[])?;
    let mut output = BufWriter::with_capacity(CHUNK_BYTES, chunks);
    machine.save(&mut output)?;
    Ok(output.flush()?)
}

pub(super) fn load(
    machine: &mut dyn Instance,
    transaction: &WriteTransaction,
) -> Result<(), StoreError> {
    let table = transaction.open_table(SAVED_STATE)?;
    if table.is_empty()? {
        return Ok(());
    }
    let mut input = ChunkReader {
        rows: table.iter()?,
        chunk: Cursor::default(),
    };
    // Report a load failure as a format error. A database error would make the server delete and
    // rebuild the database.
    machine.load(&mut input).map_err(|error| {
        // Leak the message, because the public `Format` variant holds a `&'static str`. The leak is
        // bounded, because this error stops the server.
        let text = format!("`StateMachine::load` failed ({error}), so the saved state");
        StoreError::Format(text.leak())
    })
}

struct ChunkWriter<'t> {
    table: Table<'t, &'static [u8], &'static [u8]>,
    count: u64,
}

impl ChunkWriter<'_> {
    fn push(&mut self, chunk: &[u8]) -> Result<(), redb::StorageError> {
        self.table.insert(&self.count.to_be_bytes()[..], chunk)?;
        self.count += 1;
        Ok(())
    }
}

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES);
        match self.push(&bytes[..length]) {
            Ok(()) => Ok(length),
            // Pass I/O errors through unchanged, because the server detects a full disk by the
            // errno.
            Err(redb::StorageError::Io(error)) => Err(error),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct ChunkReader<'t> {
    rows: Range<'t, &'static [u8], &'static [u8]>,
    chunk: Cursor<Vec<u8>>,
}

impl Read for ChunkReader<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        while self.chunk.fill_buf()?.is_empty()
            && let Some(row) = self.rows.next()
        {
            self.chunk = Cursor::new(row.map_err(io::Error::other)?.1.value().to_vec());
        }
        self.chunk.read(bytes)
    }
}

//! Declares the column order in a footer that all readers know.
//!
//! `parquet` always declares `IEEE_754_TOTAL_ORDER` for floats, and many readers of before 2027
//! cannot parse such a footer. Its statistics are valid under `TYPE_ORDER` too, for which readers
//! must ignore NaN and the sign of zero (`ColumnOrder` in `parquet.thrift`).
//!
//! The orders are the last field of an unencrypted footer. In Thrift's compact protocol, each is a
//! union with an empty struct, which takes a field header and two stop bytes.

use std::io::{self, Write};

const TYPE_ORDER: [u8; 3] = [0x1c, 0, 0];
const TOTAL_ORDER: [u8; 3] = [0x2c, 0, 0];
/// The footer's stop byte, its length and the magic number.
const TRAILER_BYTES: usize = 9;

/// Holds back the end of a Parquet file, to correct it.
pub(crate) struct WithTypeOrder<W> {
    file: W,
    /// The number of leaf columns.
    columns: usize,
    tail: Vec<u8>,
}

impl<W: Write> WithTypeOrder<W> {
    pub(crate) fn new(file: W, columns: usize) -> Self {
        Self {
            file,
            columns,
            tail: Vec::new(),
        }
    }

    fn tail_bytes(&self) -> usize {
        self.columns * TYPE_ORDER.len() + TRAILER_BYTES
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        let orders = self
            .tail
            .as_chunks_mut::<{ TYPE_ORDER.len() }>()
            .0
            .iter_mut();
        for order in orders.take(self.columns) {
            if *order != TYPE_ORDER && *order != TOTAL_ORDER {
                let message = "the crate parquet wrote an unknown footer: report this as a bug";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            order.copy_from_slice(&TYPE_ORDER);
        }
        self.file.write_all(&self.tail)
    }
}

impl<W: Write> Write for WithTypeOrder<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let excess = (self.tail.len() + bytes.len()).saturating_sub(self.tail_bytes());
        let from_tail = excess.min(self.tail.len());
        let (passed, held) = bytes.split_at(excess - from_tail);
        self.file.write_all(&self.tail[..from_tail])?;
        self.file.write_all(passed)?;
        self.tail.drain(..from_tail);
        self.tail.extend_from_slice(held);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

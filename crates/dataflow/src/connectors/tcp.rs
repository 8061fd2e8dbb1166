//! Streams over TCP. The receiver logs lines before it processes them, and the sender tags each
//! chunk with its offset, so that duplicates are detected.
//!
//! A sink sends chunks, each consisting of an offset (8 bytes), a length (4 bytes) and the data. A
//! chunk of length 0 truncates the output at its offset. Once a chunk is durable, the receiver
//! replies with the new length of the output (8 bytes). It replies with 0 if it rejects the chunk.
//! All numbers are little-endian.

mod lines;
mod output;
mod sender;

pub use lines::{TcpByteLines, TcpLines};
pub use output::TcpOutput;

use std::io::{self, ErrorKind};

fn is_temporary(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::WouldBlock | ErrorKind::Interrupted | ErrorKind::ConnectionAborted
    )
}

const HEADER: usize = 8 + 4;
/// Maximum length of a chunk, and of a plain line.
const CHUNK_MAX: usize = 1 << 20;

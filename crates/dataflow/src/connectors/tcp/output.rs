//! The sending end of a stream over TCP.

use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use tcp_mesh::{Security, Stream};

use super::CHUNK_MAX;
use crate::Output;

/// An output that sends a sink's data to a receiver that stores it, such as the
/// [`TcpLines`](crate::TcpLines) source of another job.
///
/// Each chunk carries its offset, and the receiver acknowledges it once it is durable. A chunk that
/// is resent after a crash has the same offset, so it is stored only once.
#[derive(Debug)]
pub struct TcpOutput {
    address: SocketAddr,
    security: Security,
    connection: Option<Stream>,
}

impl TcpOutput {
    /// Creates an output that sends to `address`. It connects on first use.
    #[must_use]
    pub fn new(address: SocketAddr, security: &Security) -> Self {
        Self {
            address,
            security: security.clone(),
            connection: None,
        }
    }

    /// Sends a chunk and waits for its acknowledgement. Retries until the timeout, because the
    /// receiver may be restarting.
    fn send(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let until = Instant::now() + ACK_TIMEOUT;
        loop {
            let connection = self.connection.take().map_or_else(|| self.connect(), Ok);
            match connection.and_then(|to| self.send_and_await_ack(to, offset, bytes)) {
                Err(error) if !is_final(&error) && Instant::now() < until => {
                    thread::sleep(RETRY_DELAY);
                }
                done => return done,
            }
        }
    }

    fn connect(&self) -> io::Result<Stream> {
        let connection = self.security.dial(&self.address.to_string(), ACK_TIMEOUT)?;
        connection.socket().set_read_timeout(Some(ACK_TIMEOUT))?;
        connection.socket().set_write_timeout(Some(ACK_TIMEOUT))?;
        Ok(connection)
    }

    fn send_and_await_ack(&mut self, mut to: Stream, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        to.write_all(&[&offset.to_le_bytes()[..], &length.to_le_bytes(), bytes].concat())?;
        let mut reply = [0; 8];
        to.read_exact(&mut reply)?;
        if u64::from_le_bytes(reply) < offset + u64::from(length) {
            let text = format!(
                "{} rejected the chunk at byte {offset}: its log differs there, or is shorter",
                self.address
            );
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        self.connection = Some(to);
        Ok(())
    }
}

impl Output for TcpOutput {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut at = offset;
        for chunk in bytes.chunks(CHUNK_MAX) {
            self.send(at, chunk)?;
            at += u64::try_from(chunk.len()).unwrap_or(0);
        }
        Ok(())
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        // If the receiver has already read lines beyond this length, it keeps them, and compares
        // the next chunks with them.
        self.send(length, &[])
    }
}

/// Whether the receiver has rejected a chunk or the credentials, so that a retry cannot help.
fn is_final(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::InvalidData | ErrorKind::PermissionDenied
    )
}

/// A receiver that does not answer for this long is considered lost.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(10);

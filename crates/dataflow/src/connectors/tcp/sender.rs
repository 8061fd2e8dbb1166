//! The receiver's state for one connected sender.

use std::io::{self, ErrorKind, Read, Write};
use std::time::{Duration, Instant};

use rustix::net::sockopt;
use tcp_mesh::Stream;

use super::{CHUNK_MAX, HEADER};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Sender {
    connection: Stream,
    accepted_at: Instant,
    /// Received bytes that are not in the log yet.
    pub(super) bytes: Vec<u8>,
    /// Whether the connection is still open.
    pub(super) open: bool,
    /// The number of bytes of plain text that were already processed and removed from `bytes`.
    pub(super) consumed: u64,
}

impl Sender {
    pub(super) fn new(connection: Stream) -> io::Result<Self> {
        let socket = connection.socket();
        // Use keepalive to detect a host that has lost power. A host that is merely idle still
        // answers the probes.
        sockopt::set_socket_keepalive(socket, true)?;
        sockopt::set_tcp_keepidle(socket, Duration::from_secs(10))?;
        sockopt::set_tcp_keepintvl(socket, Duration::from_secs(5))?;
        sockopt::set_tcp_keepcnt(socket, 3)?;
        Ok(Self {
            connection,
            accepted_at: Instant::now(),
            bytes: Vec::new(),
            open: true,
            consumed: 0,
        })
    }

    /// Reads available data, up to one chunk.
    pub(super) fn receive(&mut self) {
        // Without a limit, silent strangers could take all the places for senders.
        if self.accepted_at.elapsed() > HANDSHAKE_TIMEOUT && self.connection.handshake().is_err() {
            self.open = false;
        }
        let mut buffer = [0; 16 << 10];
        while self.open && self.bytes.len() < HEADER + CHUNK_MAX {
            match self.connection.read(&mut buffer) {
                Ok(0) => self.open = false,
                Ok(read) => self.bytes.extend_from_slice(&buffer[..read]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                // Close the connection on any other error. The sender has to reconnect.
                Err(_) => self.open = false,
            }
        }
    }

    /// Sends a reply, and marks the connection as closed if that fails or would block.
    pub(super) fn reply(&mut self, bytes: &[u8]) {
        self.open &= self.connection.write_all(bytes).is_ok();
    }

    /// Sends the reason for closing the connection.
    pub(super) fn refuse(&mut self, reason: &[u8]) {
        self.reply(reason);
        self.bytes.clear();
        self.open = false;
    }
}

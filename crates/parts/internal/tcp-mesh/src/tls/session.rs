//! Runs TLS on a socket whose two directions may belong to different threads.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;

use parking_lot::Mutex;
use rustls::Connection;

use super::errors::explain_error;

const READ_BYTES: usize = 64 << 10;

/// After the handshake, `connection` is never locked during I/O. A thread that waits for the socket
/// thus does not hold up the other direction.
#[derive(Debug)]
pub(crate) struct Session {
    connection: Mutex<Connection>,
    received: Mutex<BufReader<TcpStream>>,
    unsent: Mutex<Unsent>,
}

/// The encrypted bytes of a write that the socket has not taken yet.
#[derive(Debug, Default)]
struct Unsent {
    records: VecDeque<u8>,
    plain_bytes: usize,
}

impl Session {
    pub(crate) fn new(connection: Connection, socket: &TcpStream) -> io::Result<Self> {
        Ok(Self {
            connection: Mutex::new(connection),
            received: Mutex::new(BufReader::with_capacity(READ_BYTES, socket.try_clone()?)),
            unsent: Mutex::default(),
        })
    }

    pub(crate) fn handshake(&self, mut socket: &TcpStream) -> io::Result<()> {
        let mut connection = self.connection.lock();
        while connection.is_handshaking() {
            let transferred = connection.complete_io(&mut socket).map_err(explain_error)?;
            if transferred == (0, 0) {
                return Err(explain_error(ErrorKind::UnexpectedEof.into()));
            }
        }
        Ok(())
    }

    pub(crate) fn read(&self, socket: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
        self.handshake(socket)?;
        let mut received = self.received.lock();
        loop {
            match self.connection.lock().reader().read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            // The protocols frame their messages, so they notice a cut without TLS's own alert.
            if received.fill_buf()?.is_empty() {
                return Ok(0);
            }
            let mut connection = self.connection.lock();
            connection.read_tls(&mut *received)?;
            let processed = connection.process_new_packets();
            processed.map_err(|error| explain_error(io::Error::other(error)))?;
        }
    }

    /// Succeeds only once the socket has taken all records, so that no caller needs to flush.
    pub(crate) fn write(&self, mut socket: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
        self.handshake(socket)?;
        let mut unsent = self.unsent.lock();
        // Otherwise an earlier call has failed, and has encrypted the start of `bytes` already.
        if unsent.records.is_empty() {
            let mut connection = self.connection.lock();
            unsent.plain_bytes = connection.writer().write(bytes)?;
            while connection.wants_write() {
                connection.write_tls(&mut unsent.records)?;
            }
        }
        while !unsent.records.is_empty() {
            let count = socket.write(unsent.records.fill_buf()?)?;
            unsent.records.consume(count);
        }
        Ok(unsent.plain_bytes)
    }
}

//! A non-blocking stream of frames, with or without TLS.

use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;

use mio::event::Source;
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use rustls::Connection;
use serde::Serialize;

use crate::Security;
use crate::frame;
use crate::tls::Tls;

/// Maximum number of unsent bytes buffered for a slow reader.
const OUTPUT_MAX: usize = 64 << 20;
/// The capacity to which buffers shrink.
const RETAINED_CAPACITY: usize = 64 << 10;
/// Maximum number of bytes per `fill`, so that one connection cannot starve the others.
const READ_BUDGET_BYTES: usize = 4 << 20;

/// A non-blocking connection with input and output buffers.
#[derive(Debug)]
pub struct Stream {
    socket: TcpStream,
    tls: Option<Box<Connection>>,
    /// Received bytes that are not handled yet.
    pub input: Vec<u8>,
    output: Vec<u8>,
    sent: usize,
    /// Whether the socket may still have data because `fill` used up its read budget.
    pub unread: bool,
}

impl Stream {
    /// Starts a non-blocking connect. With TLS, the server's certificate must be valid for the host
    /// in `name`.
    ///
    /// # Errors
    ///
    /// If the address needs credentials, or the socket or the TLS session cannot be created.
    pub fn connect(name: &str, address: SocketAddr, security: &Security) -> io::Result<Self> {
        security.check(address)?;
        let tls = security.tls().map(|tls| tls.client(name)).transpose()?;
        let socket = TcpStream::connect(address)?;
        Ok(Self::new(socket, tls.map(Into::into)))
    }

    /// Wraps an accepted socket.
    ///
    /// # Errors
    ///
    /// If the TLS session cannot be created.
    pub(crate) fn accept(socket: TcpStream, security: &Security) -> io::Result<Self> {
        let tls = security.tls().map(Tls::server).transpose()?;
        Ok(Self::new(socket, tls.map(Into::into)))
    }

    fn new(socket: TcpStream, tls: Option<Connection>) -> Self {
        // Disable Nagle's algorithm, which would delay small frames.
        let _slow = socket.set_nodelay(true).is_err();
        Self {
            socket,
            tls: tls.map(Box::new),
            input: Vec::new(),
            output: Vec::new(),
            sent: 0,
            unread: false,
        }
    }

    /// Registers the socket for read and write readiness.
    ///
    /// # Errors
    ///
    /// If the system call fails.
    pub fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.socket.register(registry, token, interest)
    }

    /// Reverses [`register`](Self::register).
    ///
    /// # Errors
    ///
    /// If the system call fails.
    pub(crate) fn deregister(&mut self, registry: &Registry) -> io::Result<()> {
        self.socket.deregister(registry)
    }

    /// Reads the bytes that have arrived. Returns whether the stream is still open.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidData`] if TLS rejects the bytes; otherwise the connection is broken.
    pub fn fill(&mut self, scratch: &mut [u8]) -> io::Result<bool> {
        let mut total = 0;
        self.unread = true;
        while total < READ_BUDGET_BYTES {
            match self.socket.read(scratch) {
                Ok(0) => return Ok(false),
                Ok(bytes) => {
                    self.append_input(&scratch[..bytes])?;
                    total += bytes;
                }
                // Readiness is edge-triggered, so read until `WouldBlock`. Stopping at a short read
                // could miss an EOF that arrived with the data.
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.unread = false;
                    return Ok(true);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    fn append_input(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let Some(tls) = &mut self.tls else {
            self.input.extend_from_slice(bytes);
            return Ok(());
        };
        while !bytes.is_empty() {
            tls.read_tls(&mut bytes)?;
            let state = tls
                .process_new_packets()
                .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
            let start = self.input.len();
            self.input
                .resize(start + state.plaintext_bytes_to_read(), 0);
            tls.reader().read_exact(&mut self.input[start..])?;
        }
        Ok(())
    }

    /// Queues `value` as a frame. Returns `false` if the output buffer is full or the frame is too
    /// long.
    pub fn push<T: Serialize>(&mut self, value: &T) -> bool {
        self.output.len() - self.sent < OUTPUT_MAX && frame::push(value, &mut self.output).is_ok()
    }

    /// Queues unframed text.
    pub(crate) fn push_text(&mut self, text: &str) {
        self.output.extend_from_slice(text.as_bytes());
    }

    /// Writes queued bytes until the socket would block.
    ///
    /// # Errors
    ///
    /// If the connection is broken.
    pub fn flush(&mut self) -> io::Result<()> {
        while self.sent < self.output.len()
            || self.tls.as_ref().is_some_and(|tls| tls.wants_write())
        {
            match self.send() {
                Ok(true) => {}
                // No progress is possible until the TLS handshake completes.
                Ok(false) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The send buffer is full, or the connect is still in progress.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::WouldBlock | ErrorKind::NotConnected
                    ) =>
                {
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
        self.output.clear();
        self.sent = 0;
        Ok(())
    }

    /// Frees memory that large messages needed.
    pub(crate) fn shrink(&mut self) {
        self.output.shrink_to(RETAINED_CAPACITY);
        self.input.shrink_to(RETAINED_CAPACITY);
    }

    /// The combined capacity of the input and output buffers, in bytes.
    pub(crate) fn held(&self) -> usize {
        self.input.capacity() + self.output.capacity()
    }

    /// Sends some bytes. Returns whether any were sent.
    fn send(&mut self) -> io::Result<bool> {
        let unsent = &self.output[self.sent..];
        let bytes = match &mut self.tls {
            None => match self.socket.write(unsent)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                bytes => bytes,
            },
            Some(tls) if tls.wants_write() => {
                tls.write_tls(&mut self.socket)?;
                return Ok(true);
            }
            // This may be a partial write, because rustls accepts only as much as fits in its
            // buffer.
            Some(tls) => tls.writer().write(unsent)?,
        };
        self.sent += bytes;
        Ok(bytes > 0)
    }
}

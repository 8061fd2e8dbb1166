//! A non-blocking stream of frames, with or without TLS.

use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;

use mio::event::Source;
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use rustls::Connection;
use serde::Serialize;

use crate::frame;
use crate::tls::Tls;

/// Maximum number of bytes that wait for a slow reader.
const OUTPUT_MAX: usize = 64 << 20;
/// Memory that a buffer keeps after large messages.
const RETAINED_CAPACITY: usize = 64 << 10;
/// Maximum number of bytes read from one stream before the others.
const READ_BUDGET_BYTES: usize = 4 << 20;

/// One stream.
#[derive(Debug)]
pub struct Stream {
    socket: TcpStream,
    tls: Option<Box<Connection>>,
    /// Received bytes that are not handled yet.
    pub input: Vec<u8>,
    output: Vec<u8>,
    sent: usize,
    /// Whether more bytes may have arrived than were read.
    pub unread: bool,
}

impl Stream {
    /// Begins to connect to `address`. With TLS, the certificate there must contain the host of
    /// `name`.
    ///
    /// # Errors
    ///
    /// If the connection cannot begin.
    pub fn connect(name: &str, address: SocketAddr, tls: Option<&Tls>) -> io::Result<Self> {
        let tls = tls.map(|tls| tls.dial(name)).transpose()?;
        let socket = TcpStream::connect(address)?;
        Ok(Self::new(socket, tls.map(Into::into)))
    }

    /// Uses a connection that the other end has begun.
    ///
    /// # Errors
    ///
    /// If TLS cannot begin.
    pub fn accept(socket: TcpStream, tls: Option<&Tls>) -> io::Result<Self> {
        let tls = tls.map(Tls::accept).transpose()?;
        Ok(Self::new(socket, tls.map(Into::into)))
    }

    /// As [`connect`](Self::connect), with an error of any type.
    ///
    /// # Errors
    ///
    /// As `connect`.
    #[deprecated = "use `connect`"]
    pub fn dial(name: &str, address: SocketAddr, tls: Option<&Tls>) -> anyhow::Result<Self> {
        Ok(Self::connect(name, address, tls)?)
    }

    /// As [`accept`](Self::accept), with an error of any type.
    ///
    /// # Errors
    ///
    /// As `accept`.
    #[deprecated = "use `accept`"]
    pub fn accepted(socket: TcpStream, tls: Option<&Tls>) -> anyhow::Result<Self> {
        Ok(Self::accept(socket, tls)?)
    }

    fn new(socket: TcpStream, tls: Option<Connection>) -> Self {
        // Without it small frames wait for acknowledgements.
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

    /// Registers both directions with `registry`.
    ///
    /// # Errors
    ///
    /// Those of the system.
    pub fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.socket.register(registry, token, interest)
    }

    /// Reverses [`register`](Self::register).
    ///
    /// # Errors
    ///
    /// Those of the system.
    pub fn deregister(&mut self, registry: &Registry) -> io::Result<()> {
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
                // Only this tells that the next arrival is a new event: the end may have come with
                // the last bytes.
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

    /// Adds a frame with `value`. Returns `false` if too many bytes wait already.
    pub fn push<T: Serialize>(&mut self, value: &T) -> bool {
        self.output.len() - self.sent < OUTPUT_MAX && frame::push(value, &mut self.output).is_ok()
    }

    /// Adds text that is not a frame.
    pub(crate) fn push_text(&mut self, text: &str) {
        self.output.extend_from_slice(text.as_bytes());
    }

    /// Sends as many bytes as the connection takes.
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
                // Before TLS has shaken hands, there is nothing to do but wait.
                Ok(false) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // A stream that is not connected yet.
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
    pub fn shrink(&mut self) {
        self.output.shrink_to(RETAINED_CAPACITY);
        self.input.shrink_to(RETAINED_CAPACITY);
    }

    /// Memory for received and waiting bytes.
    pub fn held(&self) -> usize {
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
            // Takes no more than it has room for.
            Some(tls) => tls.writer().write(unsent)?,
        };
        self.sent += bytes;
        Ok(bytes > 0)
    }
}

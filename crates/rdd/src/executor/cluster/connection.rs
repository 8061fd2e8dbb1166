//! A connection between a client and the gateway, with or without mutual TLS.
//!
//! Both sides first send a plaintext greeting, in which the gateway may announce TLS. In that case
//! the gateway sends a second greeting after the handshake. This tells the client that it was
//! accepted, because a TLS 1.3 client completes the handshake before its certificate is checked.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rustls::{ClientConnection, ServerConnection, StreamOwned};

use super::credentials::{Credentials, CredentialsDirectory};

/// The protocol name and version. Increment the version when the messages change.
const GREETING: &[u8; 8] = b"rdd-gw/2";
const TLS_GREETING: &[u8; 8] = b"rdd-tls2";

trait Stream: Read + Write + Send + std::fmt::Debug {}

impl<T: Read + Write + Send + std::fmt::Debug> Stream for T {}

/// A connection whose handshake is complete.
#[derive(Debug)]
pub struct Connection {
    socket: TcpStream,
    stream: Box<dyn Stream>,
}

impl Connection {
    /// Performs the server handshake. If `credentials` is given, the client must present a
    /// certificate from the same CA.
    ///
    /// # Errors
    ///
    /// If the client speaks another protocol, or the TLS handshake fails.
    pub fn accept(socket: TcpStream, credentials: Option<&Credentials>) -> io::Result<Self> {
        let Some(credentials) = credentials else {
            greet(&socket)?;
            return Self::new(socket.try_clone()?, socket);
        };
        expect_greeting(exchange_greetings(&socket, TLS_GREETING)?)?;
        let session =
            ServerConnection::new(credentials.server_config()).map_err(io::Error::other)?;
        let mut stream = StreamOwned::new(session, socket.try_clone()?);
        stream.write_all(GREETING)?;
        stream.flush()?;
        Self::new(stream, socket)
    }

    /// Performs the client handshake. Also returns the credentials, if the gateway uses TLS.
    ///
    /// # Errors
    ///
    /// If the server speaks a different protocol, TLS is required but the server does not offer it,
    /// or the credentials are missing or rejected.
    pub fn open(
        socket: TcpStream,
        directory: &CredentialsDirectory,
    ) -> io::Result<(Self, Option<Credentials>)> {
        let denied = |message: String| io::Error::new(io::ErrorKind::PermissionDenied, message);
        let mut greeting = exchange_greetings(&socket, GREETING)?;
        if greeting != *TLS_GREETING {
            expect_greeting(greeting)?;
            if directory.requires_tls {
                let message = "this user requires TLS, but the cluster has none: restart it with \
                               credentials";
                return Err(denied(message.to_owned()));
            }
            return Ok((Self::new(socket.try_clone()?, socket)?, None));
        }
        let credentials = directory.load_or_previous()?;
        let name = Credentials::SERVER_NAME.try_into().expect("a valid name");
        let session = ClientConnection::new(credentials.client_config(), name);
        let mut stream = StreamOwned::new(session.map_err(io::Error::other)?, socket.try_clone()?);
        stream.read_exact(&mut greeting).map_err(|error| {
            denied(format!(
                "TLS failed with the credentials in {} ({error}): get this cluster's from \
                 `rdd-ballista credentials DIRECTORY` on the scheduler's host",
                credentials.directory.display()
            ))
        })?;
        expect_greeting(greeting)?;
        Ok((Self::new(stream, socket)?, Some(credentials)))
    }

    fn new(stream: impl Stream + 'static, socket: TcpStream) -> io::Result<Self> {
        socket.set_read_timeout(None)?;
        Ok(Self {
            socket,
            stream: Box::new(stream),
        })
    }

    /// Returns the underlying TCP socket.
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }
}

impl Read for Connection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer)
    }
}

impl Write for Connection {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Performs the plaintext handshake, which is the same for client and server.
///
/// # Errors
///
/// If the connection fails, or the peer speaks another protocol.
pub fn greet(socket: &TcpStream) -> io::Result<()> {
    expect_greeting(exchange_greetings(socket, GREETING)?)?;
    socket.set_read_timeout(None)
}

fn exchange_greetings(mut socket: &TcpStream, own: &[u8; 8]) -> io::Result<[u8; 8]> {
    let mut greeting = [0; 8];
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    socket.write_all(own)?;
    socket
        .read_exact(&mut greeting)
        .map_err(|_| protocol_mismatch())?;
    Ok(greeting)
}

fn expect_greeting(greeting: [u8; 8]) -> io::Result<()> {
    (greeting == *GREETING)
        .then_some(())
        .ok_or_else(protocol_mismatch)
}

fn protocol_mismatch() -> io::Error {
    io::Error::other("the peer is another server or version")
}

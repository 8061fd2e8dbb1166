//! The client's blocking TCP or TLS connection.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rustls::{ClientConnection, StreamOwned};

use crate::tls::Tls;

#[derive(Debug)]
pub(super) enum Transport {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl Transport {
    /// `name` is the configured `HOST:PORT`; the server's certificate must be valid for that host.
    pub(super) fn new(stream: TcpStream, name: &str, tls: Option<&Tls>) -> anyhow::Result<Self> {
        Ok(match tls {
            None => Self::Plain(stream),
            Some(tls) => Self::Tls(Box::new(StreamOwned::new(tls.client(name)?, stream))),
        })
    }

    pub(super) fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls(stream) => &stream.sock,
        }
    }

    /// Writes all bytes. Fails at the deadline, or after `silence` without progress.
    pub(super) fn send(
        &mut self,
        mut bytes: &[u8],
        silence: Duration,
        deadline: Instant,
    ) -> io::Result<()> {
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            self.socket()
                .set_write_timeout(Some(remaining.min(silence).max(Duration::from_millis(1))))?;
            match self.write(bytes) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) if written == bytes.len() => return self.flush(),
                Ok(_) if remaining.is_zero() => return Err(ErrorKind::TimedOut.into()),
                Ok(written) => bytes = &bytes[written..],
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl Read for Transport {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.read(bytes),
            Self::Tls(stream) => stream.read(bytes),
        }
    }
}

impl Write for Transport {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.flush(),
            Self::Tls(stream) => stream.flush(),
        }
    }
}

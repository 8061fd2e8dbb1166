//! A minimal client for Docker's API.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::outside::Ports;

/// Docker's API in the guest.
#[derive(Clone, Debug)]
pub(super) struct Api {
    pub(super) ports: Ports,
}

impl Api {
    pub(super) fn new(ports: Ports) -> Self {
        Self { ports }
    }

    /// A connection to the daemon's socket.
    pub(super) fn connect(&self) -> io::Result<UnixStream> {
        self.ports.connect(PORT)
    }

    /// Sends a request. With HTTP/1.0 the response is not chunked and ends at EOF.
    pub(super) fn send(&self, method: &str, path: &str) -> io::Result<UnixStream> {
        let mut daemon = self.connect()?;
        let request = format!("{method} {path} HTTP/1.0\r\nContent-Length: 0\r\n\r\n");
        daemon.write_all(request.as_bytes())?;
        Ok(daemon)
    }

    /// Sends a request and returns the body of a 2xx response.
    pub(super) fn request(&self, method: &str, path: &str) -> io::Result<String> {
        let daemon = self.send(method, path)?;
        daemon.set_read_timeout(Some(TIMEOUT))?;
        let mut response = String::new();
        daemon.take(RESPONSE_MAX).read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        match head.split(' ').nth(1) {
            Some(status) if status.starts_with('2') => Ok(body.to_owned()),
            _ => Err(io::Error::other(format!("{method} {path} failed: {body}"))),
        }
    }
}

/// The guest port that is forwarded to Docker's socket.
const PORT: u16 = 2;
const RESPONSE_MAX: u64 = 64 << 20;
const TIMEOUT: Duration = Duration::from_secs(600);

//! A connection, with or without TLS.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

#[cfg(feature = "tls")]
use crate::tls::Session;

/// A connection that a [`Security`](crate::Security) has opened or accepted. Of its clones, one may
/// read while another writes.
///
/// It blocks if its socket does. After a write has failed with `WouldBlock`, the next one must
/// begin with the same bytes. A short read does not show that no more bytes have arrived.
#[derive(Clone, Debug)]
pub struct Stream {
    socket: Arc<TcpStream>,
    #[cfg(feature = "tls")]
    session: Option<Arc<Session>>,
}

impl Stream {
    pub(crate) fn plain(socket: TcpStream) -> Self {
        Self {
            socket: Arc::new(socket),
            #[cfg(feature = "tls")]
            session: None,
        }
    }

    #[cfg(feature = "tls")]
    pub(crate) fn encrypted(socket: TcpStream, connection: rustls::Connection) -> io::Result<Self> {
        Ok(Self {
            session: Some(Arc::new(Session::new(connection, &socket)?)),
            socket: Arc::new(socket),
        })
    }

    /// The socket, for its options and addresses.
    #[must_use]
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Whether the socket carries the stream's bytes unchanged.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        cfg_select! {
            feature = "tls" => { self.session.is_none() }
            _ => { true }
        }
    }

    /// Completes the TLS handshake, if there is one, as the first read or write also does. A client
    /// learns only from a later read that the server has rejected it.
    ///
    /// # Errors
    ///
    /// `PermissionDenied` if a certificate is rejected, and `InvalidData` if the other side does
    /// not speak TLS. After `WouldBlock`, the next call continues the handshake.
    pub fn handshake(&self) -> io::Result<()> {
        #[cfg(feature = "tls")]
        if let Some(session) = &self.session {
            return session.handshake(&self.socket);
        }
        Ok(())
    }
}

impl Read for &Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        #[cfg(feature = "tls")]
        if let Some(session) = &self.session {
            return session.read(&self.socket, buffer);
        }
        self.socket().read(buffer)
    }
}

impl Write for &Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        #[cfg(feature = "tls")]
        if let Some(session) = &self.session {
            return session.write(&self.socket, bytes);
        }
        self.socket().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

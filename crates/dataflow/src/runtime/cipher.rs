//! Encrypts the bytes of a connection. It does no I/O, so it serves blocking and other sockets.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

/// A TLS session whose handshake is complete. Both methods append to `out`.
pub(super) trait Session: Debug + Send {
    fn encrypt(&mut self, plain: &[u8], out: &mut Vec<u8>) -> io::Result<()>;
    fn decrypt(&mut self, received: &[u8], out: &mut Vec<u8>) -> io::Result<()>;
}

/// The session of a connection, or `None` without TLS. Of its clones, one may send while another
/// receives.
#[derive(Clone, Debug, Default)]
pub(super) struct Cipher(pub(super) Option<Arc<Mutex<dyn Session>>>);

impl Cipher {
    /// Replaces the bytes from `start` onwards with those to send.
    pub(super) fn encrypt_from(&self, start: usize, bytes: &mut Vec<u8>) -> io::Result<()> {
        let Some(session) = &self.0 else {
            return Ok(());
        };
        let plain = bytes.split_off(start);
        let mut session = session.lock();
        session.encrypt(&plain, bytes)
    }

    /// Appends to `out` all plaintext that is complete once `received` has arrived.
    pub(super) fn decrypt(&self, received: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        let Some(session) = &self.0 else {
            out.extend_from_slice(received);
            return Ok(());
        };
        let mut session = session.lock();
        session.decrypt(received, out)
    }
}

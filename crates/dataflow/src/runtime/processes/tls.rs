//! Mutual TLS between the processes of a job.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use chandy_lamport::Storage;
use mutual_tls::Tls;
use parking_lot::Mutex;
use rustls::{ClientConnection, Connection, ServerConnection};

use super::Processes;
use super::handshake::TlsHandshake;
use crate::runtime::any_storage::AnyStorage;
use crate::runtime::cipher::{Cipher, Session};
use crate::{Job, Report, Stopper, TaskError};

impl Processes {
    /// Like [`run`](Self::run), but all connections use mutual TLS, and peers without it are
    /// refused.
    ///
    /// The directory `credentials` holds three PEM files: the certificate authority `ca.crt`, this
    /// process's certificate `tls.crt`, and its key `tls.key`. The certificate must name the IP
    /// address at which the process listens, and be valid for both clients and servers. Every
    /// certificate of that authority is accepted from a process that connects.
    ///
    /// # Errors
    ///
    /// Also fails if a file cannot be used, or if the credentials of a process are rejected.
    ///
    /// # Panics
    ///
    /// Panics if `own` is not a valid index into `addresses`.
    pub fn run_with_tls<S>(
        &self,
        job: &Job,
        mut storage: S,
        stopper: &Stopper,
        credentials: &Path,
    ) -> Result<Report, TaskError>
    where
        S: Storage + Send,
        S::Error: std::fmt::Display,
    {
        let tls = Tls::load(["ca.crt", "tls.crt", "tls.key"].map(|name| credentials.join(name)));
        let tls = tls.map_err(TaskError::io("loading the credentials"))?;
        let start = |server| start_session(&tls, server);
        self.run_erased(job, AnyStorage::new(&mut storage), stopper, Some(&start))
    }
}

fn start_session(tls: &Tls, server: Option<IpAddr>) -> io::Result<TlsHandshake> {
    let session = match server {
        Some(ip) => ClientConnection::new(tls.client_config(), ip.into()).map(Connection::from),
        None => ServerConnection::new(tls.server_config()).map(Connection::from),
    };
    let shared = Arc::new(Mutex::new(session.map_err(|error| tls_error(&error))?));
    Ok(Box::new(move |stream: &mut TcpStream| {
        let mut session = shared.lock();
        while session.is_handshaking() || session.wants_write() {
            session.complete_io(stream).map_err(|error| {
                let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
                cause.map(tls_error).unwrap_or(error)
            })?;
        }
        Ok(Cipher(Some(shared.clone())))
    }))
}

impl Session for Connection {
    fn encrypt(&mut self, mut plain: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        while !plain.is_empty() {
            let taken = self.writer().write(plain)?;
            if taken == 0 && !self.wants_write() {
                return Err(ErrorKind::WriteZero.into());
            }
            plain = &plain[taken..];
            while self.wants_write() {
                self.write_tls(out)?;
            }
        }
        Ok(())
    }

    fn decrypt(&mut self, mut received: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        loop {
            let state = self.process_new_packets();
            let length = state
                .map_err(|error| tls_error(&error))?
                .plaintext_bytes_to_read();
            let start = out.len();
            out.resize(start + length, 0);
            self.reader().read_exact(&mut out[start..])?;
            // The session would take an empty slice for the end of the connection.
            if received.is_empty() {
                return Ok(());
            }
            if self.read_tls(&mut received)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

fn tls_error(error: &rustls::Error) -> io::Error {
    let text = format!(
        "TLS failed ({}). Give all processes certificates of one authority, each for its own IP \
         address",
        mutual_tls::describe_error(error)
    );
    io::Error::new(ErrorKind::PermissionDenied, text)
}

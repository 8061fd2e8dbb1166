//! Opens a connection between two processes.
//!
//! Both send a plain greeting that names the protocol's version and says whether they use TLS.
//! After the TLS handshake, if there is one, the process that connected sends its [`Hello`], and
//! the other accepts or refuses it.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, TcpStream};

use serde::{Deserialize, Serialize};

use super::HEARTBEAT_TIMEOUT;
use crate::runtime::cipher::Cipher;
use crate::runtime::control_link::ControlLink;

/// Begins a TLS handshake, as the client of the given server or else as a server.
pub(super) type StartTls<'a> = dyn Fn(Option<IpAddr>) -> io::Result<TlsHandshake> + Sync + 'a;
/// Performs a TLS handshake. After `WouldBlock`, the next call continues it.
pub(super) type TlsHandshake = Box<dyn FnMut(&mut TcpStream) -> io::Result<Cipher> + Send>;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Hello {
    run: u64,
    job: u64,
    kind: ConnectionKind,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum ConnectionKind {
    /// Carries commands to the follower with this index, and the follower's replies.
    Control(usize),
    /// Carries the records of the link with this index in the job.
    Records(usize),
}

/// What the process that listens expects next on a connection.
#[derive(Default)]
pub(super) enum Expected {
    #[default]
    Greeting,
    Tls(TlsHandshake),
    Hello(ControlLink),
}

/// What all processes of a run have in common.
pub(super) struct Handshake<'a> {
    pub(super) run: u64,
    /// A hash of the job's operators.
    pub(super) job: u64,
    pub(super) tls: Option<&'a StartTls<'a>>,
}

impl Handshake<'_> {
    /// Begins the handshake as the process that has connected, and returns whether the peer uses
    /// TLS. After an error, the peer may be any program.
    pub(super) fn greet(&self, stream: &mut TcpStream) -> io::Result<bool> {
        // The other process may still be reading its snapshot.
        configure(stream)?;
        stream.write_all(self.greeting())?;
        read_greeting(stream)
    }

    /// Completes the handshake that [`Self::greet`] has begun.
    pub(super) fn open(
        &self,
        mut stream: TcpStream,
        peer_uses_tls: bool,
        kind: ConnectionKind,
    ) -> io::Result<ControlLink> {
        self.check_tls(peer_uses_tls)?;
        let server = stream.peer_addr()?.ip();
        let cipher = self.start_tls(Some(server))?(&mut stream)?;
        let mut link = ControlLink::new(stream, cipher)?;
        let (run, job) = (self.run, self.job);
        link.send(&Hello { run, job, kind })?;
        let answer: Result<(), String> = link.receive()?;
        answer.map_err(refusal)?;
        Ok(link)
    }

    /// Performs the handshake as the process that listens, on a stream that does not block. After
    /// `WouldBlock`, the next call continues it.
    pub(super) fn accept(
        &self,
        stream: &mut TcpStream,
        expected: &mut Expected,
    ) -> io::Result<(ConnectionKind, ControlLink)> {
        loop {
            *expected = match expected {
                Expected::Greeting => {
                    self.answer_greeting(stream)?;
                    Expected::Tls(self.start_tls(None)?)
                }
                Expected::Tls(handshake) => {
                    let cipher = handshake(stream)?;
                    Expected::Hello(ControlLink::new(stream.try_clone()?, cipher)?)
                }
                Expected::Hello(link) => {
                    let kind = self.answer_hello(link)?;
                    // The peer sends nothing before the answer, so the clone misses no bytes.
                    return Ok((kind, link.clone_sender()?));
                }
            };
        }
    }

    fn answer_greeting(&self, stream: &mut TcpStream) -> io::Result<()> {
        match stream.peek(&mut [0; GREETING_BYTES])? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            1..GREETING_BYTES => return Err(ErrorKind::WouldBlock.into()),
            _ => {}
        }
        // Send nothing to a peer of another version, which could misread it.
        let uses_tls = read_greeting(stream)?;
        stream.write_all(self.greeting())?;
        self.check_tls(uses_tls)
    }

    fn answer_hello(&self, link: &mut ControlLink) -> io::Result<ConnectionKind> {
        let hello: Hello = link.receive_up_to(HELLO_BYTES_MAX)?;
        let answer = if hello.run != self.run {
            Err("the processes have different run IDs. Restart all of them with one new ID")
        } else if hello.job != self.job {
            Err(
                "the processes have different operators or numbers of tasks. Run one program in all",
            )
        } else {
            Ok(())
        };
        link.send(&answer)?;
        answer.map_err(refusal)?;
        configure(link.stream())?;
        Ok(hello.kind)
    }

    fn greeting(&self) -> &'static [u8; 8] {
        self.tls.map_or(PLAIN_GREETING, |_| TLS_GREETING)
    }

    fn check_tls(&self, peer_uses_tls: bool) -> io::Result<()> {
        if peer_uses_tls == self.tls.is_some() {
            return Ok(());
        }
        let text = "only one of the two processes uses TLS. Give credentials to all processes";
        Err(refusal(text))
    }

    /// Without TLS, the result is a handshake that does nothing.
    fn start_tls(&self, server: Option<IpAddr>) -> io::Result<TlsHandshake> {
        match self.tls {
            Some(start) => start(server),
            None => Ok(Box::new(|_| Ok(Cipher::default()))),
        }
    }
}

/// Returns whether the peer uses TLS.
fn read_greeting(stream: &mut TcpStream) -> io::Result<bool> {
    let mut greeting = [0; GREETING_BYTES];
    let observed = match stream.read_exact(&mut greeting) {
        Ok(()) if greeting == *PLAIN_GREETING => return Ok(false),
        Ok(()) if greeting == *TLS_GREETING => return Ok(true),
        Ok(()) => "it has another handshake, so it is another program or has",
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            return Err(io::Error::new(ErrorKind::TimedOut, "it does not answer"));
        }
        // Releases without a greeting close the connection when they receive one.
        Err(_) => "it closed the connection, so it has failed or has",
    };
    Err(refusal(format!(
        "{observed} another version of dataflow. Run the same build in all processes"
    )))
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(HEARTBEAT_TIMEOUT))?;
    stream.set_write_timeout(Some(HEARTBEAT_TIMEOUT))
}

fn refusal(reason: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::ConnectionRefused, reason.into())
}

/// The digit is the protocol's version. Increment it when a released message changes. Releases
/// without a greeting read the first four bytes as a length above their limit, and refuse at once.
const PLAIN_GREETING: &[u8; 8] = b"flow/3\r\n";
const TLS_GREETING: &[u8; 8] = b"flow/3s\n";
const GREETING_BYTES: usize = 8;
const HELLO_BYTES_MAX: usize = 256;

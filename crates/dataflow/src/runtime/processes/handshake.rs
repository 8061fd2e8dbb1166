//! Opens a connection between two processes.
//!
//! Both send a greeting that names the protocol's version. The process that connected then sends
//! its [`Hello`], and the other accepts or refuses it.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;

use serde::{Deserialize, Serialize};
use tcp_mesh::Stream;

use super::HEARTBEAT_TIMEOUT;
use crate::runtime::control_link::ControlLink;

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
pub(super) enum Expected {
    /// The greeting, of which these bytes have arrived.
    Greeting(Vec<u8>),
    Hello(ControlLink),
}

impl Default for Expected {
    fn default() -> Self {
        Self::Greeting(Vec::new())
    }
}

/// What all processes of a run have in common.
pub(super) struct Handshake {
    pub(super) run: u64,
    /// A hash of the job's operators.
    pub(super) job: u64,
}

impl Handshake {
    /// Completes the handshake that [`greet`] has begun.
    pub(super) fn open(&self, stream: Stream, kind: ConnectionKind) -> io::Result<ControlLink> {
        let mut link = ControlLink::new(stream);
        link.send(&Hello {
            run: self.run,
            job: self.job,
            kind,
        })?;
        let answer: Result<(), String> = link.receive()?;
        answer.map_err(refusal)?;
        Ok(link)
    }

    /// Performs the handshake as the process that listens, on a stream that does not block. After
    /// `WouldBlock`, the next call continues it.
    pub(super) fn accept(
        &self,
        stream: &mut Stream,
        expected: &mut Expected,
    ) -> io::Result<(ConnectionKind, ControlLink)> {
        loop {
            match expected {
                Expected::Greeting(received) => {
                    // Send nothing to a peer of another version, which could misread it.
                    read_greeting(stream, received)?;
                    stream.write_all(GREETING)?;
                    *expected = Expected::Hello(ControlLink::new(stream.clone()));
                }
                // The peer sends nothing before the answer, so the clone misses no bytes.
                Expected::Hello(link) => {
                    return Ok((self.answer_hello(link)?, link.clone_sender()));
                }
            }
        }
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
        configure(link.stream().socket())?;
        Ok(hello.kind)
    }
}

/// Begins the handshake as the process that has connected. After an error, the peer may be any
/// program.
pub(super) fn greet(mut stream: &Stream) -> io::Result<()> {
    // The other process may still be reading its snapshot.
    configure(stream.socket())?;
    let written = stream.write_all(GREETING);
    let greeted = written.and_then(|()| read_greeting(stream, &mut Vec::new()));
    greeted.map_err(|error| match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            io::Error::new(ErrorKind::TimedOut, "it does not answer")
        }
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => refusal(format!(
            "it closed the connection, so it has failed or has {MISMATCH}"
        )),
        _ => error,
    })
}

/// After `WouldBlock`, the next call with the same `received` continues the greeting.
fn read_greeting(stream: &Stream, received: &mut Vec<u8>) -> io::Result<()> {
    let missing = GREETING.len() - received.len();
    stream.take(missing as u64).read_to_end(received)?;
    if received.len() < GREETING.len() {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    if received != GREETING {
        let text = format!("it has another handshake, so it is another program or has {MISMATCH}");
        return Err(refusal(text));
    }
    Ok(())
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
const GREETING: &[u8; 8] = b"flow/3\r\n";
const MISMATCH: &str = "another version of dataflow or other credentials. Run the same build with \
    the same credentials in all processes";
const HELLO_BYTES_MAX: usize = 256;

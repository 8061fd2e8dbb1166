//! Finds the backups among all that connect to the primary of a pair.
//!
//! A backup begins with a heartbeat. Any other connection is closed.

use std::io::{self, ErrorKind};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver, TrySendError};
use std::thread;
use std::time::{Duration, Instant};

use machine::vm_replay::Ack;
use tcp_mesh::Acceptor;

use super::Host;
use crate::link::{self, Message};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a connection may take to send its heartbeat.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);
const HEARTBEAT_BYTES_MAX: usize = 64;
/// Further backups are closed.
const QUEUED_MAX: usize = 16;
const SILENT: &str = "closed a connection that has sent no heartbeat: if it is a backup older than \
    0.1.3, upgrade it";

/// Returns the connections of the backups that wait to be served.
pub(super) fn accept_backups(host: &Host, listener: TcpListener) -> Receiver<TcpStream> {
    let (sender, backups) = mpsc::sync_channel(QUEUED_MAX);
    let observer = host.observer.clone();
    thread::spawn(move || {
        let mut acceptor = Acceptor::new(listener);
        loop {
            match acceptor.try_accept(has_sent_heartbeat) {
                Err(_) => thread::sleep(POLL_INTERVAL),
                Ok((_, _, false)) => observer.problem(SILENT),
                Ok((stream, _, true)) => {
                    if stream.set_nonblocking(false).is_ok()
                        && let Err(TrySendError::Disconnected(_)) = sender.try_send(stream)
                    {
                        return;
                    }
                }
            }
        }
    });
    backups
}

/// Fails if the connection is closed, or has sent anything else.
fn has_sent_heartbeat(stream: &mut TcpStream, since: &mut Option<Instant>) -> io::Result<bool> {
    let mut bytes = [0; HEARTBEAT_BYTES_MAX];
    let length = match stream.peek(&mut bytes) {
        Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
        Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
        peeked => peeked?,
    };
    let heartbeat = link::encode_frame(&Message::Ack(Ack::default()))?;
    if bytes[..length].starts_with(&heartbeat) {
        Ok(true)
    } else if !heartbeat.starts_with(&bytes[..length]) {
        Err(ErrorKind::InvalidData.into())
    } else if since.get_or_insert_with(Instant::now).elapsed() < HEARTBEAT_TIMEOUT {
        Err(ErrorKind::WouldBlock.into())
    } else {
        Ok(false)
    }
}

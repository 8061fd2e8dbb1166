//! Finds the backups among all that connect to the primary of a pair.
//!
//! A backup begins with a heartbeat. Those of release 0.1.2 wait for the primary instead, so a
//! silent connection may be a backup too. It is served until one with a heartbeat arrives.

use std::io::{self, ErrorKind};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver, TrySendError};
use std::thread;
use std::time::{Duration, Instant};

use machine::vm_replay::Ack;
use tcp_mesh::Acceptor;

use crate::link::{self, Message};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a connection may take to send its heartbeat before it counts as silent.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(200);
const HEARTBEAT_BYTES_MAX: usize = 64;
/// Further connections of the same kind are closed.
const QUEUED_MAX: usize = 16;

/// The connections that wait to be served.
pub(super) struct JoinRequests {
    pub(super) backups: Receiver<TcpStream>,
    pub(super) silent: Receiver<TcpStream>,
}

impl JoinRequests {
    pub(super) fn new(listener: TcpListener) -> Self {
        let (backup_sender, backups) = mpsc::sync_channel(QUEUED_MAX);
        let (silent_sender, silent) = mpsc::sync_channel(QUEUED_MAX);
        thread::spawn(move || {
            let mut acceptor = Acceptor::new(listener);
            loop {
                let Ok((stream, _, is_backup)) = acceptor.try_accept(has_sent_heartbeat) else {
                    thread::sleep(POLL_INTERVAL);
                    continue;
                };
                let queue = if is_backup {
                    &backup_sender
                } else {
                    &silent_sender
                };
                if stream.set_nonblocking(false).is_ok()
                    && let Err(TrySendError::Disconnected(_)) = queue.try_send(stream)
                {
                    return;
                }
            }
        });
        Self { backups, silent }
    }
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

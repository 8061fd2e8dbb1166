//! Finds the backups among all that connect to the primary of a pair.
//!
//! A backup begins with a heartbeat. Any other connection is closed.

use std::io::{self, ErrorKind, Read};
use std::sync::mpsc::{self, Receiver, TrySendError};
use std::thread;
use std::time::{Duration, Instant};

use machine::vm_replay::Ack;
use tcp_mesh::{Acceptor, Port, Stream};

use super::Host;
use crate::link::{self, Message};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a connection may take to send its heartbeat.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);
/// Further backups are closed.
const QUEUED_MAX: usize = 16;
const SILENT: &str = "closed a connection that has sent no heartbeat: if it is a backup older than \
    0.1.3, upgrade it";

/// Returns the connections of the backups that wait to be served.
pub(super) fn accept_backups(host: &Host, port: Port) -> Receiver<Stream> {
    let (sender, backups) = mpsc::sync_channel(QUEUED_MAX);
    let observer = host.observer.clone();
    thread::spawn(move || {
        let mut acceptor = Acceptor::new(port);
        loop {
            match acceptor.try_accept(has_sent_heartbeat) {
                Err(_) => thread::sleep(POLL_INTERVAL),
                Ok((_, _, false)) => observer.problem(SILENT),
                Ok((stream, _, true)) => {
                    if stream.socket().set_nonblocking(false).is_ok()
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

/// What has arrived on a new connection, and since when it waits.
#[derive(Default)]
struct Greeting {
    bytes: Vec<u8>,
    since: Option<Instant>,
}

/// Fails if the connection is closed, or has sent anything else.
fn has_sent_heartbeat(stream: &mut Stream, greeting: &mut Greeting) -> io::Result<bool> {
    let heartbeat = link::encode_frame(&Message::Ack(Ack::default()))?;
    let missing = heartbeat.len() - greeting.bytes.len();
    let since = *greeting.since.get_or_insert_with(Instant::now);
    match stream.take(missing as u64).read_to_end(&mut greeting.bytes) {
        Ok(_) if greeting.bytes == heartbeat => Ok(true),
        Ok(_) => Err(ErrorKind::InvalidData.into()),
        Err(_) if since.elapsed() >= HEARTBEAT_TIMEOUT => Ok(false),
        Err(error) => Err(error),
    }
}

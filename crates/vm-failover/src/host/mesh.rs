//! Connections between all hosts of a cluster. Messages that cannot be sent are dropped, because
//! Raft retransmits them.

use std::collections::BTreeMap;
use std::io::{self, BufReader};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{self, TryRecvError};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use machine::vm_replay::Ack;
use raft_log::NodeId;
use serde::{Deserialize, Serialize};

use super::Host;
use crate::event::Observer;
use crate::link;

/// A message between hosts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum PeerMessage {
    /// The sender's identity: the first message of a connection.
    Hello(Hello),
    Raft(raft_log::Message),
    /// How far the sender's VM has replayed the log.
    Ran(Ack),
}

/// How a host identifies itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) node: NodeId,
    /// A random ID of this process. It identifies restarted hosts, which have lost their Raft state
    /// and must not vote again.
    #[serde(rename = "life")]
    pub(super) incarnation: u64,
    /// A digest of the VM that the host started with.
    pub(super) machine: u64,
}

/// Remembers the first incarnation seen of each peer. Later incarnations are rejected.
#[derive(Clone, Debug)]
struct KnownPeers {
    local: Hello,
    incarnations: Arc<Mutex<BTreeMap<NodeId, u64>>>,
}

impl KnownPeers {
    /// Checks a peer's `Hello`. An error gives the reason why the peer's messages must be ignored.
    fn check_hello(&self, other: Hello) -> Result<(), String> {
        let Hello { node, .. } = other;
        if other.machine != self.local.machine {
            return Err(format!(
                "host {node} started with another guest: use the same options and the same versions of Debian's packages on all hosts"
            ));
        }
        let mut incarnations = self
            .incarnations
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if *incarnations.entry(node).or_insert(other.incarnation) != other.incarnation {
            return Err(format!(
                "host {node} was restarted and has lost its votes and its log: it is ignored until all hosts are restarted"
            ));
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct Mesh(BTreeMap<NodeId, mpsc::Sender<PeerMessage>>);

impl Mesh {
    /// Connects this host with the others, given their addresses. Received messages go to
    /// `on_message`.
    pub(super) fn new(
        host: &Host,
        local: Hello,
        listener: TcpListener,
        others: &BTreeMap<NodeId, String>,
        on_message: impl Fn(NodeId, PeerMessage) -> bool + Clone + Send + 'static,
    ) -> Self {
        let known = KnownPeers {
            local,
            incarnations: Arc::default(),
        };
        let observer = Arc::clone(&host.observer);
        thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(stream) = stream else {
                    thread::sleep(RETRY_DELAY);
                    continue;
                };
                let (on_message, known) = (on_message.clone(), known.clone());
                let observer = Arc::clone(&observer);
                // Let the thread end if the connection breaks. The other host then opens a new
                // connection.
                thread::spawn(move || receive_from_peer(stream, &known, &*observer, &on_message));
            }
        });
        let senders = others.iter().map(|(&node, address)| {
            let (sender, queue) = mpsc::channel();
            let address = address.clone();
            thread::spawn(move || while send_queued(local, &address, &queue) {});
            (node, sender)
        });
        Self(senders.collect())
    }

    pub(super) fn send(&self, to: NodeId, message: PeerMessage) {
        if let Some(sender) = self.0.get(&to) {
            let _ = sender.send(message);
        }
    }
}

fn receive_from_peer(
    stream: TcpStream,
    known: &KnownPeers,
    observer: &dyn Observer,
    on_message: &impl Fn(NodeId, PeerMessage) -> bool,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let PeerMessage::Hello(hello) = link::read(&mut stream)? else {
        return Err(io::Error::other(
            "the first message of a connection must identify the host",
        ));
    };
    if let Err(reason) = known.check_hello(hello) {
        observer.problem(&reason);
        // Keep the connection open and discard its messages, because the peer would reconnect at
        // once if it were closed.
        io::copy(&mut stream, &mut io::sink())?;
        return Ok(());
    }
    while on_message(hello.node, link::read(&mut stream)?) {}
    Ok(())
}

/// Connects to a peer and sends the queued messages until the connection breaks. Returns `false`
/// once the queue is closed, and `true` if the caller should reconnect.
fn send_queued(local: Hello, address: &str, queue: &mpsc::Receiver<PeerMessage>) -> bool {
    let sent = TcpStream::connect(address).and_then(|mut stream| {
        stream.set_nodelay(true)?;
        link::send(&PeerMessage::Hello(local), &mut stream)?;
        while let Ok(message) = queue.recv() {
            link::send(&message, &mut stream)?;
        }
        Ok(())
    });
    if sent.is_ok() {
        return false;
    }
    thread::sleep(RETRY_DELAY);
    // Discard the messages that were queued while the peer was unreachable, because they are
    // outdated.
    loop {
        match queue.try_recv() {
            Ok(_) => {}
            Err(TryRecvError::Empty) => return true,
            Err(TryRecvError::Disconnected) => return false,
        }
    }
}

const RETRY_DELAY: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_from_a_restarted_peer_is_rejected() {
        let hello = |node, incarnation, machine| Hello {
            node,
            incarnation,
            machine,
        };
        let known = KnownPeers {
            local: hello(1, 5, 9),
            incarnations: Arc::default(),
        };
        assert_eq!(known.check_hello(hello(2, 6, 9)), Ok(()));
        assert_eq!(known.check_hello(hello(3, 6, 9)), Ok(()));
        // A peer may reconnect with the same incarnation.
        assert_eq!(known.check_hello(hello(2, 6, 9)), Ok(()));
        let again = known.check_hello(hello(2, 7, 9)).unwrap_err();
        assert!(again.contains("host 2 was restarted"), "{again}");
        let other = known.check_hello(hello(3, 6, 8)).unwrap_err();
        assert!(
            other.contains("host 3 started with another guest"),
            "{other}"
        );
    }
}

//! Connections between all hosts of a cluster. Messages that cannot be sent are dropped, because
//! Raft retransmits them.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read};
use std::sync::Arc;
use std::sync::mpsc::{self, TryRecvError};
use std::thread;
use std::time::Duration;

use machine::vm_replay::Ack;
use parking_lot::Mutex;
use raft_log::NodeId;
use serde::{Deserialize, Serialize};
use tcp_mesh::{Acceptor, Inbox, Port, Security, Stream, frame};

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
        let mut incarnations = self.incarnations.lock();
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
        port: Port,
        others: &BTreeMap<NodeId, String>,
        on_message: impl Fn(NodeId, PeerMessage) -> bool + Clone + Send + 'static,
    ) -> Self {
        let known = KnownPeers {
            local,
            incarnations: Arc::default(),
        };
        let observer = Arc::clone(&host.observer);
        thread::spawn(move || {
            let mut acceptor = Acceptor::new(port);
            loop {
                let Ok((stream, inbox, hello)) = acceptor.try_accept(read_hello) else {
                    thread::sleep(RETRY_DELAY);
                    continue;
                };
                let (on_message, known) = (on_message.clone(), known.clone());
                let observer = Arc::clone(&observer);
                // Let the thread end if the connection breaks. The other host then opens a new
                // connection.
                thread::spawn(move || {
                    stream.socket().set_nonblocking(false)?;
                    let stream = inbox.unread().chain(stream);
                    receive_from_peer(stream, hello, &known, &*observer, &on_message)
                });
            }
        });
        let senders = others.iter().map(|(&node, address)| {
            let (sender, queue) = mpsc::channel();
            let address = address.clone();
            let security = host.security.clone();
            let observer = Arc::clone(&host.observer);
            thread::spawn(move || keep_sending(local, &address, &security, &queue, &*observer));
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

fn read_hello(stream: &mut Stream, inbox: &mut Inbox) -> io::Result<Hello> {
    match inbox.receive(stream, |bytes| frame::decode(bytes, HELLO_BYTES_MAX))? {
        PeerMessage::Hello(hello) => Ok(hello),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

fn receive_from_peer(
    stream: impl Read,
    hello: Hello,
    known: &KnownPeers,
    observer: &dyn Observer,
    on_message: &impl Fn(NodeId, PeerMessage) -> bool,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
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

/// Sends the queued messages to a peer, over as many connections as it takes, until the queue is
/// closed.
fn keep_sending(
    local: Hello,
    address: &str,
    security: &Security,
    queue: &mpsc::Receiver<PeerMessage>,
    observer: &dyn Observer,
) {
    let send_queued = || {
        let stream = security.dial(address, DIAL_TIMEOUT)?;
        // Only the TLS handshake reads.
        stream.socket().set_read_timeout(Some(DIAL_TIMEOUT))?;
        link::send(&PeerMessage::Hello(local), &stream)?;
        queue
            .iter()
            .try_for_each(|message| link::send(&message, &stream))
    };
    let mut has_reported = false;
    while let Err(error) = send_queued() {
        if error.kind() == io::ErrorKind::PermissionDenied && !has_reported {
            has_reported = true;
            observer.problem(&format!("cannot connect to the host at {address}: {error}"));
        }
        thread::sleep(RETRY_DELAY);
        // Discard the messages that were queued while the peer was unreachable, because they are
        // outdated.
        loop {
            match queue.try_recv() {
                Ok(_) => {}
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return,
            }
        }
    }
}

const RETRY_DELAY: Duration = Duration::from_millis(20);
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
const HELLO_BYTES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    use machine::vm_replay::Pos;

    use super::*;
    use crate::host::NullObserver;
    use crate::network::{Cable, Hub};

    /// The frames are those of release 0.1.3. The test sends them back, as if from another host.
    #[test]
    fn released_frames_are_sent_and_received_despite_strangers() {
        const FRAMES: &[u8] = b"\x04\0\0\0\0\x01\x05\x09\x06\0\0\0\x02\xac\x02\x07\0\x0e";
        let hello = Hello {
            node: 1,
            incarnation: 5,
            machine: 9,
        };
        let message = PeerMessage::Ran(Ack {
            events: 300,
            ran_to: Pos::at(7, 14),
        });
        let hub = Hub::new().unwrap();
        let cable = Cable::connect(&hub.address.to_string()).unwrap();
        let host = Host::new(|| Err("no guest".into()), cable, NullObserver);
        let [own, other] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let address = own.local_addr().unwrap();
        let others = BTreeMap::from([(2, other.local_addr().unwrap().to_string())]);
        let (sender, received) = mpsc::channel();
        let on_message = move |from, message| sender.send((from, message)).is_ok();
        let port = host.security.adopt(own).unwrap();
        let mesh = Mesh::new(&host, hello, port, &others, on_message);

        mesh.send(2, message.clone());
        drop(mesh);
        let mut sent = Vec::new();
        other.accept().unwrap().0.read_to_end(&mut sent).unwrap();
        assert_eq!(sent, FRAMES);

        drop(TcpStream::connect(address).unwrap());
        let _open = [b"", &b"GET / HTTP/1.1\r\n\r\n"[..], FRAMES].map(|bytes| {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.write_all(bytes).unwrap();
            stream
        });
        assert_eq!(received.recv().unwrap(), (1, message));
    }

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

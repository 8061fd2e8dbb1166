//! Connections between all hosts of a cluster. Messages that cannot be sent are dropped: Raft
//! repeats them.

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
pub(super) enum Word {
    /// The sender's identity: the first message of a connection.
    Hello(Hello),
    Raft(raft_log::Message),
    /// How far its machine has replayed the log.
    Ran(Ack),
}

/// How a host identifies itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) node: NodeId,
    /// Random for each start: a restarted host has forgotten its votes and its log, which Raft does
    /// not allow.
    pub(super) life: u64,
    /// A digest of the machine that it started with.
    pub(super) machine: u64,
}

/// The accepted start of each host: the first one seen.
#[derive(Clone, Debug)]
struct Known {
    own: Hello,
    lives: Arc<Mutex<BTreeMap<NodeId, u64>>>,
}

impl Known {
    /// Returns why messages from another host must be ignored, if so.
    fn judge(&self, other: Hello) -> Result<(), String> {
        let Hello { node, .. } = other;
        if other.machine != self.own.machine {
            return Err(format!(
                "host {node} started with another guest: use the same options and the same versions of Debian's packages on all hosts"
            ));
        }
        let mut lives = self.lives.lock().unwrap_or_else(PoisonError::into_inner);
        if *lives.entry(node).or_insert(other.life) != other.life {
            return Err(format!(
                "host {node} was restarted and has lost its votes and its log: it is ignored until all hosts are restarted"
            ));
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct Mesh(BTreeMap<NodeId, mpsc::Sender<Word>>);

impl Mesh {
    /// Connects this host with the others, given their addresses. Received messages go to `heard`.
    pub(super) fn new(
        host: &Host,
        own: Hello,
        listener: TcpListener,
        others: &BTreeMap<NodeId, String>,
        heard: impl Fn(NodeId, Word) -> bool + Clone + Send + 'static,
    ) -> Self {
        let known = Known {
            own,
            lives: Arc::default(),
        };
        let observer = Arc::clone(&host.observer);
        thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(stream) = stream else {
                    thread::sleep(AGAIN);
                    continue;
                };
                let (heard, known) = (heard.clone(), known.clone());
                let observer = Arc::clone(&observer);
                // If a connection breaks, the other host opens a new one.
                thread::spawn(move || listen(stream, &known, &*observer, &heard));
            }
        });
        let ways = others.iter().map(|(&node, address)| {
            let (words, queue) = mpsc::channel();
            let address = address.clone();
            thread::spawn(move || while talk(own, &address, &queue) {});
            (node, words)
        });
        Self(ways.collect())
    }

    pub(super) fn send(&self, to: NodeId, word: Word) {
        if let Some(way) = self.0.get(&to) {
            let _ = way.send(word);
        }
    }
}

fn listen(
    stream: TcpStream,
    known: &Known,
    observer: &dyn Observer,
    heard: &impl Fn(NodeId, Word) -> bool,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let Word::Hello(hello) = link::read(&mut stream)? else {
        return Err(io::Error::other(
            "the first message of a connection must identify the host",
        ));
    };
    if let Err(why) = known.judge(hello) {
        observer.problem(&why);
        // Keeps the connection open and ignores its messages: otherwise the other end would
        // reconnect at once.
        io::copy(&mut stream, &mut io::sink())?;
        return Ok(());
    }
    while heard(hello.node, link::read(&mut stream)?) {}
    Ok(())
}

/// Sends the queue's messages over one connection until it breaks. Returns whether there may be
/// more messages.
fn talk(own: Hello, address: &str, queue: &mpsc::Receiver<Word>) -> bool {
    let sent = TcpStream::connect(address).and_then(|mut stream| {
        stream.set_nodelay(true)?;
        link::send(&Word::Hello(own), &mut stream)?;
        while let Ok(word) = queue.recv() {
            link::send(&word, &mut stream)?;
        }
        Ok(())
    });
    if sent.is_ok() {
        return false;
    }
    thread::sleep(AGAIN);
    // Drops outdated messages.
    loop {
        match queue.try_recv() {
            Ok(_) => {}
            Err(TryRecvError::Empty) => return true,
            Err(TryRecvError::Disconnected) => return false,
        }
    }
}

const AGAIN: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_host_is_rejected() {
        let hello = |node, life, machine| Hello {
            node,
            life,
            machine,
        };
        let known = Known {
            own: hello(1, 5, 9),
            lives: Arc::default(),
        };
        assert_eq!(known.judge(hello(2, 6, 9)), Ok(()));
        assert_eq!(known.judge(hello(3, 6, 9)), Ok(()));
        // Another connection of the same start.
        assert_eq!(known.judge(hello(2, 6, 9)), Ok(()));
        let again = known.judge(hello(2, 7, 9)).unwrap_err();
        assert!(again.contains("host 2 was restarted"), "{again}");
        let other = known.judge(hello(3, 6, 8)).unwrap_err();
        assert!(
            other.contains("host 3 started with another guest"),
            "{other}"
        );
    }
}

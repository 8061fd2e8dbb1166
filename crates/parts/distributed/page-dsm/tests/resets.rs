//! A relay between each pair of nodes resets some of the connections, as a firewall may.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use page_dsm::linux::{JoinError, Loss, OnLoss, Options, Peers, Region};
use rustix::net::sockopt::set_socket_linger;

const PAGES: u32 = 4;
/// Only ends a test that would hang.
const PATIENCE: Duration = Duration::from_secs(120);

struct Relay {
    streams: [Arc<TcpStream>; 2],
    copiers: [JoinHandle<()>; 2],
    is_resetting: Arc<AtomicBool>,
    /// Whether the relay drops all bytes of the higher node, and of the lower one.
    is_silent: [Arc<AtomicBool>; 2],
}

impl Relay {
    fn accept(listener: &TcpListener, target: SocketAddr) -> Self {
        let (caller, _) = listener.accept().unwrap();
        let callee = tcp_mesh::retry(|| false, || TcpStream::connect(target)).unwrap();
        let streams = [caller, callee].map(Arc::new);
        let is_resetting = Arc::new(AtomicBool::new(false));
        let is_silent = [false; 2].map(|it| Arc::new(AtomicBool::new(it)));
        let copiers = [(0, 1), (1, 0)].map(|(from, to)| {
            let is_silent = Arc::clone(&is_silent[from]);
            let from = Arc::clone(&streams[from]);
            let to = Arc::clone(&streams[to]);
            let is_resetting = Arc::clone(&is_resetting);
            thread::spawn(move || {
                let _ = copy(&from, &to, &is_silent);
                if !is_resetting.load(SeqCst) {
                    let _ = to.shutdown(Shutdown::Write);
                }
            })
        });
        Self {
            streams,
            copiers,
            is_resetting,
            is_silent,
        }
    }

    fn silence(&self) {
        for is_silent in &self.is_silent {
            is_silent.store(true, SeqCst);
        }
    }

    fn reset(self) {
        self.is_resetting.store(true, SeqCst);
        for stream in &self.streams {
            set_socket_linger(stream, Some(Duration::ZERO)).unwrap();
            // This wakes the copier, and sends nothing.
            let _ = stream.shutdown(Shutdown::Read);
        }
        for copier in self.copiers {
            copier.join().unwrap();
        }
    }
}

/// `io::copy` would splice, and wait with the socket locked.
fn copy(mut from: &TcpStream, mut to: &TcpStream, is_silent: &AtomicBool) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut bytes = [0; 8192];
    while let count @ 1.. = from.read(&mut bytes)? {
        if !is_silent.load(SeqCst) {
            to.write_all(&bytes[..count])?;
        }
    }
    Ok(())
}

fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

/// The pairs of a node and a lower one, which it dials.
fn pairs(nodes: u8) -> impl Iterator<Item = (u8, u8)> {
    (0..nodes).flat_map(|higher| (0..higher).map(move |lower| (higher, lower)))
}

struct Cluster {
    regions: Vec<Region>,
    /// In the order of `pairs`.
    relays: Vec<Relay>,
    losses: mpsc::Receiver<(u8, Loss)>,
}

fn start(nodes: u8) -> Result<Cluster, JoinError> {
    let listeners = Vec::from_iter(pairs(nodes).map(|_| listen()));
    let reserved = Vec::from_iter((0..nodes).map(|_| listen()));
    let addresses = Vec::from_iter(reserved.into_iter().map(|it| it.local_addr().unwrap()));
    let mut views = vec![addresses.clone(); nodes.into()];
    let mut relays = Vec::new();
    for ((higher, lower), listener) in pairs(nodes).zip(listeners) {
        views[usize::from(higher)][usize::from(lower)] = listener.local_addr().unwrap();
        let target = addresses[usize::from(lower)];
        relays.push(thread::spawn(move || Relay::accept(&listener, target)));
    }
    let (sender, losses) = mpsc::channel();
    let mut joining = Vec::new();
    for (node, view) in (0..).zip(views) {
        let mut options = Options::new(node, nodes, Peers::Tcp(view), PAGES);
        options.copies = nodes;
        let sender = sender.clone();
        let report = move |loss: &Loss| _ = sender.send((node, loss.clone()));
        options.on_loss = Some(OnLoss(Box::new(report)));
        joining.push(thread::spawn(|| Region::join(options)));
    }
    let regions = joining.into_iter().map(|it| it.join().unwrap());
    Ok(Cluster {
        regions: regions.collect::<Result<_, _>>()?,
        relays: relays.into_iter().map(|it| it.join().unwrap()).collect(),
        losses,
    })
}

/// Resets the connections `cut`. Returns the nodes that continue, which share one counter.
fn survivors_of(cluster: Cluster, nodes: u8, cut: &[(u8, u8)]) -> BTreeSet<u8> {
    for region in &cluster.regions {
        region[0].fetch_add(1, SeqCst);
    }
    // The last increment is safe once another node has seen it.
    assert_eq!(cluster.regions[0][0].load(SeqCst), u64::from(nodes));
    for (pair, relay) in pairs(nodes).zip(cluster.relays) {
        if cut.contains(&pair) {
            relay.reset();
        }
    }

    let mut running = BTreeSet::from_iter(0..nodes);
    let mut known_losses = vec![0; nodes.into()];
    loop {
        let runs = |node: &u8| running.contains(node);
        let is_split = cut.iter().any(|(one, other)| runs(one) && runs(other));
        let stopped = usize::from(nodes) - running.len();
        let knows_all = |&node: &u8| known_losses[usize::from(node)] == stopped;
        if !is_split && running.iter().all(knows_all) {
            break;
        }
        let loss = cluster.losses.recv_timeout(PATIENCE);
        let (node, loss) = loss.unwrap_or_else(|_| panic!("{running:?} run after {cut:?}"));
        known_losses[usize::from(node)] += loss.nodes.len();
        if !loss.words.is_empty() {
            assert_eq!(loss.words.len(), PAGES as usize);
            running.remove(&node);
        }
    }
    for (expected, &node) in (u64::from(nodes)..).zip(&running) {
        let counter = &cluster.regions[usize::from(node)][0];
        assert_eq!(counter.fetch_add(1, SeqCst), expected, "{cut:?}");
    }
    running
}

#[test]
fn at_most_one_side_continues_after_any_set_of_resets() {
    for nodes in 2..=4 {
        for bits in 1..1_u32 << pairs(nodes).count() {
            let is_cut = |(index, _): &(u32, _)| bits >> index & 1 == 1;
            let cut = Vec::from_iter((0..).zip(pairs(nodes)).filter(is_cut).map(|it| it.1));
            let cluster = match start(nodes) {
                Err(JoinError::Memory(error)) => return test_support::skip("userfaultfd", error),
                cluster => cluster.unwrap(),
            };
            let survivors = survivors_of(cluster, nodes, &cut);
            if nodes == 2 {
                assert_eq!(survivors, [0].into());
            }
        }
    }
}

/// Nodes 1 and 2 are cut off from 0 and 3, but each of them notices only one of its two losses.
#[test]
fn two_nodes_that_combine_their_losses_do_not_recover_as_a_minority() {
    let cluster = match start(4) {
        Err(JoinError::Memory(error)) => return test_support::skip("userfaultfd", error),
        cluster => cluster.unwrap(),
    };
    let mut relays = BTreeMap::from_iter(pairs(4).zip(cluster.relays));
    for pair in [(1, 0), (2, 0), (3, 1), (3, 2)] {
        relays[&pair].silence();
    }
    for pair in [(2, 0), (3, 1)] {
        relays.remove(&pair).unwrap().reset();
    }

    let mut minority = BTreeSet::from([1, 2]);
    while !minority.is_empty() {
        let (node, loss) = cluster.losses.recv_timeout(PATIENCE).unwrap();
        if minority.remove(&node) {
            assert_eq!(loss.words.len(), PAGES as usize, "node {node} continues");
            // The other node may wait for a timeout, which a relay's acknowledgements prevent.
            for relay in [(1, 0), (3, 2)]
                .iter()
                .filter_map(|pair| relays.remove(pair))
            {
                relay.reset();
            }
        }
    }
}

/// Node 1 continues with the support of node 2, of which node 0 only knows that it is leaving.
#[test]
fn node_that_has_not_finished_leaving_counts_for_the_other_side() {
    let mut cluster = match start(3) {
        Err(JoinError::Memory(error)) => return test_support::skip("userfaultfd", error),
        cluster => cluster.unwrap(),
    };
    let mut relays = BTreeMap::from_iter(pairs(3).zip(cluster.relays));
    relays[&(1, 0)].silence();
    relays[&(2, 0)].is_silent[1].store(true, SeqCst);
    let leaver = cluster.regions.pop().unwrap();
    let sent_by_node_0 = || cluster.regions[0].statistics().messages;
    let sent_before = sent_by_node_0();
    let leaving = thread::spawn(|| leaver.leave());
    while sent_by_node_0() == sent_before {
        thread::yield_now();
    }
    relays.remove(&(2, 0)).unwrap().reset();
    leaving.join().unwrap().unwrap();
    relays.remove(&(1, 0)).unwrap().reset();

    let mut losses = std::iter::from_fn(|| cluster.losses.recv_timeout(PATIENCE).ok());
    let (_, loss) = losses.find(|(node, _)| *node == 0).unwrap();
    assert_eq!(loss.words.len(), PAGES as usize);
}

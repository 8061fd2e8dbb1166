//! A cluster in this process, whose servers may run different releases of a program.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::net::TcpListener;
use std::path::PathBuf;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use raft_server::client::{Client, ClientError};
use raft_server::protocol::{Request, Status};
use raft_server::server::{Server, Settings, Stopper};
use raft_server::{Error, Program};

/// A generous timeout, which only ends a test that hangs.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Cluster<P> {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) peers: BTreeMap<u64, String>,
    host: &'static str,
    /// The number of initial members. Servers with higher IDs join the existing cluster.
    initial: u64,
    snapshot_bytes: u64,
    running: BTreeMap<u64, (Stopper, JoinHandle<Result<(), Error>>)>,
    program: PhantomData<fn() -> P>,
}

impl<P: Program> Cluster<P> {
    /// Creates a cluster. Each test has its own loopback `host`, so that no other test takes a
    /// stopped server's port.
    pub(crate) fn new(host: &'static str, servers: u64, snapshot_bytes: u64) -> Self {
        let mut cluster = Self {
            dir: tempfile::tempdir().unwrap(),
            peers: BTreeMap::new(),
            host,
            initial: servers,
            snapshot_bytes,
            running: BTreeMap::new(),
            program: PhantomData,
        };
        (1..=servers).for_each(|id| cluster.assign_address(id));
        (1..=servers).for_each(|id| cluster.start(id));
        cluster
    }

    pub(crate) fn assign_address(&mut self, id: u64) {
        loop {
            let free = TcpListener::bind((self.host, 0)).unwrap();
            let address = free.local_addr().unwrap().to_string();
            if self.peers.values().all(|used| *used != address) {
                self.peers.insert(id, address);
                return;
            }
        }
    }

    pub(crate) fn data(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub(crate) fn start(&mut self, id: u64) {
        self.start_as::<P>(id).unwrap();
    }

    pub(crate) fn start_as<Q: Program>(&mut self, id: u64) -> Result<(), Error> {
        let mut settings = Settings::new(id, self.peers.clone(), &self.data(id))?;
        (settings.snapshot_bytes, settings.faults) = (self.snapshot_bytes, true);
        settings.join = id > self.initial;
        if self.peers.len() == 1 {
            settings.election_timeout = Duration::from_millis(100);
        }
        let server = Server::<Q>::start(settings)?;
        self.running
            .insert(id, (server.stopper(), thread::spawn(|| server.run())));
        Ok(())
    }

    pub(crate) fn stop(&mut self, id: u64) {
        let (stopper, thread) = self.running.remove(&id).unwrap();
        stopper.stop();
        thread.join().unwrap().unwrap();
    }

    /// A client that tries server `first` before the others.
    pub(crate) fn client(&self, first: u64) -> Client<P> {
        self.client_as(first)
    }

    pub(crate) fn client_as<Q: Program>(&self, first: u64) -> Client<Q> {
        let peers = self.peers.range(first..).chain(self.peers.range(..first));
        let addresses: Vec<_> = peers.map(|(_, address)| address.clone()).collect();
        Client::new("", &addresses, TIMEOUT)
    }

    /// Returns a client that knows only server `id`, and contacts other servers only if it is
    /// redirected.
    pub(crate) fn client_for_single_server(&self, id: u64) -> Client<P> {
        Client::new("", std::slice::from_ref(&self.peers[&id]), TIMEOUT)
    }

    pub(crate) fn status(&self, id: u64) -> Status {
        self.client_for_single_server(id).status().unwrap()
    }

    /// Waits until all running servers have reached the highest applied index among them.
    pub(crate) fn converge(&self) {
        let applied = || self.running.keys().map(|id| self.status(*id).applied);
        let highest = applied().max();
        wait_until(|| applied().min() >= highest);
    }

    /// Adds a running server as a learner. An accepted change is lost if the leader changes.
    pub(crate) fn add_learner(&self, id: u64) {
        let (mut client, address) = (self.client(1), self.peers[&id].clone());
        client
            .admin(&Request::Address { node: id, address })
            .unwrap();
        wait_until(|| {
            let Status {
                voters,
                mut learners,
                ..
            } = client.status().unwrap();
            if learners.insert(id) {
                client
                    .admin(&Request::Members { voters, learners })
                    .unwrap();
            }
            self.status(id).applied > 0
        });
        self.converge();
    }

    /// Changes the voters, and drops all learners.
    pub(crate) fn set_voters(&self, ids: &[u64]) {
        let (mut client, voters) = (
            self.client(ids[0]),
            BTreeSet::from_iter(ids.iter().copied()),
        );
        wait_until(|| {
            let status = self.status(ids[0]);
            if status.voters != voters {
                client
                    .change_members(&status, voters.clone(), [].into())
                    .unwrap();
            }
            status.voters == voters && status.outgoing.is_empty() && status.applied == status.last
        });
    }

    pub(crate) fn transfer_to(&self, id: u64) {
        wait_until(|| {
            self.client(id)
                .admin(&Request::Transfer { to: id })
                .unwrap();
            self.status(id).role == "leader"
        });
    }

    /// Waits for a snapshot that covers all applied entries.
    pub(crate) fn snapshot(&self, id: u64) {
        let applied = self.status(id).applied;
        self.client_for_single_server(id)
            .admin(&Request::Snapshot)
            .unwrap();
        wait_until(|| self.status(id).snapshot >= applied);
    }
}

impl<P> Drop for Cluster<P> {
    fn drop(&mut self) {
        for (stopper, thread) in std::mem::take(&mut self.running).into_values() {
            stopper.stop();
            let result = thread.join();
            assert!(
                matches!(result, Ok(Ok(()))) || thread::panicking(),
                "{result:?}"
            );
        }
    }
}

#[track_caller]
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "the condition never held");
        thread::sleep(Duration::from_millis(10));
    }
}

#[track_caller]
pub(crate) fn assert_refused<T>(result: Result<T, ClientError>, expected: &str) {
    let error = result.err();
    assert!(
        matches!(&error, Some(ClientError::Refused(reason)) if reason.contains(expected)),
        "{error:?}"
    );
}

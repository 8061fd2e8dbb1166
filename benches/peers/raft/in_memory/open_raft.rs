//! openraft on one thread. Its messages are calls, and its log completes each write at once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::{self, Debug};
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

use futures::{Stream, TryStreamExt};
use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use openraft::error::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{
    EntryResponder, IOFlushed, LogState, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder,
    RaftStateMachine,
};
use openraft::{Config, EntryPayload, SnapshotPolicy};
use serde::{Deserialize, Serialize};
use tokio::runtime::{Builder, Runtime};

use crate::COMPACTED_AFTER;

/// Shared among the servers, as the commands of `raft-log` are.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Command(Arc<[u8]>);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Debug::fmt(self, f)
    }
}

openraft::declare_raft_types!(pub(crate) Types: D = Command, R = (), NodeId = u64, Node = ());

type Raft = openraft::Raft<Types, Machine>;
type Snapshot = openraft::alias::SnapshotOf<Types, Vec<u8>>;

pub(crate) struct Cluster {
    leader: Raft,
    applied: Arc<AtomicU64>,
    network: Network,
    runtime: Runtime,
}

impl crate::Cluster for Cluster {
    fn new() -> Self {
        let config = Config {
            // The other libraries get no ticks either.
            enable_tick: false,
            heartbeat_interval: 10_000,
            election_timeout_min: 20_000,
            election_timeout_max: 40_000,
            max_payload_entries: 4_096,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(COMPACTED_AFTER),
            max_in_snapshot_log_to_keep: COMPACTED_AFTER / 2,
            ..Config::default()
        };
        let config = Arc::new(config.validate().expect("valid settings"));
        let runtime = Builder::new_current_thread().enable_time().build();
        let runtime = runtime.expect("a runtime");
        let network = Network::default();
        let applied = Arc::<AtomicU64>::default();
        let leader = runtime.block_on(async {
            for id in 1..=3 {
                let machine = Machine {
                    commands: if id == 1 {
                        applied.clone()
                    } else {
                        Arc::default()
                    },
                    applied: Default::default(),
                };
                let raft = Raft::new(id, config.clone(), network.clone(), Log::default(), machine);
                let raft = raft.await.expect("a server");
                network.servers().insert(id, raft);
            }
            let leader = network.servers()[&1].clone();
            let members = BTreeSet::from([1, 2, 3]);
            leader.initialize(members).await.expect("a new cluster");
            while leader.write_blank().await.is_err() {}
            leader
        });
        Self {
            leader,
            applied,
            network,
            runtime,
        }
    }

    fn propose(&mut self, count: u64, bytes: usize) {
        let command = [7; 1024];
        let commands = (0..count).map(|_| (Command(Arc::from(&command[..bytes])), None));
        let sent = self
            .runtime
            .block_on(async { self.leader.write_many(commands).await });
        sent.expect("a leader takes commands");
    }

    fn turn(&mut self) {
        self.runtime.block_on(tokio::task::yield_now());
    }

    fn applied(&self) -> u64 {
        self.applied.load(Relaxed)
    }

    fn messages(&self) -> u64 {
        self.network.messages.load(Relaxed)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The servers and the network own each other.
        self.network.servers().clear();
    }
}

#[derive(Clone, Default)]
struct Network {
    servers: Arc<Mutex<BTreeMap<u64, Raft>>>,
    messages: Arc<AtomicU64>,
}

impl Network {
    fn servers(&self) -> MutexGuard<'_, BTreeMap<u64, Raft>> {
        self.servers.lock().expect("no panic")
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, (): &()) -> Peer {
        Peer {
            raft: self.servers()[&target].clone(),
            messages: self.messages.clone(),
        }
    }
}

struct Peer {
    raft: Raft,
    messages: Arc<AtomicU64>,
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        self.messages.fetch_add(2, Relaxed);
        Ok(self.raft.append_entries(request).await.expect("it runs"))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.raft.vote(request).await.expect("it runs"))
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<Types>,
        _: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        unreachable!("no follower lags so far")
    }
}

#[derive(Clone, Default)]
struct Log {
    entries: Arc<Mutex<VecDeque<EntryOf<Types>>>>,
    vote: Arc<Mutex<Option<VoteOf<Types>>>>,
}

impl Log {
    fn entries(&self) -> MutexGuard<'_, VecDeque<EntryOf<Types>>> {
        self.entries.lock().expect("no panic")
    }
}

fn offset(entries: &VecDeque<EntryOf<Types>>, index: u64) -> usize {
    let first = entries.front().map_or(0, |entry| entry.log_id.index);
    (index.saturating_sub(first) as usize).min(entries.len())
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let entries = self.entries();
        let range = offset(&entries, start)..offset(&entries, end);
        Ok(entries.range(range).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(*self.vote.lock().expect("no panic"))
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(LogState::default())
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        *self.vote.lock().expect("no panic") = Some(*vote);
        Ok(())
    }

    async fn append<I: IntoIterator<Item = EntryOf<Types>> + Send>(
        &mut self,
        entries: I,
        flushed: IOFlushed<Types>,
    ) -> io::Result<()> {
        self.entries().extend(entries);
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, _: Option<LogIdOf<Types>>) -> io::Result<()> {
        unreachable!("the leader never changes")
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        let mut entries = self.entries();
        let count = offset(&entries, last.index + 1);
        entries.drain(..count);
        Ok(())
    }
}

#[derive(Clone)]
struct Machine {
    commands: Arc<AtomicU64>,
    applied: SnapshotMetaOf<Types>,
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(Snapshot {
            meta: self.applied.clone(),
            snapshot: Vec::new(),
        })
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok(Default::default())
    }

    async fn apply<S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send>(
        &mut self,
        mut entries: S,
    ) -> io::Result<()> {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(_) => _ = self.commands.fetch_add(1, Relaxed),
                EntryPayload::Membership(members) => {
                    self.applied.last_membership =
                        StoredMembershipOf::<Types>::new(Some(entry.log_id), members);
                }
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, _: Vec<u8>) -> io::Result<()> {
        unreachable!("no snapshot is sent")
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(None)
    }
}

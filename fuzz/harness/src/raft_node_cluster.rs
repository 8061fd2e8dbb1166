//! Hosts of raft-node on disks in memory, for the targets that damage their packets and files.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};
use std::{io, mem};

use arbitrary::{Result, Unstructured};
use raft_node::backup::Imported;
use raft_node::host::{Host, Output, Request, Response, Start};
use raft_node::{
    Batch, CheckpointRecords, Config, Context, GroupId, NodeId, SnapshotReader, SnapshotWriter,
    StateMachine,
};
use twox_hash::XxHash3_64;

use crate::damage::{damage_bytes, damaged};
use crate::raft_node_disk::SimDisk;

pub(crate) const GROUP: GroupId = 1;
pub(crate) const SEGMENT_BYTES: u64 = 16 << 10;
/// The time of one round, in which each packet makes one hop.
const ROUND: Duration = Duration::from_millis(10);
pub(crate) const ROUNDS_PER_TIMEOUT: u32 = 10;
/// A host that needs more polls than this without time or packets is in an endless loop.
const POLLS_MAX: usize = 1_000;

/// How a state machine keeps its state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Engine {
    InMemory,
    CommitsBatches,
}

impl Engine {
    pub(crate) const ALL: [Self; 2] = [Self::InMemory, Self::CommitsBatches];
}

/// The state that an engine keeps across restarts of its host.
#[derive(Default)]
pub(crate) struct Committed {
    sum: u64,
    pub(crate) records: BTreeMap<u16, Vec<u8>>,
}

/// Adds up its commands.
struct Sum {
    sum: u64,
    committed: Arc<Mutex<Committed>>,
}

impl Sum {
    fn committed(&self) -> MutexGuard<'_, Committed> {
        self.committed.lock().expect("no panic")
    }
}

impl StateMachine for Sum {
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, command: u64, _: &Context) -> io::Result<u64> {
        self.sum = self.sum.wrapping_add(command);
        Ok(self.sum)
    }

    fn query(&self, (): ()) -> io::Result<u64> {
        Ok(self.sum)
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        output.write(&self.sum)
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        input.read().map(|sum| self.sum = sum)
    }

    fn clear(&mut self) -> io::Result<()> {
        self.sum = 0;
        Ok(())
    }
}

/// A [`Sum`] that commits each batch.
struct BatchedSum(Sum);

impl StateMachine for BatchedSum {
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> io::Result<()> {
        let records = batch.apply(|command, context| self.0.apply(command, context))?;
        let mut engine = self.0.committed();
        engine.sum = self.0.sum;
        engine.records.extend(records);
        Ok(())
    }

    fn checkpoint_records(&self) -> io::Result<CheckpointRecords> {
        Ok(self.0.committed().records.clone().into_iter().collect())
    }

    fn query(&self, (): ()) -> io::Result<u64> {
        self.0.query(())
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        self.0.save(output)
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        self.0.load(input)
    }

    fn clear(&mut self) -> io::Result<()> {
        self.0.clear()
    }

    fn open_scratch(&self) -> io::Result<Option<Self>> {
        Ok(Some(Self(Sum {
            sum: 0,
            committed: Arc::default(),
        })))
    }
}

pub(crate) fn add(amount: u64) -> Request {
    Request::propose::<Sum>(&amount).expect("a short command")
}

pub(crate) fn query() -> Request {
    Request::query::<Sum>(&()).expect("a short query")
}

/// A host whose jobs run at once. Its address is its ID.
pub(crate) struct Node {
    id: NodeId,
    is_founder: bool,
    engine: Engine,
    pub(crate) disk: Arc<SimDisk>,
    pub(crate) committed: Arc<Mutex<Committed>>,
    /// `None` once the host has refused to start or to continue.
    pub(crate) host: Option<Host>,
    starts: u64,
    uptime: Duration,
    clock: Duration,
    /// The results of the successful requests.
    pub(crate) responses: Vec<Response>,
}

impl Node {
    pub(crate) fn new(id: NodeId, is_founder: bool, engine: Engine) -> Self {
        let mut node = Self {
            id,
            is_founder,
            engine,
            disk: Arc::default(),
            committed: Arc::default(),
            host: None,
            starts: 0,
            uptime: Duration::ZERO,
            clock: Duration::from_secs(1 << 30),
            responses: Vec::new(),
        };
        node.restart();
        node
    }

    pub(crate) fn restart(&mut self) {
        let mut config = Config::new("fuzz", self.id, self.id.to_string());
        config.election_timeout = ROUNDS_PER_TIMEOUT * ROUND;
        config.request_timeout = 5 * config.election_timeout;
        config.digest_interval = config.election_timeout;
        (config.snapshot_bytes, config.segment_bytes) = (512, SEGMENT_BYTES);
        (self.starts, self.uptime) = (self.starts + 1, Duration::ZERO);
        let committed = self.committed.clone();
        let open = move |_| {
            Ok(Sum {
                sum: committed.lock().expect("no panic").sum,
                committed: committed.clone(),
            })
        };
        let (disk, seed) = (self.disk.clone(), self.id << 32 | self.starts);
        let start = match self.starts == 1 && self.is_founder {
            true => Start::Bootstrap,
            false => Start::Join,
        };
        let host = match self.engine {
            Engine::CommitsBatches => Host::open(start, config, disk, seed, move |group| {
                open(group).map(BatchedSum)
            }),
            Engine::InMemory => Host::open(start, config, disk, seed, open),
        };
        self.host = host.ok();
    }

    pub(crate) fn create_group(&mut self, members: &[NodeId], backup: Option<Imported>) {
        let members = members.iter().map(|id| (*id, id.to_string())).collect();
        if let Some(host) = &mut self.host {
            host.set_time(self.uptime, UNIX_EPOCH + self.clock);
            host.create_group(0, GROUP, &members, backup);
        }
    }

    pub(crate) fn submit(&mut self, request: Request) {
        if let Some(host) = &mut self.host {
            host.submit(0, GROUP, request);
        }
    }

    /// Lets one round pass, and returns the packets that the host has sent, with their addresses.
    pub(crate) fn run_round(&mut self) -> Vec<(Arc<str>, Vec<u8>)> {
        (self.uptime, self.clock) = (self.uptime + ROUND, self.clock + ROUND);
        let (mut packets, mut outputs) = (Vec::new(), Vec::new());
        let Some(host) = &mut self.host else {
            return packets;
        };
        host.set_time(self.uptime, UNIX_EPOCH + self.clock);
        for _ in 0..POLLS_MAX {
            if host.poll(&mut outputs).is_err() {
                self.host = None;
                return packets;
            }
            if outputs.is_empty() {
                return packets;
            }
            for output in mem::take(&mut outputs) {
                match output {
                    Output::Send { address, packet } => packets.push((address, packet)),
                    Output::Run(job) => host.finish(job.run()),
                    Output::Response(_, response) => self.responses.extend(response),
                    Output::Leadership(..) => {}
                }
            }
        }
        panic!("node {} never becomes idle", self.id);
    }
}

/// Returns a frame with any payload and the right checksum.
pub(crate) fn frame_of(payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short payload");
    let checksum = XxHash3_64::oneshot(payload);
    [&length.to_le_bytes()[..], &checksum.to_le_bytes(), payload].concat()
}

/// Encodes a number as postcard does.
pub(crate) fn varint(number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    raft_node::internal::frame::push(&number, &mut bytes).expect("a short value");
    bytes.split_off(raft_node::internal::frame::HEADER_BYTES)
}

/// Damages a value in postcard's encoding. Mostly it replaces one number, so that the value can
/// still be decoded.
pub(crate) fn damage_encoded(u: &mut Unstructured<'_>, bytes: &mut Vec<u8>) -> Result<()> {
    if damage_bytes(u, bytes)? || bytes.is_empty() {
        return Ok(());
    }
    let start = u.choose_index(bytes.len())?;
    damage_number(u, bytes, start)
}

/// Replaces the varint that begins at `start`.
pub(crate) fn damage_number(
    u: &mut Unstructured<'_>,
    bytes: &mut Vec<u8>,
    start: usize,
) -> Result<()> {
    let continued = bytes[start..].iter().take_while(|byte| **byte >= 0x80);
    let end = bytes.len().min(start + continued.count() + 1);
    let digits = bytes[start..end].iter().rev();
    let number = digits.fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f));
    bytes.splice(start..end, varint(damaged(u, number)?));
    Ok(())
}

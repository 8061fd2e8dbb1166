//! The simulated application in two versions, and its sequential specification.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use linearizability::Model;
use raft_node::{
    Batch, CheckpointRecords, Context, GroupId, QueryFn, SaveFn, SnapshotReader, SnapshotWriter,
    StateMachine,
};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    /// Replaces the value, and charges a fee that depends on the agreed version.
    Swap(u64),
    Put(u8, ByteBuf),
    DeleteAll,
}

/// The current value, and the sum of the fees that commands have charged. A command that was
/// applied twice shows up in the sum.
pub(crate) type Account = (u64, u64);

#[derive(Clone, Default)]
pub(crate) struct State {
    pub(crate) account: Account,
    blobs: BTreeMap<u8, Vec<u8>>,
}

type Committed = (State, BTreeMap<u16, Vec<u8>>);

/// The storage engine of a node.
#[derive(Default)]
pub(crate) struct Engine {
    /// Whether the engine commits each batch, and has a concurrent reader and a scratch instance.
    pub(crate) takes_batches: bool,
    pub(crate) committed: BTreeMap<GroupId, Committed>,
    synced: BTreeMap<GroupId, Committed>,
    /// The size of the records that the latest batch has stored.
    pub(crate) record_bytes: usize,
    pub(crate) lacks_scratch: bool,
    /// The free space on the engine's own volume, were it empty.
    pub(crate) capacity: Option<u64>,
    pub(crate) cannot_open: bool,
    /// Whether reading the checkpoint fails.
    pub(crate) is_locked: bool,
    pub(crate) load_forgets_fees: bool,
    /// An extra fee that changes the behaviour of `apply` without a version change.
    pub(crate) extra_fee: u64,
    /// The bits to flip in the value whenever it is read, to simulate corruption.
    pub(crate) flipped_bits: u64,
    pub(crate) is_broken: bool,
    pub(crate) swapped: BTreeMap<u64, Account>,
    pub(crate) last_token: u64,
    pub(crate) loads: u64,
    pub(crate) saves: u64,
    pub(crate) queries: u64,
    /// How long a query and a save take, and how long those of the running job have taken.
    pub(crate) query_time: u64,
    pub(crate) save_time: u64,
    pub(crate) busy_time: u64,
    pub(crate) destroyed: Vec<GroupId>,
}

impl Engine {
    pub(crate) fn lose_unsynced_batches(&mut self) {
        self.committed = self.synced.clone();
    }

    /// Damages one of the node's records.
    pub(crate) fn damage(&mut self, group: GroupId, truncates: bool, bit: u64) {
        let records = &mut self.committed.get_mut(&group).unwrap().1;
        let record = records.values_mut().last().unwrap();
        let middle = record.len() / 2;
        match truncates {
            true => record.truncate(middle),
            false => record[middle] ^= 1 << (bit % 8),
        }
    }

    fn fail_if(condition: bool, cause: &str) -> io::Result<()> {
        if condition {
            Err(io::Error::other(cause))
        } else {
            Ok(())
        }
    }
}

pub(crate) struct Machine<const VERSION: u32> {
    group: GroupId,
    state: State,
    engine: Arc<Mutex<Engine>>,
}

impl<const VERSION: u32> Machine<VERSION> {
    fn account(&self) -> Account {
        let (value, fees) = self.state.account;
        (value ^ self.engine.lock().unwrap().flipped_bits, fees)
    }

    pub(crate) fn opener(engine: Arc<Mutex<Engine>>) -> impl Fn(GroupId) -> io::Result<Self> {
        move |group| {
            let stored = engine.lock().unwrap();
            Engine::fail_if(stored.cannot_open, "the volume is missing")?;
            let state = stored.committed.get(&group).map(|it| &it.0);
            let state = state.cloned().unwrap_or_default();
            Ok(Self {
                group,
                state,
                engine: engine.clone(),
            })
        }
    }
}

impl<const VERSION: u32> StateMachine for Machine<VERSION> {
    type Command = Command;
    type Reply = Account;
    type Query = ();
    type Answer = Account;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, command: Command, context: &Context) -> io::Result<Account> {
        let (before, mut engine) = (self.state.account, self.engine.lock().unwrap());
        engine.last_token = context.index;
        let fee = engine.extra_fee
            + if VERSION == 2 && context.version == 2 {
                1_000
            } else {
                1
            };
        match command {
            Command::Swap(value) => {
                self.state.account = (value, before.1 + fee);
                engine.swapped.insert(value, before);
            }
            Command::Put(key, value) => drop(self.state.blobs.insert(key, value.into_vec())),
            Command::DeleteAll => self.state.blobs.clear(),
        }
        match engine.is_broken {
            true => Err(io::Error::other("the engine is broken")),
            false => Ok(before),
        }
    }

    fn query(&self, (): ()) -> io::Result<Account> {
        let mut engine = self.engine.lock().unwrap();
        engine.queries += 1;
        engine.busy_time += engine.query_time;
        drop(engine);
        Ok(self.account())
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        let mut engine = self.engine.lock().unwrap();
        engine.saves += 1;
        engine.busy_time += engine.save_time;
        drop(engine);
        output.write(&self.account())?;
        self.state
            .blobs
            .iter()
            .try_for_each(|(key, value)| output.write_pair(&[*key], value))
    }

    fn save_in_background(&self) -> io::Result<Option<SaveFn>> {
        let frozen = Self {
            state: self.state.clone(),
            engine: self.engine.clone(),
            ..*self
        };
        Ok(self
            .group
            .is_multiple_of(2)
            .then(|| Box::new(move |output: &mut SnapshotWriter<'_>| frozen.save(output)) as _))
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        self.engine.lock().unwrap().loads += 1;
        self.state.account = input.read()?;
        if self.engine.lock().unwrap().load_forgets_fees {
            self.state.account.1 = 0;
        }
        while let Some((key, value)) = input.read_pair()? {
            self.state.blobs.insert(key[0], value);
        }
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        self.state = State::default();
        Ok(())
    }

    fn destroy(self) -> io::Result<()> {
        self.engine.lock().unwrap().destroyed.push(self.group);
        Ok(())
    }

    fn required_version(_: &Command) -> u32 {
        1
    }

    fn frees_space(command: &Command) -> bool {
        matches!(command, Command::DeleteAll)
    }
}

/// The same application on an engine that commits each batch.
pub(crate) struct Batched<const VERSION: u32>(pub(crate) Machine<VERSION>);

impl<const VERSION: u32> StateMachine for Batched<VERSION> {
    type Command = Command;
    type Reply = Account;
    type Query = ();
    type Answer = Account;
    const VERSION: u32 = VERSION;

    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> io::Result<()> {
        let needs_sync = batch.needs_sync();
        let records = batch.apply(|command, context| self.0.apply(command, context))?;
        Engine::fail_if(
            self.free_bytes() == 0,
            "no space left on the engine's volume",
        )?;
        let engine = &mut *self.0.engine.lock().unwrap();
        engine.record_bytes = records.iter().map(|it| it.1.len()).sum();
        let committed = engine.committed.entry(self.0.group).or_default();
        committed.0 = self.0.state.clone();
        committed.1.extend(records);
        if needs_sync {
            engine.synced.insert(self.0.group, committed.clone());
        }
        Ok(())
    }

    fn checkpoint_records(&self) -> io::Result<CheckpointRecords> {
        let engine = self.0.engine.lock().unwrap();
        Engine::fail_if(engine.is_locked, "the database is locked")?;
        let committed = engine.committed.get(&self.0.group).cloned();
        Ok(committed.unwrap_or_default().1.into_iter().collect())
    }

    fn free_bytes(&self) -> u64 {
        let used: usize = self.0.state.blobs.values().map(Vec::len).sum();
        let capacity = self.0.engine.lock().unwrap().capacity;
        capacity.map_or(u64::MAX, |it| it.saturating_sub(used as u64))
    }

    fn query(&self, (): ()) -> io::Result<Account> {
        unreachable!("the concurrent reader answers all queries")
    }

    fn concurrent_reader(&self) -> io::Result<Option<QueryFn<(), Account>>> {
        let (engine, group) = (self.0.engine.clone(), self.0.group);
        Ok(Some(Box::new(move |()| {
            Ok(engine.lock().unwrap().committed[&group].0.account)
        })))
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        self.0.save(output)
    }

    fn save_in_background(&self) -> io::Result<Option<SaveFn>> {
        self.0.save_in_background()
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        self.0.load(input)
    }

    /// Commits the empty state, so that a query which ran during a load would see it.
    fn clear(&mut self) -> io::Result<()> {
        let mut engine = self.0.engine.lock().unwrap();
        engine.committed.entry(self.0.group).or_default().0 = State::default();
        drop(engine);
        self.0.clear()
    }

    fn open_scratch(&self) -> io::Result<Option<Self>> {
        let engine = self.0.engine.lock().unwrap();
        let scratch = Engine {
            load_forgets_fees: engine.load_forgets_fees,
            ..Engine::default()
        };
        let scratch = Machine::opener(Arc::new(Mutex::new(scratch)))(self.0.group)?;
        Ok((!engine.lacks_scratch).then_some(Self(scratch)))
    }

    fn destroy(self) -> io::Result<()> {
        let mut engine = self.0.engine.lock().unwrap();
        engine.committed.remove(&self.0.group);
        engine.synced.remove(&self.0.group);
        drop(engine);
        self.0.destroy()
    }

    fn required_version(_: &Command) -> u32 {
        1
    }

    fn frees_space(command: &Command) -> bool {
        Machine::<VERSION>::frees_space(command)
    }
}

/// The sequential specification for the linearizability checker. An input is a group ID and either
/// a value to swap in or `None` for a read. The fee per swap may rise once, from 1 to 1,000.
pub(crate) struct Specification;

impl Model for Specification {
    type Input = (GroupId, Option<u64>);
    type Output = Account;
    type State = (Account, u64);
    type Part = GroupId;

    fn part(&self, input: &Self::Input) -> GroupId {
        input.0
    }

    fn initial(&self) -> Self::State {
        ((0, 0), 1)
    }

    fn step(
        &self,
        &(account, fee): &Self::State,
        input: &Self::Input,
        output: Option<&Account>,
        next: &mut Vec<Self::State>,
    ) {
        let fees = [1, 1_000].into_iter().filter(|new| *new >= fee);
        match input.1 {
            _ if output.is_some_and(|output| *output != account) => {}
            None => next.push((account, fee)),
            Some(value) => next.extend(fees.map(|fee| ((value, account.1 + fee), fee))),
        }
    }

    fn never_changes(&self, input: &Self::Input, _: Option<&Account>) -> bool {
        input.1.is_none()
    }
}

//! The simulated application in two versions, and its sequential specification.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use linearizability::Model;
use raft_node::{Context, GroupId, SaveFn, SnapshotReader, SnapshotWriter, StateMachine};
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

/// The storage engine of a node.
#[derive(Default)]
pub(crate) struct Engine {
    pub(crate) is_durable: bool,
    pub(crate) persisted: BTreeMap<GroupId, (State, Vec<u8>)>,
    /// An extra fee that changes the behaviour of `apply` without a version change.
    pub(crate) extra_fee: u64,
    /// The bits to flip in the value whenever it is read, to simulate corruption.
    pub(crate) flipped_bits: u64,
    pub(crate) is_broken: bool,
    pub(crate) swapped: BTreeMap<u64, Account>,
    pub(crate) loads: u64,
    pub(crate) queries: u64,
    pub(crate) destroyed: Vec<GroupId>,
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
            let (state, _) = engine
                .lock()
                .unwrap()
                .persisted
                .get(&group)
                .cloned()
                .unwrap_or_default();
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
        self.engine.lock().unwrap().queries += 1;
        Ok(self.account())
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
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
        let mut engine = self.engine.lock().unwrap();
        engine.persisted.remove(&self.group);
        engine.destroyed.push(self.group);
        Ok(())
    }

    fn required_version(_: &Command) -> u32 {
        1
    }

    fn frees_space(command: &Command) -> bool {
        matches!(command, Command::DeleteAll)
    }

    fn persist(&mut self, checkpoint: &[u8]) -> io::Result<bool> {
        let mut engine = self.engine.lock().unwrap();
        if engine.is_durable {
            engine
                .persisted
                .insert(self.group, (self.state.clone(), checkpoint.to_vec()));
        }
        Ok(engine.is_durable)
    }

    fn checkpoint(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self
            .engine
            .lock()
            .unwrap()
            .persisted
            .get(&self.group)
            .map(|(_, checkpoint)| checkpoint.clone()))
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

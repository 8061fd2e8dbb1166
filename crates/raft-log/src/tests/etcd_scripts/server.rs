//! One of our servers, with its clock, its state machine and its pending work.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::{Action, Index, Position, Raft, Time};

/// The duration of one etcd tick. The heartbeat interval is one tick, and the election timeout is
/// three ticks.
pub(crate) const TICK: Time = 1_000;

pub(crate) struct Server {
    pub(crate) raft: Raft,
    pub(crate) now: Time,
    /// The state machine's state at each index, which is the concatenation of the commands applied
    /// so far.
    pub(crate) state: BTreeMap<Index, Vec<u8>>,
    pub(crate) pending_actions: VecDeque<Action>,
    /// The work queues of the simulated append and apply threads. `None` unless the script enables
    /// asynchronous storage writes.
    pub(crate) threads: Option<Threads>,
    /// Ticks until an election, if set by the script.
    pub(crate) ticks_left: Option<Time>,
}

/// The work queues of the append and apply threads. Each call to `process_ready` adds at most one
/// batch to each queue.
#[derive(Default)]
pub(crate) struct Threads {
    pub(crate) append: VecDeque<Vec<Action>>,
    pub(crate) apply: VecDeque<Vec<Action>>,
}

impl Server {
    pub(crate) fn tick(&mut self) {
        let last = self.ticks_left.take_if(|ticks| *ticks <= 1).is_some();
        if let Some(ticks) = &mut self.ticks_left {
            *ticks -= 1;
        }
        let until = self.raft.next_deadline().saturating_sub(self.now);
        self.wait(if last { until } else { TICK });
    }

    /// Executes the next batch in a thread's queue. Returns `false` if the queue is empty.
    pub(crate) fn run_queued_work(
        &mut self,
        thread: impl Fn(&mut Threads) -> &mut VecDeque<Vec<Action>>,
    ) -> bool {
        let next = self
            .threads
            .as_mut()
            .map(thread)
            .and_then(VecDeque::pop_front);
        let any = next.is_some();
        next.into_iter()
            .flatten()
            .for_each(|action| self.execute(action));
        any
    }

    pub(crate) fn wait(&mut self, time: Time) {
        self.now += time;
        self.raft.tick(self.now);
    }

    pub(crate) fn execute(&mut self, action: Action) {
        match action {
            Action::Write(write) => self.raft.stored(self.now, write.ticket),
            Action::Apply(entries) => {
                for entry in entries {
                    let mut state = self.state.values().next_back().cloned().unwrap_or_default();
                    if let crate::Payload::Command(command) = &entry.payload {
                        state.extend_from_slice(command);
                    }
                    self.state.insert(entry.at.index, state);
                    self.raft.applied(self.now, entry.at.index);
                }
            }
            Action::Restore(snapshot) => {
                let index = snapshot.last().index;
                self.state.insert(index, snapshot.data().to_vec());
                self.raft.applied(self.now, index);
            }
            _ => {}
        }
    }

    pub(crate) fn compact(&mut self, index: Index) {
        let term = self.raft.log().term(index).expect("an entry");
        let state = self.state.range(..=index).next_back();
        let data = Arc::from(state.expect("a state").1.as_slice());
        self.raft
            .try_compact(self.now, Position { term, index }, data, 0)
            .unwrap();
    }
}

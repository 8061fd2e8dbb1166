//! The state of one snapshot at one process, from the first marker to the last.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::rules::Rules;
use crate::{Channel, ChannelEnd, Envelope, Marker, Output, Process, Protocol, SnapshotId, Time};

/// Number of finished snapshot IDs that are tracked individually. All older IDs count as finished.
const FINISHED_IDS_MAX: usize = 64;

/// A snapshot in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Cut {
    /// The application's state has been taken.
    pub(crate) is_state_taken: bool,
    /// Whether the snapshot is unaligned: its markers overtake queued messages, which are recorded.
    pub(crate) is_unaligned: bool,
    /// The inputs whose marker has not arrived yet.
    pub(crate) pending_inputs: BTreeSet<Channel>,
    /// When the alignment times out and the barriers begin to overtake queued messages.
    pub(crate) deadline: Option<Time>,
    /// The message counters of each input. Only Lai and Yang's algorithm uses them.
    pub(crate) counts: BTreeMap<Channel, Count>,
}

/// Counts the messages on one input that were sent before the sender's cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Count {
    pub(crate) received: u64,
    pub(crate) sent: Option<u64>,
}

/// The snapshots that this process has completed, declined or aborted. Late markers for these
/// snapshots are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct FinishedSnapshots {
    ids: BTreeSet<SnapshotId>,
    floor: SnapshotId,
}

impl FinishedSnapshots {
    pub(crate) fn contains(&self, id: SnapshotId) -> bool {
        id <= self.floor || self.ids.contains(&id)
    }

    fn add(&mut self, id: SnapshotId) {
        self.ids.insert(id);
        if self.ids.len() > FINISHED_IDS_MAX
            && let Some(oldest) = self.ids.pop_first()
        {
            self.floor = oldest;
        }
    }
}

impl<M: Clone> Process<M> {
    /// Returns whether this process has already started or finished the snapshot.
    pub(crate) fn has_seen(&self, id: SnapshotId) -> bool {
        self.cuts.contains_key(&id) || self.finished.contains(id)
    }

    /// Starts the snapshot in this process and saves the application's state immediately.
    pub(crate) fn start_snapshot(&mut self, id: SnapshotId) {
        self.register_snapshot(id);
        if self.options.protocol.is_unaligned() {
            self.switch_to_unaligned(id);
        } else {
            self.take_state(id);
        }
        if self.options.protocol == Protocol::StopTheWorld {
            self.stopped = Some(id);
        }
        self.complete_if_done(id);
    }

    /// Registers a snapshot that awaits a marker on every open input, without taking the state yet.
    pub(crate) fn register_snapshot(&mut self, id: SnapshotId) {
        // Limit the memory that peers can make this process allocate by sending markers.
        if self.cuts.len() >= self.options.snapshots_max
            && let Some(&oldest) = self.cuts.keys().next()
        {
            self.decline(oldest);
        }
        let live = self.inputs.iter().enumerate().filter(|(_, i)| !i.ended);
        let deadline = match self.options.protocol {
            Protocol::AlignedWithTimeout { timeout } => Some(self.now.saturating_add(timeout)),
            _ => None,
        };
        let mut cut = Cut {
            pending_inputs: live.clone().map(|(from, _)| from).collect(),
            deadline,
            ..Cut::default()
        };
        if self.options.protocol == Protocol::LaiYang {
            // All messages delivered so far were sent before the cut, because a message with this
            // snapshot's colour would already have started the snapshot.
            let count = |received| Count {
                received,
                sent: None,
            };
            cut.counts = live.map(|(from, i)| (from, count(i.received))).collect();
        }
        self.cuts.insert(id, cut);
    }

    /// Saves the application's state and enqueues a marker on every output. The marker goes to the
    /// front of the queue if the snapshot is unaligned, and to the back otherwise.
    pub(crate) fn take_state(&mut self, id: SnapshotId) {
        let cut = self.cuts.entry(id).or_default();
        cut.is_state_taken = true;
        let is_unaligned = cut.is_unaligned;
        self.colour = self.colour.max(id);
        self.pending_actions.push_back(Output::TakeState(id));
        // Marker-sending rule: the marker precedes every message sent after the state is taken.
        for to in 0..self.outputs.len() {
            let output = &mut self.outputs[to];
            // The receiver treats the end of the channel as its marker.
            if output.finished {
                continue;
            }
            let marker = match self.options.protocol {
                Protocol::LaiYang => Marker::Count(output.sent),
                _ if is_unaligned => Marker::Overtaking,
                _ => Marker::InTurn,
            };
            let envelope = Envelope::Marker { id, marker };
            if is_unaligned {
                self.record_output_queue(id, to);
                let queue = &mut self.outputs[to].queue;
                // Overtake messages, but not the markers of earlier snapshots.
                queue.insert(leading_marker_count(queue), envelope);
            } else {
                output.queue.push_back(envelope);
            }
        }
    }

    /// Records a message as channel state if it was sent before the sender's cut and is delivered
    /// after this process's cut.
    pub(crate) fn record_delivery(&mut self, from: Channel, message: &M) {
        let rules = self.options.rules();
        for (&id, cut) in &self.cuts {
            // Unaligned snapshots record messages on arrival instead.
            if !cut.is_unaligned && rules.records_delivery(cut, from, self.inputs[from].edge) {
                self.pending_actions.push_back(Output::Record {
                    id,
                    place: ChannelEnd::In(from),
                    message: message.clone(),
                });
            }
        }
    }

    /// Marks an input as fully recorded, and completes the snapshot if no other input is pending.
    pub(crate) fn finish_input(&mut self, from: Channel, id: SnapshotId) {
        if let Some(cut) = self.cuts.get_mut(&id) {
            cut.pending_inputs.remove(&from);
            self.complete_if_done(id);
        }
    }

    pub(crate) fn complete_if_done(&mut self, id: SnapshotId) {
        let Some(cut) = self.cuts.get(&id) else {
            return;
        };
        // The snapshot stays open while its barrier is in an output queue. If the alignment times
        // out, the messages ahead of the barrier must still be recorded.
        let queued = cut.deadline.is_some() && !cut.is_unaligned && self.has_barrier_queued(id);
        if cut.is_state_taken && cut.pending_inputs.is_empty() && !queued {
            self.close_cut(id);
            self.pending_actions.push_back(Output::Complete(id));
        }
    }

    fn has_barrier_queued(&self, id: SnapshotId) -> bool {
        let mut queues = self.outputs.iter().map(|output| &output.queue);
        queues.any(|queue| queue.iter().any(|envelope| is_marker_of(envelope, id)))
    }

    /// Drops the snapshot and reports it as declined.
    pub(crate) fn decline(&mut self, id: SnapshotId) {
        self.close_cut(id);
        self.pending_actions.push_back(Output::Declined(id));
    }

    pub(crate) fn abort(&mut self, id: SnapshotId) {
        self.close_cut(id);
        self.resume(id);
    }

    pub(crate) fn resume(&mut self, id: SnapshotId) {
        if self.stopped == Some(id) {
            self.stopped = None;
        }
    }

    fn close_cut(&mut self, id: SnapshotId) {
        self.cuts.remove(&id);
        self.finished.add(id);
        self.unblock(id);
    }

    pub(crate) fn unblock(&mut self, id: SnapshotId) {
        for input in &mut self.inputs {
            if input.blocked_by == Some(id) {
                input.blocked_by = None;
            }
        }
    }
}

/// Returns whether `envelope` is the marker for `snapshot`.
pub(crate) fn is_marker_of<M>(envelope: &Envelope<M>, snapshot: SnapshotId) -> bool {
    matches!(envelope, Envelope::Marker { id, .. } if *id == snapshot)
}

/// Returns the number of overtaking markers at the front of `queue`.
pub(crate) fn leading_marker_count<M>(queue: &VecDeque<Envelope<M>>) -> usize {
    let overtaking = |envelope: &&Envelope<M>| {
        matches!(
            envelope,
            Envelope::Marker {
                marker: Marker::Overtaking,
                ..
            }
        )
    };
    queue.iter().take_while(overtaking).count()
}

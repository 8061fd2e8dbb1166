//! Deliberate protocol bugs, for checking that the simulator detects them.

use alloc::collections::VecDeque;

use crate::cut::{Count, Cut};
use crate::manifest::{File, ManifestError, Part};
use crate::rules::{Rules, Standard};
use crate::{Action, Channel, Edge, Envelope, Manifest, Marker, Protocol, SnapshotId};

/// A bug to inject: a known incorrect variant of a protocol, or a likely mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mutation {
    /// The state is saved at the first barrier, and no input is blocked.
    DoNotWait,
    /// An input is unblocked right after its barrier, before the other barriers arrive.
    UnblockEarly,
    /// Back edges are not recorded.
    ForgetBackEdges,
    /// Alignment also waits for barriers on back edges.
    WaitForBackEdges,
    /// Channels are not recorded.
    ForgetChannels,
    /// Messages received before the cut are recorded as well.
    RecordBeforeCut,
    /// Recording continues after the marker.
    RecordAfterMarker,
    /// A message sent after the cut overtakes the marker.
    MarkerLate,
    /// The queues at the inputs are not recorded when a marker overtakes them.
    ForgetInputQueues,
    /// The queues at the outputs are not recorded when a marker overtakes them.
    ForgetOutputQueues,
    /// Messages that arrive after an overtaking marker on another channel are not recorded.
    ForgetArrivals,
    /// When alignment times out, the queues of inputs that still await their barrier are not
    /// recorded.
    ForgetQueuesAtTimeout,
    /// Processes keep running during a stop-the-world snapshot.
    DoNotStop,
    /// A message from after the sender's cut is delivered before the receiver's cut.
    IgnoreColour,
    /// A Lai-Yang snapshot completes once all markers have arrived, even if messages are still
    /// missing.
    IgnoreCount,
    /// The coordinator completes a snapshot when half of the processes have acknowledged.
    CompleteAtHalf,
    /// Sinks commit before the manifest is durable.
    CommitEarly,
    /// Files that a retained snapshot shares with an expired one are deleted.
    DeleteShared,
    /// The newest manifest is loaded without checking its checksum.
    LoadTorn,
    /// After a restore, sinks do not commit the output that the snapshot had prepared.
    ForgetCommit,
}

impl Mutation {
    /// The mutations of a process. Each can cause an inconsistent or unfinished snapshot.
    pub const OF_PROCESSES: [Self; 15] = [
        Self::DoNotWait,
        Self::UnblockEarly,
        Self::ForgetBackEdges,
        Self::WaitForBackEdges,
        Self::ForgetChannels,
        Self::RecordBeforeCut,
        Self::RecordAfterMarker,
        Self::MarkerLate,
        Self::ForgetInputQueues,
        Self::ForgetOutputQueues,
        Self::ForgetArrivals,
        Self::ForgetQueuesAtTimeout,
        Self::DoNotStop,
        Self::IgnoreColour,
        Self::IgnoreCount,
    ];

    /// The mutations of the coordinator and of recovery.
    pub const OF_COORDINATOR: [Self; 5] = [
        Self::CompleteAtHalf,
        Self::CommitEarly,
        Self::DeleteShared,
        Self::LoadTorn,
        Self::ForgetCommit,
    ];
}

/// Each bug replaces the rules that it breaks, and follows all others.
impl Rules for Option<Mutation> {
    fn enqueue<M>(&self, output: &mut VecDeque<Envelope<M>>, message: Envelope<M>) {
        match self {
            Some(Mutation::MarkerLate) if ends_with_marker(output) => {
                output.insert(output.len() - 1, message);
            }
            _ => Standard.enqueue(output, message),
        }
    }

    fn records_delivery(&self, cut: &Cut, from: Channel, edge: Edge) -> bool {
        match self {
            Some(Mutation::ForgetChannels | Mutation::DoNotWait) => false,
            Some(Mutation::ForgetBackEdges) if edge == Edge::Back => false,
            Some(Mutation::RecordBeforeCut) if !cut.is_state_taken => true,
            Some(Mutation::RecordAfterMarker) => cut.is_state_taken,
            _ => Standard.records_delivery(cut, from, edge),
        }
    }

    fn blocks_input(&self, cut: &Cut) -> bool {
        match self {
            Some(Mutation::DoNotWait | Mutation::UnblockEarly) => false,
            _ => Standard.blocks_input(cut),
        }
    }

    fn awaits_barrier(&self, edge: Edge) -> bool {
        match self {
            Some(Mutation::DoNotWait) => false,
            Some(Mutation::WaitForBackEdges) => true,
            _ => Standard.awaits_barrier(edge),
        }
    }

    fn overtaken_at_output<M>(&self, queue: &VecDeque<Envelope<M>>, id: SnapshotId) -> usize {
        match self {
            Some(Mutation::ForgetOutputQueues) => 0,
            _ => Standard.overtaken_at_output(queue, id),
        }
    }

    fn overtaken_at_input<M>(
        &self,
        queue: &VecDeque<Envelope<M>>,
        id: SnapshotId,
        protocol: Protocol,
    ) -> usize {
        match self {
            Some(Mutation::ForgetInputQueues) => 0,
            Some(Mutation::ForgetQueuesAtTimeout)
                if matches!(protocol, Protocol::AlignedWithTimeout { .. }) =>
            {
                0
            }
            _ => Standard.overtaken_at_input(queue, id, protocol),
        }
    }

    fn records_arrival(&self, cut: &Cut, from: Channel) -> bool {
        match self {
            Some(Mutation::ForgetArrivals) => false,
            _ => Standard.records_arrival(cut, from),
        }
    }

    fn may_run(&self, stopped_for: Option<SnapshotId>) -> bool {
        match self {
            Some(Mutation::DoNotStop) => true,
            _ => Standard.may_run(stopped_for),
        }
    }

    fn forces_snapshot(&self, colour: SnapshotId, own_colour: SnapshotId) -> bool {
        match self {
            Some(Mutation::IgnoreColour) => false,
            _ => Standard.forces_snapshot(colour, own_colour),
        }
    }

    fn records_colour(&self, colour: SnapshotId, id: SnapshotId) -> bool {
        match self {
            Some(Mutation::ForgetChannels) => false,
            _ => Standard.records_colour(colour, id),
        }
    }

    fn is_count_possible(&self, sent: u64, received: u64) -> bool {
        match self {
            Some(Mutation::IgnoreColour) => true,
            _ => Standard.is_count_possible(sent, received),
        }
    }

    fn is_drained(&self, count: Count) -> bool {
        match self {
            Some(Mutation::IgnoreCount) => count.sent.is_some(),
            _ => Standard.is_drained(count),
        }
    }

    fn has_all_parts(&self, parts: usize, tasks: usize) -> bool {
        match self {
            Some(Mutation::CompleteAtHalf) => parts >= tasks.div_ceil(2),
            _ => Standard.has_all_parts(parts, tasks),
        }
    }

    fn begin_commit(&self, actions: &mut VecDeque<Action>, write_manifest: Action) {
        match self {
            Some(Mutation::CommitEarly) => {
                if let Action::Write { id, .. } = write_manifest {
                    actions.push_back(Action::Completed(id));
                }
                actions.push_back(write_manifest);
            }
            _ => Standard.begin_commit(actions, write_manifest),
        }
    }

    fn may_delete(&self, is_retained: bool) -> bool {
        match self {
            Some(Mutation::DeleteShared) => true,
            _ => Standard.may_delete(is_retained),
        }
    }

    fn read_manifest(&self, bytes: &[u8]) -> Result<Manifest, ManifestError> {
        match self {
            Some(Mutation::LoadTorn) => {
                let body = &bytes[..bytes.len().saturating_sub(8)];
                Manifest::parse(body).map(|(manifest, _)| manifest)
            }
            _ => Standard.read_manifest(bytes),
        }
    }

    fn is_intact(&self, file: &File, bytes: &[u8]) -> bool {
        match self {
            Some(Mutation::LoadTorn) => true,
            _ => Standard.is_intact(file, bytes),
        }
    }

    fn must_commit(&self, part: &Part) -> bool {
        match self {
            Some(Mutation::ForgetCommit) => false,
            _ => Standard.must_commit(part),
        }
    }
}

fn ends_with_marker<M>(queue: &VecDeque<Envelope<M>>) -> bool {
    matches!(queue.back(), Some(Envelope::Marker { marker, .. }) if *marker == Marker::InTurn)
}

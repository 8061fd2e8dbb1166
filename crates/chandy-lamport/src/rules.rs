//! The rules on which the consistency of snapshots depends, each under its name.
//!
//! A parameter with a leading underscore is one that the rule must not depend on. It is there so
//! that the tests can replace the rule by a variant that does.

use alloc::collections::VecDeque;

use crate::cut::{Count, Cut, is_marker_of};
use crate::manifest::{File, ManifestError, Part};
use crate::{Action, Channel, Edge, Envelope, Manifest, Protocol, SnapshotId};

/// The rules as they are stated here.
pub(crate) struct Standard;

impl Rules for Standard {}

pub(crate) trait Rules {
    // Markers in order (Chandy and Lamport 1985).

    /// The marker-sending rule: a message that is sent after the cut stays behind the marker.
    fn enqueue<M>(&self, output: &mut VecDeque<Envelope<M>>, message: Envelope<M>) {
        output.push_back(message);
    }

    /// The marker-receiving rule: a channel's state is the messages that it delivers after the
    /// process has taken its state, and before the channel's marker. That includes back edges.
    fn records_delivery(&self, cut: &Cut, from: Channel, _edge: Edge) -> bool {
        cut.is_state_taken && cut.pending_inputs.contains(&from)
    }

    // Aligned barriers (Carbone et al. 2015).

    /// An input that has delivered its barrier is blocked until the state is taken. That includes a
    /// back edge, whose sender may have received the barrier from another process.
    fn blocks_input(&self, cut: &Cut) -> bool {
        !cut.is_state_taken
    }

    /// The state is taken once all forward edges have delivered their barriers. Waiting for a back
    /// edge would deadlock, because its barrier may come only after this process has sent its own
    /// (algorithm 2).
    fn awaits_barrier(&self, edge: Edge) -> bool {
        edge == Edge::Forward
    }

    // Overtaking markers (Flink's unaligned checkpoints).

    /// A marker records all that it overtakes in an output's queue. Returns how many that are.
    fn overtaken_at_output<M>(&self, queue: &VecDeque<Envelope<M>>, id: SnapshotId) -> usize {
        ahead_of_marker(queue, id)
    }

    /// A marker records all that it overtakes in an input's queue, also when it starts to overtake
    /// only at a timeout. Returns how many that are.
    fn overtaken_at_input<M>(
        &self,
        queue: &VecDeque<Envelope<M>>,
        id: SnapshotId,
        _protocol: Protocol,
    ) -> usize {
        ahead_of_marker(queue, id)
    }

    /// An unaligned snapshot records what arrives at an input until that input's marker does.
    fn records_arrival(&self, cut: &Cut, from: Channel) -> bool {
        cut.is_unaligned && cut.pending_inputs.contains(&from)
    }

    /// During a stop-the-world snapshot, the application neither sends nor receives.
    fn may_run(&self, stopped_for: Option<SnapshotId>) -> bool {
        stopped_for.is_none()
    }

    // Colours and counters (Lai and Yang 1987; Mattern 1993, section 4).

    /// A message with a new colour makes its receiver take that snapshot first. Otherwise the cut
    /// would show the message as received but not as sent.
    fn forces_snapshot(&self, colour: SnapshotId, own_colour: SnapshotId) -> bool {
        colour > own_colour
    }

    /// A message that is delivered after the cut was in flight if it has an older colour.
    fn records_colour(&self, colour: SnapshotId, id: SnapshotId) -> bool {
        colour < id
    }

    /// No more messages from before the cut can have been received than were sent.
    fn is_count_possible(&self, sent: u64, received: u64) -> bool {
        received <= sent
    }

    /// A channel is recorded once all messages that its marker has announced have arrived.
    fn is_drained(&self, count: Count) -> bool {
        count.sent == Some(count.received)
    }

    // The coordinator and recovery.

    /// A snapshot needs the parts of all tasks.
    fn has_all_parts(&self, parts: usize, tasks: usize) -> bool {
        parts >= tasks
    }

    /// Once all parts are durable, the manifest is written, and nothing else happens. Sinks may
    /// commit only when recovery is sure to find the snapshot.
    fn begin_commit(&self, actions: &mut VecDeque<Action>, write_manifest: Action) {
        actions.push_back(write_manifest);
    }

    /// A file of an expired snapshot stays while a retained snapshot shares it.
    fn may_delete(&self, is_retained: bool) -> bool {
        !is_retained
    }

    /// A manifest is used only if its checksum matches.
    fn read_manifest(&self, bytes: &[u8]) -> Result<Manifest, ManifestError> {
        Manifest::from_bytes(bytes)
    }

    /// A file is used only if it has the length and the checksum that its manifest states.
    fn is_intact(&self, file: &File, bytes: &[u8]) -> bool {
        file.matches(bytes)
    }

    /// After a restore, a sink commits what it had prepared. The failure may have come between the
    /// manifest and the commit.
    fn must_commit(&self, part: &Part) -> bool {
        !part.transactions.is_empty()
    }
}

/// Returns the length of the queue up to the snapshot's marker, or to its end if it has none.
fn ahead_of_marker<M>(queue: &VecDeque<Envelope<M>>, id: SnapshotId) -> usize {
    let marker = queue.iter().position(|envelope| is_marker_of(envelope, id));
    marker.unwrap_or(queue.len())
}

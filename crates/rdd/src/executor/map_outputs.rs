//! The outputs of map tasks, which outlive their job.
//!
//! An operator may produce its rows in a different order on each run, and `repartition` then sends
//! them to different partitions (SPARK-23243). Outputs can therefore be combined only if they
//! derive from the same *version* of each shuffle. The version of a shuffle is a hash of the
//! digests of its map outputs.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use twox_hash::XxHash3_64;

use crate::data::ShuffleId;
use crate::plan::context::ContextId;
use crate::scheduler::WorkerId;

/// The output of a map task. `B` is the executor-specific handle to its blocks.
#[derive(Debug)]
pub(super) struct MapOutput<B> {
    /// The version of the shuffles that the task read.
    pub(super) input_version: u64,
    pub(super) digest: u64,
    pub(super) worker: WorkerId,
    /// `None` if the blocks are lost. The digest is retained to check the recomputed output.
    pub(super) blocks: Option<Arc<B>>,
}

impl<B> Clone for MapOutput<B> {
    fn clone(&self) -> Self {
        Self {
            blocks: self.blocks.clone(),
            ..*self
        }
    }
}

/// A predicate that decides, from their worker or location, whether blocks are lost.
pub(super) type IsLost<'a, B> = &'a dyn Fn(WorkerId, &B) -> bool;

impl<B> MapOutput<B> {
    /// Returns whether the blocks were dropped.
    pub(super) fn drop_blocks_if(&mut self, is_lost: IsLost<'_, B>) -> bool {
        let lost = self.blocks.take_if(|blocks| is_lost(self.worker, blocks));
        lost.is_some()
    }
}

/// The outputs of a shuffle, by map task.
pub(super) type MapOutputs<B> = Vec<Option<MapOutput<B>>>;

/// Tracks the map outputs of each shuffle, like Spark's `MapOutputTracker`.
#[derive(Debug)]
pub(crate) struct MapOutputTracker<B>(Mutex<HashMap<(ContextId, ShuffleId), MapOutputs<B>>>);

impl<B> Default for MapOutputTracker<B> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<B> MapOutputTracker<B> {
    /// Returns the map outputs of `shuffle` that were computed from `input_version`.
    pub(super) fn outputs(
        &self,
        shuffle: (ContextId, ShuffleId),
        maps: usize,
        input_version: u64,
    ) -> MapOutputs<B> {
        let mut outputs = self.0.lock().get(&shuffle).cloned().unwrap_or_default();
        outputs.resize(maps, None);
        for output in &mut outputs {
            output.take_if(|output| output.input_version != input_version);
        }
        outputs
    }

    /// Replaces `previous` with `output`, and returns the output to use. If a concurrent job has
    /// already replaced `previous`, that job's output wins, so that both jobs read the same
    /// version.
    pub(super) fn register(
        &self,
        shuffle: (ContextId, ShuffleId),
        map: usize,
        previous: Option<&MapOutput<B>>,
        output: MapOutput<B>,
    ) -> MapOutput<B> {
        let mut shuffles = self.0.lock();
        let outputs = shuffles.entry(shuffle).or_default();
        outputs.resize(outputs.len().max(map + 1), None);
        let address = |output: &MapOutput<B>| output.blocks.as_ref().map(Arc::as_ptr);
        outputs[map].take_if(|other| {
            other.blocks.is_none()
                || other.input_version != output.input_version
                || address(other) == previous.and_then(address)
        });
        outputs[map].get_or_insert(output).clone()
    }

    pub(super) fn remove_lost(&self, is_lost: IsLost<'_, B>) {
        for output in self.0.lock().values_mut().flatten().flatten() {
            output.drop_blocks_if(is_lost);
        }
    }

    /// Removes a shuffle from `context`, or from all contexts if `context` is `None`.
    #[cfg(feature = "threads")]
    pub(crate) fn remove(&self, context: Option<ContextId>, shuffle: ShuffleId) {
        let mut shuffles = self.0.lock();
        match context {
            Some(context) => drop(shuffles.remove(&(context, shuffle))),
            None => shuffles.retain(|(_, id), _| *id != shuffle),
        }
    }
}

/// Hashes a sequence of digests or versions.
pub(crate) fn combine_digests(digests: impl IntoIterator<Item = u64>) -> u64 {
    let add = |all, digest: u64| XxHash3_64::oneshot_with_seed(all, &digest.to_le_bytes());
    digests.into_iter().fold(0, add)
}

//! The positions in a topic's partitions, as stored in snapshots.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use super::identity::{History, Resumed};
use crate::TaskError;
use crate::body::message::{from_bytes, to_bytes};

/// How far a partition has been read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// `None` until the beginning of the partition has been looked up.
    pub(super) position: Option<Position>,
    pub(super) history: Option<History>,
    /// Whether the position was written by a release that did not count transaction markers.
    pub(super) omits_markers: bool,
}

/// The position in a partition.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Position {
    /// The offset of the next message to read.
    pub(super) next: i64,
    /// The offset at which to stop.
    pub(super) end: Option<i64>,
}

impl Progress {
    pub(super) fn has_ended(&self) -> bool {
        self.position.is_some_and(|position| position.has_ended())
    }

    /// Returns what to compare with a partition that begins at `first`, if a message is left of
    /// those that were read.
    pub(super) fn resumed(&self, partition: i32, first: i64) -> Option<Resumed> {
        let next = self.position?.next;
        Some(Resumed {
            partition,
            history: self.history.filter(|_| first < next)?,
            first,
            next,
        })
    }
}

impl Position {
    pub(super) fn has_ended(&self) -> bool {
        self.end.is_some_and(|end| self.next >= end)
    }

    /// Moves forward to `offset`, but not beyond the end.
    pub(super) fn advance_to(&mut self, offset: i64) {
        self.next = self.next.max(offset.min(self.end.unwrap_or(i64::MAX)));
    }
}

pub(super) fn encode(
    topic: &str,
    partitions: impl IntoIterator<Item = (i32, Progress)>,
) -> Vec<u8> {
    let (mut positions, mut histories) = (BTreeMap::new(), BTreeMap::new());
    let mut omits_markers = false;
    for (partition, progress) in partitions {
        positions.extend(progress.position.map(|position| (partition, position)));
        histories.extend(progress.history.map(|history| (partition, history)));
        omits_markers |= progress.omits_markers;
    }
    let mut cursor = to_bytes(&positions);
    if !omits_markers {
        cursor.push(HAS_IDENTITY);
        cursor.extend(to_bytes(&(topic, histories)));
    }
    cursor
}

/// Fails if the cursor belongs to another topic.
pub(super) fn decode(topic: &str, cursor: &[u8]) -> Result<BTreeMap<i32, Progress>, TaskError> {
    let (positions, rest): (BTreeMap<i32, Position>, _) =
        postcard::take_from_bytes(cursor).map_err(|_| TaskError::Snapshot)?;
    let (stored, histories): (String, BTreeMap<i32, History>) = match rest {
        [] | [COUNTS_MARKERS] => (topic.into(), BTreeMap::new()),
        [HAS_IDENTITY, identity @ ..] => from_bytes(identity)?,
        _ => return Err(TaskError::Snapshot),
    };
    if stored != topic && !positions.is_empty() {
        let cause = io::Error::other(format!(
            "the snapshot has offsets of topic {stored}: read that, or start the job anew"
        ));
        return Err(TaskError::io(format!("reading topic {topic}"))(cause));
    }
    let partitions = positions.into_iter().map(|(partition, position)| {
        let progress = Progress {
            position: Some(position),
            history: histories.get(&partition).copied(),
            omits_markers: rest.is_empty(),
        };
        (partition, progress)
    });
    Ok(partitions.collect())
}

pub(super) const CURSOR_FORMAT: &str = "Kafka offsets";

/// A cursor version byte, which indicates that the offsets also count transaction markers. Cursors
/// from earlier releases lack this byte.
const COUNTS_MARKERS: u8 = 1;
/// A cursor version byte that has the same meaning as [`COUNTS_MARKERS`], but is followed by the
/// topic's name and each partition's [`History`].
const HAS_IDENTITY: u8 = 2;

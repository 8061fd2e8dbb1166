//! Replays the shared log.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft_log::wal::Recovery;
use raft_log::{Entry, Index, Payload};

use super::records::{Commit, GroupLog, MAGIC_1, MAGIC_2, Record};
use super::{COMMIT_BYTES_MIN, Contents};
use crate::NodeError;
use crate::disk::{Disk, Prefixed};

/// Reads the log without changing it.
pub(crate) fn read(disk: &dyn Disk) -> Result<Contents, NodeError> {
    replay(Recovery::read(&Prefixed::for_log(disk))?)
}

pub(super) fn replay(Recovery { boot, segments, .. }: Recovery) -> Result<Contents, NodeError> {
    let ends = [
        boot.entries.last().map(|entry| entry.at.index),
        boot.beyond.keys().next_back().copied(),
    ];
    let end = ends
        .into_iter()
        .flatten()
        .fold(boot.hard_state.floor.index, Index::max);
    let intact = boot
        .entries
        .into_iter()
        .chain(boot.beyond.into_values().filter_map(|(_, entry)| entry));
    let copies: BTreeMap<Index, Arc<[u8]>> = intact
        .map(|entry| match entry.payload {
            Payload::Command(bytes) => Ok((entry.at.index, bytes)),
            _ => Err(NodeError::Format),
        })
        .collect::<Result<_, _>>()?;
    let copies_of = |number: u64| [1, 2].map(|copy| copies.get(&(2 * number).saturating_add(copy)));
    let decode = |number| -> Result<(Commit, &[u8]), NodeError> {
        let bytes = copies_of(number)
            .into_iter()
            .flatten()
            .next()
            .ok_or(NodeError::LogDamaged)?;
        let mut magics = [MAGIC_1, MAGIC_2].into_iter();
        let bytes = magics.find_map(|magic| bytes.strip_prefix(magic));
        let bytes = bytes.ok_or(NodeError::Format)?;
        postcard::take_from_bytes(bytes).map_err(|_| NodeError::Format)
    };

    let mut contents = Contents::default();
    let Some(last) = end.div_ceil(2).checked_sub(1) else {
        return Ok(contents);
    };
    for number in decode(last)?.0.first_needed..=last {
        let (commit, mut entries) = decode(number)?;
        (contents.progress, contents.next.0) = (commit.progress, number);
        for record in commit.records {
            contents.apply(record, &mut entries)?;
        }
        let bytes = copies_of(number)
            .into_iter()
            .flatten()
            .map(|copy| copy.len() as u64);
        contents.next.1 += COMMIT_BYTES_MIN.max(bytes.sum());
        contents.is_damaged |= copies_of(number).contains(&None);
    }
    // Count the full size of the segments. Each startup begins a new segment, and the unused space
    // in the previous segment must count as garbage.
    contents.next = (
        last + 1,
        contents
            .next
            .1
            .max(segments.iter().map(|segment| segment.bytes).sum()),
    );
    for log in contents
        .groups
        .values_mut()
        .filter(|log| log.last() != log.end)
    {
        log.boot.hard_state.floor = log.boot.hard_state.floor.max(log.end);
    }
    Ok(contents)
}

impl Contents {
    /// Replays one record. A record for an unknown group is skipped, because the group's image
    /// comes later and supersedes it.
    fn apply(&mut self, record: Record, rest: &mut &[u8]) -> Result<(), NodeError> {
        match record {
            Record::Node(node) => {
                self.node = *node;
                self.images.insert(None, self.next);
            }
            Record::ClusterId(id) => self.node.cluster_id = Some(id),
            Record::Image(group, image) => {
                self.groups.insert(group, GroupLog::from_image(*image));
                self.images.insert(Some(group), self.next);
            }
            Record::Meta(group, meta) => {
                self.groups.entry(group).and_modify(|log| log.meta = meta);
            }
            Record::HardState(group, hard_state) => {
                self.groups
                    .entry(group)
                    .and_modify(|log| log.boot.hard_state = hard_state);
            }
            Record::Append { group, first, last } => {
                let mut entries = Vec::<Entry>::new();
                if !rest.is_empty() {
                    (entries, *rest) =
                        postcard::take_from_bytes(rest).map_err(|_| NodeError::Format)?;
                }
                self.groups
                    .entry(group)
                    .and_modify(|log| log.append(first, last, entries));
            }
        }
        Ok(())
    }
}

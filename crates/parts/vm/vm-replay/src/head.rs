//! A cursor that reads a log block by block.

use twox_hash::XxHash3_64;

use crate::event::{Event, PreviousEvent};
use crate::header;
use crate::pos::Pos;

/// Why there is no next event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Ending {
    /// The recording is complete.
    #[error("the log is complete")]
    Complete,
    /// The log is truncated, or still being written.
    #[error("the log is truncated")]
    Cut,
    /// The following data has a wrong checksum, or the data before it is missing.
    #[error("the log is damaged after {0} bytes")]
    Damaged(usize),
    /// The checksum is correct, but the data is invalid.
    #[error("the log has an invalid event after {0} bytes")]
    Invalid(usize),
    /// The requested part of the log has been discarded.
    #[error("the log is kept from event {0} on")]
    Forgotten(u64),
}

/// Length of a block's header: checksum, length and number of events.
const BLOCK_HEADER: usize = 24;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Head {
    /// Number of earlier events.
    pub(crate) index: u64,
    /// Offset of the next event or block.
    at: usize,
    /// The number of events left in the current block. `end` is the offset at which the block ends.
    left: u64,
    end: usize,
    last: PreviousEvent,
    /// The position of the previous event.
    pos: Pos,
    /// Whether an [`Event::End`] was read.
    ended: bool,
}

struct Block<'l> {
    checksum: u64,
    events: u64,
    /// The data covered by the checksum, which includes length and number of events.
    covered: &'l [u8],
}

impl<'l> Block<'l> {
    fn read(log: &'l [u8], at: usize) -> Result<Self, Ending> {
        let rest = log.get(at..).ok_or(Ending::Cut)?;
        let (checksum, covered) = rest.split_first_chunk().ok_or(Ending::Cut)?;
        let (length, after) = covered.split_first_chunk().ok_or(Ending::Cut)?;
        let (events, after) = after.split_first_chunk().ok_or(Ending::Cut)?;
        let length = usize::try_from(u64::from_le_bytes(*length)).ok();
        let length = length.filter(|&length| length <= after.len());
        let length = length.ok_or(Ending::Cut)?;
        Ok(Self {
            checksum: u64::from_le_bytes(*checksum),
            events: u64::from_le_bytes(*events),
            covered: &covered[..BLOCK_HEADER - 8 + length],
        })
    }

    fn end_offset(&self, at: usize) -> usize {
        at + 8 + self.covered.len()
    }
}

/// Appends a block that contains `events` encoded events. `index` is the number of earlier events
/// in the log.
pub(crate) fn put_block(log: &mut Vec<u8>, index: u64, events: u64, bytes: &[u8]) {
    let start = log.len();
    log.extend([0; 8]);
    log.extend((bytes.len() as u64).to_le_bytes());
    log.extend(events.to_le_bytes());
    log.extend(bytes);
    let checksum = checksum(index, &log[start + 8..]);
    log[start..start + 8].copy_from_slice(&checksum.to_le_bytes());
}

/// Computes a block's checksum, seeded with its event index so that a missing block invalidates the
/// next one.
fn checksum(index: u64, covered: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(index, covered)
}

impl Head {
    /// The position before the first event of a complete log.
    pub(crate) fn start() -> Self {
        Self::at_join_index(0)
    }

    /// The position before the first event of a log whose first `index` events are missing.
    pub(crate) fn at_join_index(index: u64) -> Self {
        Self {
            index,
            at: header::LENGTH,
            left: 0,
            end: header::LENGTH,
            last: PreviousEvent::default(),
            pos: Pos::default(),
            ended: false,
        }
    }

    /// The offset in the log's bytes.
    pub(crate) fn offset(&self) -> usize {
        self.at
    }

    /// Adjusts the offset after `bytes` earlier bytes were removed.
    pub(crate) fn move_back(&mut self, bytes: usize) {
        self.at -= bytes;
        self.end -= bytes;
    }

    /// Returns the position after `events` events. Earlier blocks are skipped without decoding.
    pub(crate) fn after_events(
        start: Self,
        log: &[u8],
        ns_per_tick: u64,
        events: u64,
    ) -> Result<Self, Ending> {
        let mut head = start;
        if events < head.index {
            return Err(Ending::Forgotten(head.index));
        }
        // Reads the rest of a partly read block.
        while head.left > 0 && head.index < events {
            head.next(log, ns_per_tick)?;
        }
        while head.index < events {
            let block = Block::read(log, head.at)?;
            let next = head.index.checked_add(block.events);
            let after = block.end_offset(head.at);
            match next {
                // Skip a block only if another one follows. The last block must be decoded to find
                // out whether the log is complete.
                Some(next) if next < events && Block::read(log, after).is_ok() => {
                    head.index = next;
                    head.at = after;
                }
                _ => {
                    while head.index < events {
                        head.next(log, ns_per_tick)?;
                    }
                }
            }
        }
        Ok(head)
    }

    /// The position of the previous event.
    pub(crate) fn pos(&self) -> Pos {
        self.pos
    }

    /// Verifies the next block's checksum now, so that copies of this cursor need not repeat that
    /// work.
    pub(crate) fn prepare(&mut self, log: &[u8]) {
        let mut next = *self;
        if self.left == 0 && !self.ended && next.enter_block(log).is_ok() {
            *self = next;
        }
    }

    /// Returns the next event. At the end of the log the position does not change, since a log that
    /// is still being written may continue.
    pub(crate) fn next<'l>(
        &mut self,
        log: &'l [u8],
        ns_per_tick: u64,
    ) -> Result<(Pos, Event<'l>), Ending> {
        if self.ended {
            return Err(Ending::Complete);
        }
        let mut next = *self;
        if next.left == 0 {
            next.enter_block(log)?;
        }
        let invalid = Ending::Invalid(next.at);
        let mut bytes = log.get(next.at..next.end).ok_or(invalid)?;
        let event = next.last.take(&mut bytes, ns_per_tick).ok_or(invalid)?;
        next.at = next.end - bytes.len();
        next.left -= 1;
        next.index = next.index.wrapping_add(1);
        next.ended = event.1 == Event::End;
        // The number of events and the length of a block must match.
        if (next.left == 0) != bytes.is_empty() || event.0 < self.pos {
            return Err(invalid);
        }
        next.pos = event.0;
        *self = next;
        Ok(event)
    }

    fn enter_block(&mut self, log: &[u8]) -> Result<(), Ending> {
        let block = Block::read(log, self.at)?;
        if checksum(self.index, block.covered) != block.checksum {
            return Err(Ending::Damaged(self.at));
        }
        if block.events == 0 {
            return Err(Ending::Invalid(self.at));
        }
        self.end = block.end_offset(self.at);
        self.at += BLOCK_HEADER;
        self.left = block.events;
        self.last = PreviousEvent::default();
        Ok(())
    }
}

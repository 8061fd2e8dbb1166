//! The record of a split queue's chains in flight.
//!
//! The driver waits for as many chains as there are positions from `used.idx` up to `avail.idx`.
//! It has already read the used elements in their slots, so the device may write them. The
//! *pending head* of such a position is the one in the available ring, unless its used element
//! holds a [`Mark`].
//!
//! After every store, the pending heads are the chains that the driver waits for. A chain that
//! overtakes an older one therefore swaps positions with it. Chains that are completed in order
//! need no mark. All stores have `Release` ordering, so that they happen in the order written.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::RecoverableRing;
use crate::ring::Area;
use crate::split::{
    AVAIL_IDX, USED_FLAGS, USED_IDX, avail_event, avail_slot, used_id, used_length,
};
use crate::{Fault, Ring};

/// The bits of a head, and those of a used index that the commit field holds.
const LOW_BITS: u16 = 0x7fff;
/// Set in the commit field while a batch is being published. It stays set while the used index is
/// 0 after a wraparound, which tells that ring from a new one.
const COMMITTING: u16 = 0x8000;

/// The `id` of a used element that has not been published. A real `id` is below 2^15.
#[derive(Clone, Copy)]
struct Mark {
    /// The position's pending head.
    head: u16,
    /// The pending head before that, with which recovery completes an interrupted swap.
    displaced: u16,
}

impl Mark {
    const TAG: u32 = 0x8000_0000;
    const TAG_MASK: u32 = 0x8000_8000;

    fn decode(id: u32) -> Option<Self> {
        let [a, b, c, d] = id.to_le_bytes();
        (id & Self::TAG_MASK == Self::TAG).then_some(Self {
            head: u16::from_le_bytes([a, b]),
            displaced: u16::from_le_bytes([c, d]) & LOW_BITS,
        })
    }

    fn encode(self) -> u32 {
        Self::TAG | u32::from(self.displaced & LOW_BITS) << 16 | u32::from(self.head & LOW_BITS)
    }
}

impl<R: Ring> RecoverableRing<R> {
    /// Finishes what a crash has interrupted. Returns the position at which to resume, or `None` if
    /// the ring has never returned a chain.
    pub(super) fn recover_split(&self) -> Result<Option<u16>, Fault> {
        let available = self.ring.load_u16(Area::Driver, AVAIL_IDX, Acquire)?;
        self.finish_commit(available)?;
        let used = self.used_index()?;
        let size = self.config.size;
        let is_new = self.is_new_split()?;
        // A new ring needs no marks, and its driver may not have cleared those of an earlier one.
        // The first pop reports an available index that is too far ahead.
        let pending = match is_new {
            true => 0,
            false => available.wrapping_sub(used).min(size),
        };
        self.finish_swap(used, pending)?;
        for offset in pending..size {
            self.unmark(used.wrapping_add(offset))?;
        }
        if self.has_overtaken_chains(used, pending)? {
            log::warn!(
                "a ring resumes with requests that later ones have overtaken: until they have \
                 completed, no back end without virtqueue's records may take it over"
            );
        }
        Ok((!is_new).then_some(used))
    }

    /// Whether the pending chains differ from those that the available ring names after `used`.
    fn has_overtaken_chains(&self, used: u16, pending: u16) -> Result<bool, Fault> {
        for position in (0..pending).map(|offset| used.wrapping_add(offset)) {
            if self.pending_head(position)? != self.available_head(position)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn is_new_split(&self) -> Result<bool, Fault> {
        Ok(self.used_index()? == 0 && self.load_commit_field()? & COMMITTING == 0)
    }

    pub(super) fn pending_head(&self, position: u16) -> Result<u16, Fault> {
        match self.mark(position)? {
            Some(mark) => Ok(mark.head),
            None => self.available_head(position),
        }
    }

    /// Writes the used element at `position`, and makes `head` its pending head.
    pub(super) fn complete_split(
        &self,
        position: u16,
        head: u16,
        length: u32,
    ) -> Result<(), Fault> {
        let slot = self.slot(position);
        let mark = self.mark(position)?;
        if mark.is_none() && self.available_head(position)? == head {
            let element = [head.into(), length];
            return (self.ring).store_u32_pair(Area::Device, used_id(slot), element);
        }
        let displaced = self.pending_head(position)?;
        self.store_used(used_length(slot), length)?;
        self.store_used(used_id(slot), Mark { head, displaced }.encode())?;
        if displaced == head {
            return Ok(());
        }
        // The search fails only if the driver has changed entries that it must leave alone.
        for offset in 1..self.config.size {
            let later = position.wrapping_add(offset);
            if self.pending_head(later)? == head {
                return self.set_pending_head(later, displaced);
            }
        }
        Ok(())
    }

    /// Stores `used.idx`.
    ///
    /// The marks must first be replaced with real ids, which look like those of the previous lap.
    /// Meanwhile the commit field holds the new index, so that recovery can finish the publication.
    pub(super) fn publish_split(&self, index: u16) -> Result<(), Fault> {
        let used = self.used_index()?;
        let count = index.wrapping_sub(used).min(self.config.size);
        let mut has_marks = false;
        for offset in 0..count {
            has_marks |= self.mark(used.wrapping_add(offset))?.is_some();
        }
        if !has_marks && used != 0 && index != 0 {
            return self.set_used_index(index);
        }
        // The commit field cannot tell a whole ring of the largest size from an empty batch.
        if count > LOW_BITS {
            self.commit(used, 1)?;
            return self.commit(used.wrapping_add(1), LOW_BITS);
        }
        self.commit(used, count)
    }

    fn commit(&self, used: u16, count: u16) -> Result<(), Fault> {
        let index = used.wrapping_add(count);
        self.set_commit_field(COMMITTING | index & LOW_BITS)?;
        for offset in 0..count {
            self.unmark(used.wrapping_add(offset))?;
        }
        self.set_used_index(index)?;
        if index == 0 {
            return Ok(());
        }
        self.set_commit_field(0)
    }

    fn finish_commit(&self, available: u16) -> Result<(), Fault> {
        let field = self.load_commit_field()?;
        if field & COMMITTING == 0 {
            return Ok(());
        }
        let used = self.used_index()?;
        let count = field.wrapping_sub(used) & LOW_BITS;
        if count > available.wrapping_sub(used).min(self.config.size) {
            // No commit has written this value.
            return self.set_commit_field(0);
        }
        self.commit(used, count)
    }

    /// After the first store of a swap, one head is pending twice and the displaced one not at all.
    fn finish_swap(&self, used: u16, pending: u16) -> Result<(), Fault> {
        let mut displaced_by = vec![None; self.config.size.into()];
        for offset in 0..pending {
            let position = used.wrapping_add(offset);
            let head = self.pending_head(position)?;
            match displaced_by.get_mut(usize::from(head)) {
                Some(Some(displaced)) => return self.set_pending_head(position, *displaced),
                Some(unknown) => *unknown = self.mark(position)?.map(|mark| mark.displaced),
                None => {}
            }
        }
        Ok(())
    }

    /// Returns the field of the used ring that the driver ignores (virtio 1.3, 2.7.10.1).
    fn commit_field(&self) -> usize {
        match self.config.features.event_idx {
            true => USED_FLAGS,
            false => avail_event(self.config.size),
        }
    }

    fn load_commit_field(&self) -> Result<u16, Fault> {
        (self.ring).load_u16(Area::Device, self.commit_field(), Relaxed)
    }

    fn set_commit_field(&self, value: u16) -> Result<(), Fault> {
        (self.ring).store_u16(Area::Device, self.commit_field(), value, Release)
    }

    fn set_pending_head(&self, position: u16, head: u16) -> Result<(), Fault> {
        let mark = Mark {
            head,
            displaced: head,
        };
        self.store_used(used_id(self.slot(position)), mark.encode())
    }

    fn unmark(&self, position: u16) -> Result<(), Fault> {
        match self.mark(position)? {
            Some(mark) => self.store_used(used_id(self.slot(position)), mark.head.into()),
            None => Ok(()),
        }
    }

    fn mark(&self, position: u16) -> Result<Option<Mark>, Fault> {
        let id = self.load_used(used_id(self.slot(position)))?;
        Ok(Mark::decode(id))
    }

    fn available_head(&self, position: u16) -> Result<u16, Fault> {
        (self.ring).load_u16(Area::Driver, avail_slot(self.slot(position)), Relaxed)
    }

    fn set_used_index(&self, index: u16) -> Result<(), Fault> {
        self.own_position.store(index, Relaxed);
        self.ring.store_u16(Area::Device, USED_IDX, index, Release)
    }

    pub(super) fn used_index(&self) -> Result<u16, Fault> {
        self.ring.load_u16(Area::Device, USED_IDX, Relaxed)
    }

    fn load_used(&self, word: usize) -> Result<u32, Fault> {
        self.ring.load_u32(Area::Device, word, Relaxed)
    }

    fn store_used(&self, word: usize, value: u32) -> Result<(), Fault> {
        self.ring.store_u32(Area::Device, word, value, Release)
    }

    fn slot(&self, position: u16) -> u16 {
        position & (self.config.size - 1)
    }
}

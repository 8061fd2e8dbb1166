//! The journal of a queue's chains in flight, in vhost-user's inflight region.
//!
//! The layouts are `QueueRegionSplit` and `QueueRegionPacked` of the protocol's section "Inflight
//! I/O tracking", accessed in little-endian words of 64 bits. The device may be killed after any
//! store, so each step takes effect with one.
//!
//! A popped chain gets an entry. Before a batch is published, its entries are linked into a list.
//! Afterwards they are erased, and the used position is stored. If the ring is ahead of that
//! position, recovery erases the entries of the list.

use std::fmt::Debug;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::RecoveryError;
use crate::descriptor::{PackedDescriptor, available_flags};
use crate::device::DeviceSide;
use crate::packed_device::PackedDevice;
use crate::packed_event::Position;
use crate::ring::Area;
use crate::serve::Serving;
use crate::split::{AVAIL_IDX, avail_slot};
use crate::split_device::SplitDevice;
use crate::{DeviceQueue, Layout, QueueError, Ring};

/// One queue's part of the inflight region, which outlives the device's process. It starts as
/// zeros.
pub trait InflightMemory: Debug + Send + Sync {
    /// Returns the length in bytes.
    fn length(&self) -> usize;

    /// Loads the word at byte `8 * index`.
    fn load(&self, index: usize) -> u64;

    /// Stores that word atomically, after all earlier stores.
    fn store(&self, index: usize, value: u64);
}

/// Returns how many bytes of the inflight region a queue of `size` descriptors needs.
#[must_use]
pub fn inflight_bytes(layout: Layout, size: u16) -> usize {
    (8 * entry_word(layout, size)).next_multiple_of(64)
}

/// The header's word with the version, the number of entries, and two more fields.
const HEADER: usize = 1;
/// The packed header's word with the used position after and before the last batch.
const POSITIONS: usize = 2;
const VERSION: u16 = 1;

/// Returns the first word of an entry. The header is as long as one entry.
fn entry_word(layout: Layout, entry: u16) -> usize {
    let words = if layout == Layout::Split { 2 } else { 4 };
    words * (1 + usize::from(entry))
}

fn join(fields: [u16; 4]) -> u64 {
    let fields = fields.into_iter().rev();
    fields.fold(0, |word, field| word << 16 | u64::from(field))
}

#[expect(clippy::cast_possible_truncation, reason = "fields are cut out")]
fn fields(word: u64) -> [u16; 4] {
    [0, 16, 32, 48].map(|shift| (word >> shift) as u16)
}

/// The first word of an entry.
#[derive(Clone, Copy, Debug, Default)]
struct Link {
    is_in_flight: bool,
    next: u16,
    /// In a packed queue, a chain has one entry for each descriptor. These are the last and their
    /// number.
    last: u16,
    count: u16,
}

#[derive(Debug)]
pub(crate) struct Journal {
    memory: Box<dyn InflightMemory>,
    layout: Layout,
    size: u16,
    /// A private copy of the entries' links, since the front end can write to the region.
    links: Vec<Link>,
    /// The start of the list: the last batch of a split queue, or a packed queue's free entries.
    list: u16,
    /// The used position at the last commit.
    used: u16,
    /// Orders the chains by when they were popped.
    counter: u64,
    /// The entries of the chains that are completed, and not published.
    batch: Vec<u16>,
}

impl Journal {
    pub(crate) fn note_completion(&mut self, entry: u16) {
        self.batch.push(entry);
    }

    /// Precedes the publication that moves the used position to `used`.
    pub(crate) fn prepare(&mut self, used: u16) {
        if self.batch.is_empty() {
            return;
        }
        let earlier_list = self.list;
        for index in 0..self.batch.len() {
            self.prepend(self.batch[index]);
        }
        match self.layout {
            Layout::Split => self.store_header(self.used),
            Layout::Packed => {
                self.store_header(earlier_list);
                self.store_positions(used);
            }
        }
    }

    /// Follows that publication.
    pub(crate) fn commit(&mut self, used: u16) {
        if self.batch.is_empty() {
            return;
        }
        while let Some(entry) = self.batch.pop() {
            self.clear(entry);
        }
        self.used = used;
        self.store_settled();
    }

    /// Forgets a chain that goes back to the ring.
    pub(crate) fn erase(&mut self, entry: u16) {
        self.clear(entry);
        if self.layout == Layout::Packed {
            self.prepend(entry);
            self.store_header(self.list);
        }
    }

    /// Marks the memory as unused, so that the next device starts where the front end says.
    pub(crate) fn close(self) {
        self.memory.store(HEADER, 0);
    }

    fn prepend(&mut self, entry: u16) {
        let last = match self.layout {
            Layout::Split => entry,
            Layout::Packed => self.link(entry).last,
        };
        let next = std::mem::replace(&mut self.list, entry);
        self.set_link(
            last,
            Link {
                next,
                ..self.link(last)
            },
        );
    }

    fn clear(&mut self, entry: u16) {
        let is_in_flight = false;
        self.set_link(
            entry,
            Link {
                is_in_flight,
                ..self.link(entry)
            },
        );
    }

    /// Makes `entry` the start of the newest chain in flight.
    fn begin_chain(&mut self, entry: u16, last: u16, count: u16) {
        self.counter += 1;
        self.memory.store(self.word(entry) + 1, self.counter);
        let link = Link {
            is_in_flight: true,
            last,
            count,
            ..self.link(entry)
        };
        self.set_link(entry, link);
    }

    fn word(&self, entry: u16) -> usize {
        entry_word(self.layout, entry)
    }

    fn link(&self, entry: u16) -> Link {
        self.links[usize::from(entry)]
    }

    fn set_link(&mut self, entry: u16, link: Link) {
        self.links[usize::from(entry)] = link;
        let fields = match self.layout {
            Layout::Split => [link.is_in_flight.into(), 0, 0, link.next],
            Layout::Packed => [link.is_in_flight.into(), link.next, link.last, link.count],
        };
        self.memory.store(self.word(entry), join(fields));
    }

    fn load_link(&self, entry: u16) -> Link {
        let [flag, second, last, fourth] = fields(self.memory.load(self.word(entry)));
        Link {
            is_in_flight: flag & 0xff != 0,
            next: if self.layout == Layout::Split {
                fourth
            } else {
                second
            },
            last,
            count: fourth,
        }
    }

    /// `last_field` is a split queue's used index, or a packed queue's list before the last batch.
    fn store_header(&self, last_field: u16) {
        let header = [VERSION, self.size, self.list, last_field];
        self.memory.store(HEADER, join(header));
    }

    fn store_positions(&self, used: u16) {
        let [new, old] = [used, self.used].map(Position::decode);
        let wraps = u16::from_le_bytes([new.wrap().into(), old.wrap().into()]);
        (self.memory).store(POSITIONS, join([new.slot(), old.slot(), wraps, 0]));
    }

    /// Stores the state in which no batch is being published.
    fn store_settled(&self) {
        match self.layout {
            Layout::Split => self.store_header(self.used),
            Layout::Packed => {
                self.store_header(self.list);
                self.store_positions(self.used);
            }
        }
    }

    /// Returns the entries of a list that starts at `first`, as far as they are in the region.
    fn follow(&self, first: u16) -> impl Iterator<Item = u16> {
        let is_inside = |entry: &u16| *entry < self.size;
        let next = move |entry: &u16| Some(self.link(*entry).next).filter(is_inside);
        std::iter::successors(Some(first).filter(is_inside), next).take(self.size.into())
    }

    /// Returns the first entries of the chains in flight, oldest first.
    fn chains_in_flight(&mut self) -> Vec<u16> {
        let counter = |entry: &u16| self.memory.load(self.word(*entry) + 1);
        let is_in_flight = |entry: &u16| self.link(*entry).is_in_flight;
        let mut entries: Vec<_> = (0..self.size).filter(is_in_flight).collect();
        entries.sort_by_cached_key(counter);
        self.counter = entries.last().map_or(0, counter).min(u64::MAX / 2);
        entries
    }

    fn recover_split<R: Ring>(
        &mut self,
        side: &mut SplitDevice<R>,
        Serving { chain, flight }: &mut Serving,
    ) -> Result<(), RecoveryError> {
        let [.., list, committed] = fields(self.memory.load(HEADER));
        self.used = side.used_index()?;
        let published = self.used.wrapping_sub(committed);
        let batch: Vec<_> = self.follow(list).take(published.into()).collect();
        if batch.len() != usize::from(published) {
            return Err(RecoveryError::Inflight);
        }
        batch.into_iter().for_each(|entry| self.clear(entry));
        self.store_settled();

        let mut heads = self.chains_in_flight();
        let mut count = u16::try_from(heads.len()).unwrap_or(u16::MAX);
        let available = side.ring.load_u16(Area::Driver, AVAIL_IDX, Acquire)?;
        if count > available.wrapping_sub(self.used) {
            return Err(RecoveryError::Inflight);
        }
        // The newest chains may still be where the ring would yield them.
        while let Some(&newest) = heads.last() {
            count -= 1;
            let slot = avail_slot(self.used.wrapping_add(count) % self.size);
            if side.ring.load_u16(Area::Driver, slot, Relaxed)? != newest {
                break;
            }
            self.clear(newest);
            heads.pop();
        }
        side.resume(self.used, None);
        for head in heads {
            let head = side.adopt(head, chain).or(Err(RecoveryError::Inflight))?;
            flight.add_recovered(head, chain);
        }
        Ok(())
    }

    fn recover_packed<R: Ring>(
        &mut self,
        side: &mut PackedDevice<R>,
        Serving { chain, flight }: &mut Serving,
    ) -> Result<(), RecoveryError> {
        let used = self.finish_packed_batch(side)?;
        let mut is_free = vec![true; self.size.into()];
        let mut chains = Vec::new();
        let mut end = used;
        for first in self.chains_in_flight() {
            let count = self.link(first).count;
            let entries: Vec<_> = self.follow(first).take(count.into()).collect();
            let mut claims = entries.iter().map(|&entry| is_free[usize::from(entry)]);
            let is_whole = entries.len() == usize::from(count) && claims.all(|is_free| is_free);
            if !is_whole || entries.last() != Some(&self.link(first).last) {
                return Err(RecoveryError::Inflight);
            }
            let start = end;
            for &entry in &entries {
                is_free[usize::from(entry)] = false;
                side.withdraw_used(end)?;
                end = end.advanced(1, self.size);
            }
            chains.push((start, entries));
        }
        // The newest chains may still be where the ring would yield them.
        while let Some((start, entries)) = chains.last()
            && self.is_in_ring(side, *start, entries)?
        {
            self.clear(entries[0]);
            (entries.iter()).for_each(|&entry| is_free[usize::from(entry)] = true);
            chains.pop();
        }
        self.link_free_entries(&is_free);
        self.store_settled();
        side.resume(used, false);
        for (_, entries) in chains {
            let descriptors: Vec<_> = entries.iter().map(|&it| self.descriptor(it)).collect();
            let adopted = side.adopt(&descriptors, chain);
            let mut head = adopted.or(Err(RecoveryError::Inflight))?;
            head.entry = entries[0];
            flight.add_recovered(head, chain);
        }
        Ok(())
    }

    /// Commits the last batch if the driver can see it, and otherwise undoes it. Returns the used
    /// position.
    fn finish_packed_batch<R: Ring>(
        &mut self,
        side: &PackedDevice<R>,
    ) -> Result<Position, RecoveryError> {
        let [.., list, earlier_list] = fields(self.memory.load(HEADER));
        let [new_slot, old_slot, wraps, _] = fields(self.memory.load(POSITIONS));
        if new_slot.max(old_slot) >= self.size {
            return Err(RecoveryError::Inflight);
        }
        let new = Position::new(new_slot, wraps & 0xff != 0);
        let old = Position::new(old_slot, wraps >> 8 != 0);
        let is_published = new != old && !side.descriptor_at(old)?.is_available(old.wrap());
        if is_published {
            let batch = self.follow(list).take_while(|&entry| entry != earlier_list);
            let batch: Vec<_> = batch.collect();
            batch.into_iter().for_each(|entry| self.clear(entry));
        }
        let used = if is_published { new } else { old };
        self.used = used.encode();
        self.store_positions(self.used);
        Ok(used)
    }

    fn is_in_ring<R: Ring>(
        &self,
        side: &PackedDevice<R>,
        mut at: Position,
        entries: &[u16],
    ) -> Result<bool, RecoveryError> {
        for &entry in entries {
            let found = PackedDescriptor::decode(side.ring.load_descriptor(at.slot())?);
            if found != self.descriptor(entry) || !found.is_available(at.wrap()) {
                return Ok(false);
            }
            at = at.advanced(1, self.size);
        }
        Ok(true)
    }

    fn link_free_entries(&mut self, is_free: &[bool]) {
        self.list = self.size;
        for entry in (0..self.size).rev().filter(|&it| is_free[usize::from(it)]) {
            let next = std::mem::replace(&mut self.list, entry);
            self.set_link(
                entry,
                Link {
                    next,
                    ..Link::default()
                },
            );
        }
    }

    fn descriptor(&self, entry: u16) -> PackedDescriptor {
        let word = self.memory.load(self.word(entry) + 2);
        let [id, flags, ..] = fields(word);
        PackedDescriptor {
            address: self.memory.load(self.word(entry) + 3),
            length: (word >> 32) as u32,
            id,
            flags,
        }
    }

    /// Copies the descriptors of a chain, which used ones will overwrite. Returns its entry.
    fn record_packed<R: Ring>(
        &mut self,
        side: &PackedDevice<R>,
        position: u16,
        slots: u16,
    ) -> Result<u16, QueueError> {
        let first = self.list;
        let mut last = first;
        let mut next = first;
        for offset in 0..slots {
            if next >= self.size {
                return Err(QueueError::TooManyInFlight);
            }
            let slot = Position::new(position, true).advanced(offset, self.size);
            let descriptor = PackedDescriptor::decode(side.ring.load_descriptor(slot.slot())?);
            let word = join([descriptor.id, descriptor.flags, 0, 0]);
            let length = u64::from(descriptor.length) << 32;
            self.memory.store(self.word(next) + 2, word | length);
            self.memory.store(self.word(next) + 3, descriptor.address);
            last = next;
            next = self.link(next).next;
        }
        self.begin_chain(first, last, slots);
        self.list = next;
        self.store_header(next);
        Ok(first)
    }
}

impl<R: Ring> PackedDevice<R> {
    /// Makes a used descriptor of an unpublished batch available again. Otherwise the driver would
    /// find it behind the next batch.
    fn withdraw_used(&self, at: Position) -> Result<(), RecoveryError> {
        let found = self.descriptor_at(at)?;
        if found.is_used(at.wrap()) {
            let flags = available_flags(at.wrap());
            let [_, word] = PackedDescriptor { flags, ..found }.encode();
            let index = 2 * usize::from(at.slot()) + 1;
            (self.ring).store_u64(Area::Descriptors, index, word, Release)?;
        }
        Ok(())
    }
}

impl<R: Ring> DeviceQueue<R> {
    /// Continues the journal in `memory`, or begins one at the position of a released queue.
    pub(super) fn open_journal(
        &mut self,
        memory: Box<dyn InflightMemory>,
        base: u16,
    ) -> Result<(), RecoveryError> {
        let config = *self.config().config();
        if memory.length() < inflight_bytes(config.layout, config.size) {
            return Err(RecoveryError::Inflight);
        }
        let [version, entries, ..] = fields(memory.load(HEADER));
        let mut journal = Journal {
            memory,
            layout: config.layout,
            size: config.size,
            links: vec![Link::default(); config.size.into()],
            list: 0,
            used: 0,
            counter: 0,
            batch: Vec::new(),
        };
        if version == 0 {
            self.resume_released(base)?;
            journal.used = self.state_with_chains_in_flight().next_used;
            journal.link_free_entries(&vec![true; config.size.into()]);
            if config.layout == Layout::Packed {
                journal.store_positions(journal.used);
            }
            journal.store_settled();
        } else if version == VERSION && entries == config.size {
            journal.links = (0..config.size).map(|it| journal.load_link(it)).collect();
            let mut serving = self.take_serving();
            match &mut self.side {
                DeviceSide::Split(side) => journal.recover_split(side, &mut serving)?,
                DeviceSide::Packed(side) => journal.recover_packed(side, &mut serving)?,
            }
            self.serving = Some(serving);
        } else {
            return Err(RecoveryError::Inflight);
        }
        self.journal = Some(Box::new(journal));
        Ok(())
    }

    /// Records a chain that has just been popped, and returns its entry.
    #[inline(never)]
    pub(crate) fn record_pop(
        &mut self,
        id: u16,
        position: u16,
        slots: u16,
    ) -> Result<u16, QueueError> {
        let recorded = match (&mut self.journal, &self.side) {
            (Some(journal), DeviceSide::Packed(side)) => {
                journal.record_packed(side, position, slots)
            }
            (Some(journal), DeviceSide::Split(_)) => {
                journal.begin_chain(id, id, 1);
                Ok(id)
            }
            (None, _) => Ok(id),
        };
        recorded.map_err(|error| self.fail(error))
    }
}

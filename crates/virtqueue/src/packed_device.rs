//! The device side of a packed queue (virtio 1.3, 2.8).

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use crate::chain::{Appender, Chain, ChainError};
use crate::descriptor::{INDIRECT, NEXT, PackedDescriptor, WRITE, used_flags};
use crate::device::{
    DeviceCounters, DeviceSide, Head, PUT_BACK_ORDER_MESSAGE, QueueError, Side, UsedError,
};
use crate::notify::{Notify, Pending};
use crate::packed_event::{IN_USE, PackedEvent, Position};
use crate::ring::Area;
use crate::{ActiveConfig, Fault, Ring, RingFeatures};

#[derive(Debug)]
pub(crate) struct PackedDevice<R> {
    pub(crate) ring: R,
    features: RingFeatures,
    pub(crate) size: u16,
    /// The next descriptor to read.
    pub(crate) next_avail: Position,
    /// The next descriptor to write as used.
    pub(crate) next_used: Position,
    /// Number of slots that were popped and not written as used yet.
    slots_in_flight: u16,
    /// Number of slots marked as used since the device last checked whether to interrupt, or `None`
    /// if unknown.
    pub(crate) unsignalled: Option<u16>,
    /// The slot and flags word of the first used descriptor in the current batch. Writing this word
    /// is deferred, so that the whole batch becomes visible at once.
    first: Option<(u16, u64)>,
    /// With `VIRTIO_F_IN_ORDER`, a used descriptor that is held back so that the next completion
    /// can be merged into it.
    pending_used: Option<PendingUsed>,
    /// In-flight flags, indexed by buffer id. Ids may exceed the queue size.
    in_flight: Box<[bool; 1 << 16]>,
    /// The descriptor flag that makes a buffer of an indirect table writable, or 0 to ignore it.
    pub(crate) table_write_flag: u16,
    /// Whether the event suppression structure carries the mark [`IN_USE`].
    is_in_use: bool,
    pub(crate) kicks_enabled: bool,
    pub(crate) counters: DeviceCounters,
}

/// A single used descriptor that completes a whole batch of in-order buffers, none of them
/// writable.
#[derive(Clone, Copy, Debug)]
struct PendingUsed {
    at: Position,
    id: u16,
}

impl<R: Ring> PackedDevice<R> {
    pub(crate) fn new(config: &ActiveConfig, ring: R) -> Self {
        let size = config.config().size;
        Self {
            ring,
            features: config.config().features,
            size,
            next_avail: Position::START,
            next_used: Position::START,
            slots_in_flight: 0,
            unsignalled: Some(0),
            first: None,
            pending_used: None,
            in_flight: vec![false; 1 << 16]
                .try_into()
                .expect("an entry for each id"),
            table_write_flag: WRITE,
            is_in_use: false,
            kicks_enabled: true,
            counters: DeviceCounters::default(),
        }
    }

    /// Restores the ring position of a queue that was saved with no chains in flight.
    pub(crate) fn resume(&mut self, position: Position, signalled: bool) {
        self.next_avail = position;
        self.next_used = position;
        self.unsignalled = signalled.then_some(0);
    }

    #[inline(always)]
    pub(crate) fn pop(&mut self, chain: &mut Chain) -> Result<Option<Head>, QueueError> {
        let Some(head) = self.peek(chain)? else {
            return Ok(None);
        };
        self.check_collision(&head)?;
        self.pop_peeked(&head);
        Ok(Some(head))
    }

    /// Checks that the chains in flight leave the slots and the id of `head` free.
    #[inline(always)]
    fn check_collision(&self, head: &Head) -> Result<(), QueueError> {
        if head.slots > self.size - self.slots_in_flight {
            return Err(QueueError::TooManyInFlight);
        }
        if self.in_flight[usize::from(head.id)] {
            return Err(QueueError::HeadInFlight { head: head.id });
        }
        Ok(())
    }

    /// Marks the next chain as in flight, and advances `next_avail` past it.
    #[inline(always)]
    fn mark_in_flight(&mut self, head: &Head) {
        self.in_flight[usize::from(head.id)] = true;
        self.slots_in_flight += head.slots;
        self.next_avail = self.next_avail.advanced(head.slots, self.size);
    }

    /// Reads the chain that starts with `first` into `chain`. Returns its buffer id and the number
    /// of slots it occupies.
    #[inline(always)]
    fn walk(&self, first: PackedDescriptor, chain: &mut Chain) -> Result<(u16, u16), ChainError> {
        if first.flags & INDIRECT != 0 {
            self.walk_indirect(first, chain)?;
            return Ok((first.id, 1));
        }
        chain.set_first(first.address, first.length, first.flags & WRITE != 0)?;
        if first.flags & NEXT == 0 {
            return Ok((first.id, 1));
        }
        self.walk_remaining(chain)
    }

    /// Reads the remaining descriptors of a chain. Relaxed loads are enough, because the first
    /// descriptor's flags were loaded with `Acquire`.
    #[inline(always)]
    fn walk_remaining(&self, chain: &mut Chain) -> Result<(u16, u16), ChainError> {
        let mut at = self.next_avail;
        let mut buffers = chain.append(usize::from(self.size) - 1);
        for slots in 1..self.size {
            at = at.advanced(1, self.size);
            let words = self.ring.load_descriptor(at.slot());
            let descriptor = PackedDescriptor::decode(words.map_err(ChainError::Fault)?);
            if !descriptor.is_available(at.wrap()) {
                return Err(ChainError::NotAvailable);
            }
            if descriptor.flags & INDIRECT != 0 {
                return Err(ChainError::IndirectInChain);
            }
            let write = descriptor.flags & WRITE != 0;
            buffers.push(descriptor.address, descriptor.length, write)?;
            if descriptor.flags & NEXT == 0 {
                // Only the last descriptor's id is valid (virtio 1.3, 2.8.6).
                return Ok((descriptor.id, slots + 1));
            }
        }
        // The chain has wrapped around the entire ring without ending.
        Err(ChainError::NotAvailable)
    }

    fn walk_indirect(&self, first: PackedDescriptor, chain: &mut Chain) -> Result<(), ChainError> {
        if !self.features.indirect {
            return Err(ChainError::IndirectNotNegotiated);
        }
        if first.flags & NEXT != 0 {
            return Err(ChainError::IndirectInChain);
        }
        chain.clear();
        let table = (first.address, first.length);
        let (table, buffers) = chain.append_table(&self.ring, table, self.size)?;
        walk_table(table, self.table_write_flag, buffers)
    }

    /// Loads one of a descriptor's two words. Word 1 contains the flags, and `Acquire` keeps later
    /// loads from being reordered before it.
    #[inline(always)]
    pub(crate) fn load(&self, slot: u16, word: usize) -> Result<u64, Fault> {
        let at = 2 * usize::from(slot) + word;
        self.ring.load_u64(Area::Descriptors, at, Acquire)
    }

    #[inline(always)]
    pub(crate) fn complete(&mut self, head: &Head, written: u32) -> Result<(), UsedError> {
        let in_flight = &mut self.in_flight[usize::from(head.id)];
        assert!(*in_flight, "a head of this queue, completed once");
        *in_flight = false;
        if self.features.in_order {
            assert_eq!(
                head.position,
                self.next_used.slot(),
                "buffers are used in order"
            );
        }
        self.add_used(head, written)?;
        self.slots_in_flight -= head.slots;
        Ok(())
    }

    #[inline(always)]
    fn add_used(&mut self, head: &Head, written: u32) -> Result<(), Fault> {
        let at = self.next_used;
        if self.features.in_order {
            self.merge_in_order(head, at, written)?;
        } else {
            self.write_used(at, head.id, written, head.writable)?;
        }
        // A chain gets one used descriptor, but the used position skips all of its slots.
        self.next_used = at.advanced(head.slots, self.size);
        // Saturate at the ring size, which already covers every slot.
        self.unsignalled = self
            .unsignalled
            .map(|slots| slots.saturating_add(head.slots).min(self.size));
        Ok(())
    }

    /// Undoes the most recent pop. The chain's descriptors are still intact in the ring, because
    /// the used position has not reached them.
    pub(crate) fn put_back(&mut self, head: &Head) {
        let at = self.next_avail.rewound(head.slots, self.size);
        let in_flight = &mut self.in_flight[usize::from(head.id)];
        assert!(
            *in_flight && at.slot() == head.position,
            "{PUT_BACK_ORDER_MESSAGE}"
        );
        *in_flight = false;
        self.slots_in_flight -= head.slots;
        self.next_avail = at;
        self.counters.chains -= 1;
    }

    /// Takes a chain of `descriptors`, which a previous device has popped, as if it were the next.
    pub(crate) fn adopt(
        &mut self,
        descriptors: &[PackedDescriptor],
        chain: &mut Chain,
    ) -> Result<Head, QueueError> {
        let head = self.next_avail.slot();
        chain.clear();
        let walked = match descriptors {
            [only] if only.flags & INDIRECT != 0 => self.walk_indirect(*only, chain),
            _ => {
                let mut buffers = chain.append(descriptors.len());
                let mut rest = descriptors.iter();
                rest.try_for_each(|it| buffers.push(it.address, it.length, it.flags & WRITE != 0))
            }
        };
        walked.map_err(|source| QueueError::Chain { head, source })?;
        let id = descriptors.last().map_or(0, |last| last.id);
        let slots = u16::try_from(descriptors.len()).unwrap_or(u16::MAX);
        let head = Head::new(id, head, slots, chain.writable_bytes());
        self.check_collision(&head)?;
        self.mark_in_flight(&head);
        Ok(head)
    }

    /// Merges in-order completions into one used descriptor that carries the last buffer's id
    /// (virtio 1.3, 2.8.8). A writable chain always gets a descriptor of its own. The specification
    /// would allow merging full ones, but DPDK's driver reads a descriptor for each receive buffer.
    #[inline(always)]
    fn merge_in_order(&mut self, head: &Head, at: Position, written: u32) -> Result<(), Fault> {
        if head.writable == 0 {
            let at = self.pending_used.map_or(at, |pending| pending.at);
            self.pending_used = Some(PendingUsed { at, id: head.id });
            return Ok(());
        }
        if let Some(pending_used) = self.pending_used.take() {
            self.write_used(pending_used.at, pending_used.id, 0, 0)?;
        }
        self.write_used(at, head.id, written, head.writable)
    }

    #[inline(always)]
    fn write_used(
        &mut self,
        at: Position,
        id: u16,
        written: u32,
        writable: u32,
    ) -> Result<(), Fault> {
        // The `WRITE` flag tells the driver that the length is valid (virtio 1.3, 2.8.4).
        let write = if writable > 0 { WRITE } else { 0 };
        let used = PackedDescriptor {
            address: 0,
            length: written,
            id,
            flags: used_flags(at.wrap()) | write,
        };
        let [_, word] = used.encode();
        // The driver reads in ring order, so withholding the first descriptor hides the whole
        // batch.
        if self.first.is_none() {
            self.first = Some((at.slot(), word));
            return Ok(());
        }
        self.ring.store_u64(
            Area::Descriptors,
            flags_word_index(at.slot()),
            word,
            Release,
        )
    }

    /// Decides whether to interrupt for the published slots. Unpublished slots are left to a later
    /// decision, because the driver cannot see them yet.
    pub(crate) fn needs_interrupt(&mut self) -> Result<Notify, Fault> {
        let unpublished = self.unpublished();
        match self
            .unsignalled
            .map(|slots| slots.saturating_sub(unpublished))
        {
            Some(0) => Ok(Notify::Idle),
            slots => {
                let end = self.next_used.rewound(unpublished, self.size);
                self.decide_interrupt(end, slots, unpublished)
            }
        }
    }

    /// Returns the number of completed slots that have not been published yet.
    pub(crate) fn unpublished(&self) -> u16 {
        let first = self.first.map(|(slot, _)| slot);
        let Some(first) =
            first.or_else(|| self.pending_used.map(|pending_used| pending_used.at.slot()))
        else {
            return 0;
        };
        match self.next_used.slot() {
            end if end > first => end - first,
            end => self.size - (first - end),
        }
    }

    #[inline(always)]
    pub(crate) fn publish(&mut self) -> Result<bool, Fault> {
        if let Some(pending_used) = self.pending_used.take() {
            self.write_used(pending_used.at, pending_used.id, 0, 0)?;
        }
        let Some((slot, word)) = self.first.take() else {
            return Ok(false);
        };
        self.ring
            .store_u64(Area::Descriptors, flags_word_index(slot), word, Release)?;
        Ok(true)
    }

    /// Decides whether to interrupt the driver for the newly published range, which is `slots` long
    /// and ends at `end`. The `unpublished` slots after `end` are carried over to the next call.
    #[inline(always)]
    fn decide_interrupt(
        &mut self,
        end: Position,
        slots: Option<u16>,
        unpublished: u16,
    ) -> Result<Notify, Fault> {
        // The driver enables interrupts and then checks for used descriptors. The fence ensures
        // that either it sees our descriptors or we see its request for an interrupt.
        self.ring.fence()?;
        let suppression = PackedEvent::decode(self.ring.load_u32(Area::Driver, 0, Relaxed)?);
        let notify = match (suppression, slots) {
            // After a restore the unsignalled range may be unknown. A spurious interrupt is
            // harmless.
            (PackedEvent::Descriptor(_), None) => Notify::Send,
            (suppression, slots) => suppression.should_notify(
                end,
                slots.unwrap_or(self.size),
                self.size,
                self.features.event_idx,
            ),
        };
        self.unsignalled = Some(unpublished);
        Ok(self.counters.interrupts.count(notify))
    }

    pub(crate) fn pending(&self) -> Result<Pending, QueueError> {
        Ok(if self.is_empty()? {
            Pending::None
        } else {
            Pending::More
        })
    }

    /// Sets or removes the mark [`IN_USE`], and asks for all kicks.
    pub(crate) fn set_in_use(&mut self, is_in_use: bool) -> Result<(), Fault> {
        self.is_in_use = is_in_use;
        self.kicks_enabled = true;
        self.write_event_suppression(PackedEvent::Enable)
    }

    fn write_event_suppression(&self, event: PackedEvent) -> Result<(), Fault> {
        let mark = if self.is_in_use { IN_USE } else { 0 };
        self.ring
            .store_u32(Area::Device, 0, event.encode() | mark, Relaxed)
    }

    /// Returns the number of slots that have been popped but not yet published as used.
    pub(crate) fn outstanding(&self) -> u16 {
        // A driver that reuses unpublished slots can make both terms as large as the queue.
        self.slots_in_flight.saturating_add(self.unpublished())
    }
}

impl<R: Ring> Side<R> for PackedDevice<R> {
    #[inline(always)]
    fn of(side: &mut DeviceSide<R>) -> &mut Self {
        match side {
            DeviceSide::Packed(side) => side,
            DeviceSide::Split(_) => unreachable!("the queue is a packed one"),
        }
    }

    #[inline(always)]
    fn is_idle(&self) -> bool {
        self.slots_in_flight == 0
    }

    #[inline(always)]
    fn peek(&mut self, chain: &mut Chain) -> Result<Option<Head>, QueueError> {
        let at = self.next_avail;
        // The driver writes the flags last (virtio 1.3, 2.8.21.1), so load them before the address.
        let word = self.load(at.slot(), 1)?;
        let without_address = PackedDescriptor::decode([0, word]);
        if !without_address.is_available(at.wrap()) {
            return Ok(None);
        }
        let address = self.load(at.slot(), 0)?;
        let first = PackedDescriptor {
            address,
            ..without_address
        };
        let walked = self.walk(first, chain);
        let (id, slots) = walked.map_err(|source| QueueError::Chain {
            head: at.slot(),
            source,
        })?;
        Ok(Some(Head::new(
            id,
            at.slot(),
            slots,
            chain.writable_bytes(),
        )))
    }

    #[inline(always)]
    fn pop_peeked(&mut self, head: &Head) {
        self.mark_in_flight(head);
        self.counters.chains += 1;
    }

    #[inline(always)]
    fn pass(&mut self, head: &Head, written: u32) -> Result<(), Fault> {
        self.add_used(head, written)?;
        self.next_avail = self.next_used;
        self.counters.chains += 1;
        Ok(())
    }

    #[inline(always)]
    fn disable_kicks(&mut self) -> Result<(), Fault> {
        self.counters.kicks_disabled += 1;
        self.kicks_enabled = false;
        self.write_event_suppression(PackedEvent::Disable)
    }

    #[inline(always)]
    fn request_kicks(&mut self) -> Result<(), Fault> {
        self.kicks_enabled = true;
        self.write_event_suppression(if self.features.event_idx && !self.is_in_use {
            PackedEvent::Descriptor(self.next_avail)
        } else {
            PackedEvent::Enable
        })
    }

    #[inline(always)]
    fn flush(&mut self) -> Result<Notify, Fault> {
        match self.publish()? {
            true => self.decide_interrupt(self.next_used, self.unsignalled, 0),
            false => Ok(Notify::Idle),
        }
    }

    #[inline(always)]
    fn kicks_enabled(&self) -> bool {
        self.kicks_enabled
    }

    #[inline(always)]
    fn ring(&self) -> &R {
        &self.ring
    }

    #[inline(always)]
    fn is_empty(&self) -> Result<bool, Fault> {
        let at = self.next_avail;
        let next = PackedDescriptor::decode([0, self.load(at.slot(), 1)?]);
        Ok(!next.is_available(at.wrap()))
    }
}

#[inline(always)]
fn flags_word_index(slot: u16) -> usize {
    2 * usize::from(slot) + 1
}

/// Appends every entry of an indirect table to the chain, in order. All flags except `WRITE` are
/// ignored (virtio 1.3, 2.8.7).
#[inline(always)]
fn walk_table(
    table: &[[u64; 2]],
    write_flag: u16,
    mut buffers: Appender<'_>,
) -> Result<(), ChainError> {
    for entry in table {
        let descriptor = PackedDescriptor::decode(*entry);
        let write = descriptor.flags & write_flag != 0;
        buffers.push(descriptor.address, descriptor.length, write)?;
    }
    Ok(())
}

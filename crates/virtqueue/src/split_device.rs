//! The device side of a split queue (virtio 1.3, 2.7).

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use crate::chain::{Appender, Chain, ChainError};
use crate::descriptor::{INDIRECT, NEXT, SplitDescriptor, WRITE};
use crate::device::{
    DeviceCounters, DeviceSide, Head, PUT_BACK_ORDER_MESSAGE, QueueError, Side, UsedError,
};
use crate::notify::{Notify, Pending, decide_by_event_index, decide_by_flag, need_event};
use crate::ring::Area;
use crate::split::{
    AVAIL_FLAGS, AVAIL_IDX, NO_INTERRUPT, NO_NOTIFY, USED_FLAGS, USED_IDX, avail_event, avail_slot,
    used_event, used_id,
};
use crate::{ActiveConfig, Fault, Ring, RingFeatures};

#[derive(Debug)]
pub(crate) struct SplitDevice<R> {
    pub(crate) ring: R,
    features: RingFeatures,
    size: u16,
    mask: u16,
    /// The index of the next available ring entry to read.
    next_avail: RingIndex,
    /// The last value read from `avail.idx`.
    cached_avail_idx: RingIndex,
    /// The index of the next used ring entry to write. It runs ahead of `used.idx` until a flush.
    next_used: RingIndex,
    /// The last value written to `used.idx`.
    published: RingIndex,
    signalled: SignalledUsedIdx,
    /// With `VIRTIO_F_IN_ORDER`, a used element that is held back so that the next completion can
    /// be merged into it.
    pending_used: Option<PendingUsed>,
    in_flight: Box<[bool]>,
    pub(crate) kicks_enabled: bool,
    pub(crate) counters: DeviceCounters,
}

/// A 16-bit index, stored in 32 bits. The compiler widens loads of 16 bits, and a load that is
/// wider than the preceding store stalls.
#[derive(Clone, Copy, Debug, Default)]
struct RingIndex(u32);

impl RingIndex {
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "only 16 bits are stored")]
    fn get(self) -> u16 {
        self.0 as u16
    }

    #[inline(always)]
    fn set(&mut self, index: u16) {
        self.0 = index.into();
    }
}

/// The value that `used.idx` had when the device last checked whether to interrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SignalledUsedIdx {
    /// Nothing has been published since the last check.
    AtFlush,
    /// The last check was made at this earlier index. `None` means that the index is unknown.
    Earlier(Option<u16>),
}

/// A single used element that completes a whole batch of in-order buffers, none of them writable.
#[derive(Clone, Copy, Debug)]
struct PendingUsed {
    /// The used ring position where the batch starts and where the element will be written.
    first: u16,
    id: u16,
}

impl<R: Ring> SplitDevice<R> {
    pub(crate) fn new(config: &ActiveConfig, ring: R) -> Self {
        let size = config.config().size;
        Self {
            ring,
            features: config.config().features,
            size,
            mask: size - 1,
            next_avail: RingIndex::default(),
            cached_avail_idx: RingIndex::default(),
            next_used: RingIndex::default(),
            published: RingIndex::default(),
            signalled: SignalledUsedIdx::AtFlush,
            pending_used: None,
            in_flight: vec![false; usize::from(size)].into_boxed_slice(),
            kicks_enabled: true,
            counters: DeviceCounters::default(),
        }
    }

    /// Restores the ring position of a queue that was saved with no chains in flight.
    pub(crate) fn resume(&mut self, position: u16, signalled: Option<u16>) {
        self.next_avail.set(position);
        self.cached_avail_idx.set(position);
        self.next_used.set(position);
        self.published.set(position);
        self.signalled = SignalledUsedIdx::Earlier(signalled);
    }

    #[inline(always)]
    pub(crate) fn pop(&mut self, chain: &mut Chain) -> Result<Option<Head>, QueueError> {
        let Some(head) = self.peek(chain)? else {
            return Ok(None);
        };
        // A duplicate head would let the driver have the same chain completed twice.
        if self.in_flight[usize::from(head.id)] {
            return Err(QueueError::HeadInFlight { head: head.id });
        }
        self.pop_peeked(&head);
        Ok(Some(head))
    }

    #[inline(always)]
    fn load_avail_idx(&self) -> Result<u16, Fault> {
        // `Acquire` pairs with the driver's barrier before it updates `avail.idx` (virtio 1.3,
        // 2.7.13.3), so ring entries and descriptors can be loaded with `Relaxed`.
        self.ring.load_u16(Area::Driver, AVAIL_IDX, Acquire)
    }

    /// Available and in-flight chains together cannot outnumber the descriptors.
    #[inline(always)]
    fn check_avail_idx(&self, index: u16) -> Result<(), QueueError> {
        let next = self.next_avail.get();
        let popped = next.wrapping_sub(self.next_used.get());
        if index.wrapping_sub(next) > self.size - popped {
            return Err(QueueError::AvailIndexJump { index, next });
        }
        Ok(())
    }

    #[inline(always)]
    fn walk(&self, head: u16, chain: &mut Chain) -> Result<(), ChainError> {
        let first = self.descriptor(head)?;
        if first.flags & INDIRECT != 0 {
            chain.clear();
            return self.walk_indirect(first.address, first.length, first.flags, chain);
        }
        chain.set_first(first.address, first.length, first.flags & WRITE != 0)?;
        if first.flags & NEXT != 0 {
            self.walk_remaining(first.next, chain)?;
        }
        Ok(())
    }

    /// Reads the rest of a chain, starting at its second descriptor.
    #[inline(always)]
    fn walk_remaining(&self, mut next: u16, chain: &mut Chain) -> Result<(), ChainError> {
        let mut buffers = chain.append(usize::from(self.size) - 1);
        // A chain with more descriptors than the table must contain a loop.
        for _ in 1..self.size {
            if next >= self.size {
                return Err(ChainError::NextOutOfRange { next });
            }
            let descriptor = self.descriptor(next)?;
            if descriptor.flags & INDIRECT != 0 {
                // Direct descriptors may be followed by an indirect one (virtio 1.3, 2.7.5.3.2).
                drop(buffers);
                let (address, length) = (descriptor.address, descriptor.length);
                return self.walk_indirect(address, length, descriptor.flags, chain);
            }
            let write = descriptor.flags & WRITE != 0;
            buffers.push(descriptor.address, descriptor.length, write)?;
            if descriptor.flags & NEXT == 0 {
                return Ok(());
            }
            next = descriptor.next;
        }
        Err(unterminated_chain_error(next, self.size.into()))
    }

    #[inline(never)]
    fn walk_indirect(
        &self,
        address: u64,
        length: u32,
        flags: u16,
        chain: &mut Chain,
    ) -> Result<(), ChainError> {
        if !self.features.indirect {
            return Err(ChainError::IndirectNotNegotiated);
        }
        if flags & NEXT != 0 {
            return Err(ChainError::IndirectInChain);
        }
        let (table, buffers) = chain.append_table(&self.ring, (address, length), self.size)?;
        walk_table(table, buffers)
    }

    #[inline(always)]
    fn descriptor(&self, index: u16) -> Result<SplitDescriptor, ChainError> {
        let words = self.ring.load_descriptor(index);
        Ok(SplitDescriptor::decode(words.map_err(ChainError::Fault)?))
    }

    #[inline(always)]
    pub(crate) fn complete(&mut self, head: &Head, written: u32) -> Result<(), UsedError> {
        let in_flight = self.in_flight.get_mut(usize::from(head.id));
        let in_flight = in_flight.expect("a head of this queue");
        assert!(*in_flight, "a head of this queue, completed once");
        // Completing out of order is a bug in the device model, which the guest cannot cause.
        if self.features.in_order {
            assert_eq!(
                head.position,
                self.next_used.get(),
                "buffers are used in order"
            );
        }
        *in_flight = false;
        Ok(self.add_used(head, written)?)
    }

    #[inline(always)]
    fn add_used(&mut self, head: &Head, written: u32) -> Result<(), Fault> {
        let position = self.next_used.get();
        if self.features.in_order {
            self.merge_in_order(head, written)?;
        } else {
            self.write_element(position, head.id, written)?;
        }
        self.next_used.set(position.wrapping_add(1));
        Ok(())
    }

    /// Undoes the most recent pop. The chain can be read again, because the driver does not change
    /// an available ring entry until its chain has been used.
    pub(crate) fn put_back(&mut self, head: &Head) {
        let next = self.next_avail.get();
        let in_flight = self.in_flight.get_mut(usize::from(head.id));
        let in_flight = in_flight.expect("a head of this queue");
        assert!(
            *in_flight && head.position.wrapping_add(1) == next,
            "{PUT_BACK_ORDER_MESSAGE}"
        );
        *in_flight = false;
        self.next_avail.set(head.position);
        self.counters.chains -= 1;
    }

    /// Takes the chain at `head`, which a previous device has popped, as if it were the next one.
    pub(crate) fn adopt(&mut self, head: u16, chain: &mut Chain) -> Result<Head, ChainError> {
        self.walk(head, chain)?;
        self.in_flight[usize::from(head)] = true;
        let position = self.next_avail.get();
        self.next_avail.set(position.wrapping_add(1));
        self.cached_avail_idx.set(self.next_avail.get());
        Ok(Head::new(head, position, 1, chain.writable_bytes()))
    }

    /// Merges in-order completions into one used element that carries the last buffer's id (virtio
    /// 1.3, 2.7.9). A writable chain always gets an element of its own. The specification would
    /// allow merging full ones, but DPDK's driver reads an element for each receive buffer.
    #[inline(always)]
    fn merge_in_order(&mut self, head: &Head, written: u32) -> Result<(), Fault> {
        let position = self.next_used.get();
        if head.writable == 0 {
            let first = self.pending_used.map_or(position, |pending| pending.first);
            self.pending_used = Some(PendingUsed { first, id: head.id });
            return Ok(());
        }
        if let Some(pending_used) = self.pending_used.take() {
            self.write_element(pending_used.first, pending_used.id, 0)?;
        }
        self.write_element(position, head.id, written)
    }

    #[inline(always)]
    fn write_element(&self, position: u16, id: u16, written: u32) -> Result<(), Fault> {
        let slot = position & self.mask;
        let element = [u32::from(id), written];
        self.ring
            .store_u32_pair(Area::Device, used_id(slot), element)
    }

    pub(crate) fn publish(&mut self) -> Result<bool, Fault> {
        let published_range = self.publish_used()?;
        if let (Some((old, _)), SignalledUsedIdx::AtFlush) = (published_range, self.signalled) {
            self.signalled = SignalledUsedIdx::Earlier(Some(old));
        }
        // If many chains are published without an interrupt check, the 16-bit distance from `old`
        // could wrap. Forget `old` before that happens, so that the next check treats the event
        // index as passed.
        if let SignalledUsedIdx::Earlier(Some(old)) = self.signalled
            && self.published.get().wrapping_sub(old) >= 0x8000
        {
            self.signalled = SignalledUsedIdx::Earlier(None);
        }
        Ok(published_range.is_some())
    }

    pub(crate) fn needs_interrupt(&mut self) -> Result<Notify, Fault> {
        if self.signalled == SignalledUsedIdx::AtFlush {
            return Ok(Notify::Idle);
        }
        let index = self.published.get();
        self.decide_interrupt(index, index)
    }

    /// Publishes completed chains. Returns the old and new `used.idx`, or `None` if there was
    /// nothing to publish.
    #[inline(always)]
    fn publish_used(&mut self) -> Result<Option<(u16, u16)>, Fault> {
        if self.features.in_order
            && let Some(pending_used) = self.pending_used.take()
        {
            self.write_element(pending_used.first, pending_used.id, 0)?;
        }
        let (old, index) = (self.published.get(), self.next_used.get());
        if index == old {
            return Ok(None);
        }
        self.ring
            .store_u16(Area::Device, USED_IDX, index, Release)?;
        self.published.set(index);
        Ok(Some((old, index)))
    }

    /// Decides whether to interrupt the driver for the elements from `old` up to `index`.
    #[inline(always)]
    fn decide_interrupt(&mut self, old: u16, index: u16) -> Result<Notify, Fault> {
        // The driver enables interrupts and then reads `used.idx`. The fence ensures that either it
        // sees the new index or we see its request for an interrupt.
        self.ring.fence()?;
        if !self.features.event_idx {
            let flags = self.ring.load_u16(Area::Driver, AVAIL_FLAGS, Relaxed)?;
            self.signalled = SignalledUsedIdx::AtFlush;
            return Ok(self
                .counters
                .interrupts
                .count(decide_by_flag(flags & NO_INTERRUPT != 0)));
        }
        let event_offset = used_event(self.size);
        let event = self.ring.load_u16(Area::Driver, event_offset, Relaxed)?;
        let mut has_passed = need_event(event, old, index);
        if let SignalledUsedIdx::Earlier(earlier) = self.signalled {
            has_passed = earlier.is_none_or(|earlier| need_event(event, earlier, index));
            self.signalled = SignalledUsedIdx::AtFlush;
        }
        Ok(self
            .counters
            .interrupts
            .count(decide_by_event_index(has_passed)))
    }

    /// Returns the value that `used.idx` had at the last interrupt check, if known. Used when
    /// saving the queue.
    pub(crate) fn signalled(&self) -> Option<u16> {
        match self.signalled {
            SignalledUsedIdx::AtFlush => Some(self.published.get()),
            SignalledUsedIdx::Earlier(signalled) => signalled,
        }
    }

    #[inline(always)]
    pub(crate) fn pending(&self) -> Result<Pending, QueueError> {
        let index = self.load_avail_idx()?;
        if index == self.next_avail.get() {
            return Ok(Pending::None);
        }
        self.check_avail_idx(index)?;
        Ok(Pending::More)
    }

    /// Returns the number of chains that have been popped but not yet published as used.
    pub(crate) fn outstanding(&self) -> u16 {
        self.next_avail.get().wrapping_sub(self.published.get())
    }

    /// Returns the used index as this device has last stored it.
    pub(crate) fn published(&self) -> u16 {
        self.published.get()
    }

    /// Returns `[next_avail, next_used]`.
    pub(crate) fn positions(&self) -> [u16; 2] {
        [self.next_avail.get(), self.next_used.get()]
    }
}

impl<R: Ring> Side<R> for SplitDevice<R> {
    #[inline(always)]
    fn of(side: &mut DeviceSide<R>) -> &mut Self {
        match side {
            DeviceSide::Split(side) => side,
            DeviceSide::Packed(_) => unreachable!("the queue is a split one"),
        }
    }

    #[inline(always)]
    fn is_idle(&self) -> bool {
        self.next_avail.get() == self.next_used.get()
    }

    #[inline(always)]
    fn peek(&mut self, chain: &mut Chain) -> Result<Option<Head>, QueueError> {
        let position = self.next_avail.get();
        // Reload `avail.idx` only after consuming all known entries, because its cache line is
        // contended with the driver.
        if position == self.cached_avail_idx.get() {
            let index = self.load_avail_idx()?;
            if index == position {
                return Ok(None);
            }
            self.check_avail_idx(index)?;
            self.cached_avail_idx.set(index);
        }
        let slot = avail_slot(position & self.mask);
        let head = self.ring.load_u16(Area::Driver, slot, Relaxed)?;
        if head >= self.size {
            return Err(QueueError::HeadOutOfRange { head });
        }
        self.walk(head, chain)
            .map_err(|source| QueueError::Chain { head, source })?;
        Ok(Some(Head::new(head, position, 1, chain.writable_bytes())))
    }

    #[inline(always)]
    fn pop_peeked(&mut self, head: &Head) {
        self.in_flight[usize::from(head.id)] = true;
        self.next_avail.set(head.position.wrapping_add(1));
        self.counters.chains += 1;
    }

    #[inline(always)]
    fn pass(&mut self, head: &Head, written: u32) -> Result<(), Fault> {
        self.add_used(head, written)?;
        self.next_avail.set(head.position.wrapping_add(1));
        self.counters.chains += 1;
        Ok(())
    }

    #[inline(always)]
    fn disable_kicks(&mut self) -> Result<(), Fault> {
        self.counters.kicks_disabled += 1;
        self.kicks_enabled = false;
        // With `VIRTIO_F_EVENT_IDX` the flags must stay 0 (virtio 1.3, 2.7.10). Leaving
        // `avail_event` unchanged suppresses kicks until the index wraps.
        if self.features.event_idx {
            return Ok(());
        }
        self.ring
            .store_u16(Area::Device, USED_FLAGS, NO_NOTIFY, Relaxed)
    }

    #[inline(always)]
    fn request_kicks(&mut self) -> Result<(), Fault> {
        self.kicks_enabled = true;
        if self.features.event_idx {
            let event_offset = avail_event(self.size);
            self.ring
                .store_u16(Area::Device, event_offset, self.next_avail.get(), Relaxed)?;
        } else {
            self.ring.store_u16(Area::Device, USED_FLAGS, 0, Relaxed)?;
        }
        Ok(())
    }

    #[inline(always)]
    fn flush(&mut self) -> Result<Notify, Fault> {
        let Some((old, index)) = self.publish_used()? else {
            return Ok(Notify::Idle);
        };
        self.decide_interrupt(old, index)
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
        Ok(self.load_avail_idx()? == self.next_avail.get())
    }
}

/// Returns the error for a chain that has not ended after `entries` descriptors, the size of its
/// table. `next` is the link in the last descriptor read.
#[cold]
fn unterminated_chain_error(next: u16, entries: usize) -> ChainError {
    if usize::from(next) < entries {
        ChainError::TooLong
    } else {
        ChainError::NextOutOfRange { next }
    }
}

/// Follows the chain through a private copy of an indirect table.
#[inline(always)]
fn walk_table(table: &[[u64; 2]], mut buffers: Appender<'_>) -> Result<(), ChainError> {
    let mut index = 0;
    for _ in table {
        let entry = table.get(usize::from(index));
        let entry = entry.ok_or(ChainError::NextOutOfRange { next: index })?;
        let descriptor = SplitDescriptor::decode(*entry);
        if descriptor.flags & INDIRECT != 0 {
            return Err(ChainError::NestedIndirect);
        }
        let write = descriptor.flags & WRITE != 0;
        buffers.push(descriptor.address, descriptor.length, write)?;
        if descriptor.flags & NEXT == 0 {
            return Ok(());
        }
        index = descriptor.next;
    }
    Err(unterminated_chain_error(index, table.len()))
}

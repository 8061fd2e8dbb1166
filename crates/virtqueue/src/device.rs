//! The device side of a queue, for both layouts.

use std::fmt;

use crate::chain::{Chain, ChainError};
use crate::config::{ActiveConfig, Layout};
use crate::notify::{Notify, NotifyCounters, Pending};
use crate::packed_device::PackedDevice;
use crate::recovery::Journal;
use crate::serve::Serving;
use crate::split_device::SplitDevice;
use crate::{Fault, Ring};

/// The device side of a virtqueue: pops available descriptor chains, and returns them as used.
///
/// The queue makes no per-chain allocations, and reads each ring entry and descriptor only once. A
/// protocol violation by the driver marks the queue as broken, and later calls return the same
/// error. To recover, reset the device and create a new queue.
///
/// This is the layer below [`Device`](crate::Device), for transports and for VMMs with their own
/// loop. After each kick, pop until `None`, complete each chain, and flush:
///
/// ```
/// use virtqueue::{Chain, features, testing};
///
/// let memory = testing::memory(0x1_0000);
/// let (mut driver, mut queue) =
///     testing::driver_and_device(&memory, features::EVENT_IDX, 8, 0x1000);
/// driver.add(&[], &[testing::segment(0x8000, 4)])?;
/// assert!(driver.publish()?.is_due());
///
/// // The device's handler for a kick:
/// let mut chain = Chain::new(queue.config());
/// while let Some(head) = queue.pop(&mut chain)? {
///     let written = chain.write(&memory, 0, b"pong")?;
///     queue.complete(head, written as u32)?;
/// }
/// if queue.flush()?.is_due() { /* interrupt the guest */ }
/// assert_eq!(driver.take_used()?.map(|used| used.written), Some(4));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct DeviceQueue<R> {
    config: ActiveConfig,
    pub(crate) side: DeviceSide<R>,
    broken: Option<QueueError>,
    /// Whether chains were waiting when kicks were last enabled.
    pub(crate) has_pending: bool,
    /// Whether the queue has failed, and its device will never return the outstanding chains.
    pub(crate) is_abandoned: bool,
    /// Whether requests must return in the order of the available ring.
    pub(crate) is_ordered: bool,
    /// Whether the transport runs rounds continuously, so that they enable no kicks.
    pub(crate) is_polled: bool,
    /// Whether the last round may have left requests for which the driver will not kick.
    pub(crate) is_left_behind: bool,
    /// The highest count of popped chains that a transport has [observed](crate::serving::observe).
    pub(crate) most_chains: u64,
    /// The count of popped chains when a caller last enabled kicks, if one has done that.
    kicks_enabled_at: Option<u64>,
    /// This is `None` before the first round, and during each.
    pub(crate) serving: Option<Box<Serving>>,
    pub(crate) journal: Option<Box<Journal>>,
}

#[derive(Debug)]
pub(crate) enum DeviceSide<R> {
    Split(SplitDevice<R>),
    Packed(PackedDevice<R>),
}

/// The steps of a pop in one layout. With them, a chain that is completed at once needs no record.
pub(crate) trait Side<R: Ring> {
    /// Returns `side`, which must have this layout.
    fn of(side: &mut DeviceSide<R>) -> &mut Self;

    /// Returns whether each popped chain has been completed.
    fn is_idle(&self) -> bool;

    /// Reads the next chain, and leaves it in the ring.
    fn peek(&mut self, chain: &mut Chain) -> Result<Option<Head>, QueueError>;

    /// Pops the chain that has just been peeked. It must not collide with those in flight.
    fn pop_peeked(&mut self, head: &Head);

    /// Pops and completes the chain that has just been peeked in an idle queue.
    fn pass(&mut self, head: &Head, written: u32) -> Result<(), Fault>;

    /// Returns whether the driver has added nothing after the popped chains.
    fn is_empty(&self) -> Result<bool, Fault>;

    fn kicks_enabled(&self) -> bool;

    fn disable_kicks(&mut self) -> Result<(), Fault>;

    /// Enables kicks, without the fence that must follow.
    fn request_kicks(&mut self) -> Result<(), Fault>;

    fn flush(&mut self) -> Result<Notify, Fault>;

    fn ring(&self) -> &R;

    /// The decisions about kicks and about the interrupt each need a fence, so they share one.
    #[inline(always)]
    fn publish_with_kicks(&mut self) -> Result<Notify, Fault> {
        self.request_kicks()?;
        let notify = self.flush()?;
        if notify == Notify::Idle {
            self.ring().fence()?;
        }
        Ok(notify)
    }
}

/// A popped chain. It must be returned with [`DeviceQueue::complete`] or [`DeviceQueue::put_back`].
#[must_use = "a chain that is not completed is lost to the driver"]
#[derive(Debug, PartialEq, Eq)]
pub struct Head {
    pub(crate) id: u16,
    /// The chain's position in the ring. This is a free-running index for a split queue and a slot
    /// number for a packed queue.
    pub(crate) position: u16,
    pub(crate) slots: u16,
    pub(crate) writable: u32,
    /// The chain's entry in the queue's journal, if it has one.
    pub(crate) entry: u16,
}

/// A protocol violation by the driver. The error is sticky: the queue keeps returning it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueueError {
    /// The ring is inaccessible.
    #[error("the ring cannot be reached")]
    Ring(#[from] Fault),
    /// According to `avail.idx`, more chains are in flight than the queue has descriptors.
    #[error("avail.idx jumped to {index} while {next} was next")]
    AvailIndexJump {
        /// The value of `avail.idx`.
        index: u16,
        /// The next entry to read.
        next: u16,
    },
    /// The available ring contains a head index that is outside the descriptor table.
    #[error("head {head} is not below the queue size")]
    HeadOutOfRange {
        /// The out-of-range head index.
        head: u16,
    },
    /// A head or buffer id was made available again before it was used, or the device dropped its
    /// [`KeptRequest`](crate::KeptRequest).
    #[error(
        "head {head} was not returned: the device dropped its request or gave it too large a \
         length, or the driver made it available twice"
    )]
    HeadInFlight {
        /// The head index or buffer ID that is already in flight.
        head: u16,
    },
    /// The number of in-flight descriptors would exceed the size of the packed queue.
    #[error("more descriptors are in flight than the queue has")]
    TooManyInFlight,
    /// A chain is malformed.
    #[error("chain at {head} is malformed")]
    Chain {
        /// The chain's first descriptor.
        head: u16,
        /// How the descriptor chain is malformed.
        source: ChainError,
    },
}

/// Why a chain could not be completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UsedError {
    /// The device claims to have written more bytes than the writable buffers have. The chain stays
    /// in flight.
    #[error("{written} bytes written of {writable} writable")]
    TooLong {
        /// Number of bytes that the device claims to have written.
        written: u32,
        /// Length of the chain's writable buffers.
        writable: u32,
    },
    /// The ring is inaccessible.
    #[error("the ring cannot be reached")]
    Ring(#[from] Fault),
}

/// Counters of the device side.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeviceCounters {
    /// Chains popped.
    pub chains: u64,
    /// Kicks received although the driver was asked not to send any.
    pub kicks_unwanted: u64,
    /// Kicks received while they were enabled.
    pub kicks: u64,
    /// Number of times that kicks were disabled.
    pub kicks_disabled: u64,
    /// Counts of sent and suppressed interrupts.
    pub interrupts: NotifyCounters,
    /// Number of driver errors. At most 1, because the first error stops the queue.
    pub errors: u64,
}

impl DeviceCounters {
    /// Returns the number of flushes that published at least one chain (for a split queue, by
    /// updating `used.idx`). Each such flush either sent or suppressed an interrupt.
    #[must_use]
    pub fn flushes(&self) -> u64 {
        let NotifyCounters {
            sent,
            by_flag,
            by_event,
        } = self.interrupts;
        sent + by_flag + by_event
    }
}

impl Head {
    #[inline(always)]
    pub(crate) fn new(id: u16, position: u16, slots: u16, writable: u64) -> Self {
        Self {
            id,
            position,
            slots,
            entry: id,
            // Cannot saturate: chains of 4 GiB or more are rejected.
            writable: u32::try_from(writable).unwrap_or(u32::MAX),
        }
    }

    /// Returns the chain's id. In a split queue this is the index of the first descriptor. In a
    /// packed queue it is the buffer id, which may be any 16-bit value.
    #[must_use]
    pub fn id(&self) -> u16 {
        self.id
    }
}

impl<R: Ring> DeviceQueue<R> {
    /// Creates the device side of a queue whose rings have just been initialized by the driver.
    ///
    /// `ring` must have been created from the same `config`.
    pub fn new(config: &ActiveConfig, ring: R) -> Self {
        let side = match config.config().layout {
            Layout::Split => DeviceSide::Split(SplitDevice::new(config, ring)),
            Layout::Packed => DeviceSide::Packed(PackedDevice::new(config, ring)),
        };
        Self {
            config: *config,
            side,
            broken: None,
            has_pending: false,
            is_abandoned: false,
            is_ordered: config.config().features.in_order,
            is_polled: false,
            is_left_behind: false,
            most_chains: 0,
            kicks_enabled_at: None,
            serving: None,
            journal: None,
        }
    }

    /// Returns the queue's configuration.
    #[must_use]
    pub fn config(&self) -> &ActiveConfig {
        &self.config
    }

    /// Returns the accessor for the queue's ring memory.
    #[must_use]
    pub fn ring(&self) -> &R {
        match &self.side {
            DeviceSide::Split(side) => &side.ring,
            DeviceSide::Packed(side) => &side.ring,
        }
    }

    /// Replaces the accessor, after the memory map has changed. `ring` must have been created from
    /// the queue's configuration. Chains may be in flight.
    pub fn set_ring(&mut self, ring: R) {
        match &mut self.side {
            DeviceSide::Split(side) => side.ring = ring,
            DeviceSide::Packed(side) => side.ring = ring,
        }
    }

    /// Ignores `WRITE` in the indirect tables of a packed queue, so their buffers are readable.
    /// Call this before serving a queue that the device only reads, such as a transmit queue,
    /// because DPDK's driver leaves `WRITE` set in those tables. The setting is not saved.
    pub fn treat_tables_as_readable(&mut self) {
        if let DeviceSide::Packed(side) = &mut self.side {
            side.table_write_flag = 0;
        }
    }

    /// Tells the queue that its transport runs rounds continuously, so that they enable no kicks.
    pub fn set_polled(&mut self) {
        self.is_polled = true;
    }

    /// Pops the next chain into `chain`. After `None`, the driver kicks for the next chain, unless
    /// kicks are [disabled](Self::disable_kicks).
    ///
    /// # Errors
    ///
    /// Fails if this call or an earlier call found a protocol violation by the driver.
    #[inline(always)]
    pub fn pop(&mut self, chain: &mut Chain) -> Result<Option<Head>, QueueError> {
        loop {
            if let Some(head) = self.take(chain)? {
                return Ok(Some(head));
            }
            // With `VIRTIO_F_EVENT_IDX`, a request for a kick holds for one position only.
            let has_moved = self.kicks_enabled_at != Some(self.counters().chains);
            let is_stale = self.config.config().features.event_idx && has_moved;
            if !is_stale || !self.kicks_enabled() || self.enable_kicks()? == Pending::None {
                return Ok(None);
            }
        }
    }

    /// Like [`pop`](Self::pop), but leaves kicks to the caller.
    #[inline(always)]
    pub(crate) fn take(&mut self, chain: &mut Chain) -> Result<Option<Head>, QueueError> {
        if let Some(error) = self.broken {
            return Err(error);
        }
        let popped = match &mut self.side {
            DeviceSide::Split(side) => side.pop(chain),
            DeviceSide::Packed(side) => side.pop(chain),
        };
        match popped {
            Ok(Some(mut head)) if self.journal.is_some() => {
                head.entry = self.record_pop(head.id, head.position, head.slots)?;
                Ok(Some(head))
            }
            Ok(head) => Ok(head),
            Err(error) => Err(self.fail(error)),
        }
    }

    /// Marks a chain as used. The driver sees it after the next [`flush`](Self::flush).
    ///
    /// `written` is the number of bytes written by the device, from the start of the writable
    /// buffers.
    ///
    /// # Errors
    ///
    /// Fails if `written` exceeds the length of the writable buffers, or if the ring is
    /// inaccessible. If the ring is inaccessible, the chain is lost and the device must be reset
    /// before it completes any more chains.
    ///
    /// # Panics
    ///
    /// Panics if `head` belongs to a different queue. With `VIRTIO_F_IN_ORDER`, also panics if
    /// `head` is not the oldest chain in flight.
    #[expect(clippy::needless_pass_by_value, reason = "a head is given back once")]
    #[inline(always)]
    pub fn complete(&mut self, head: Head, written: u32) -> Result<(), UsedError> {
        if written > head.writable {
            let writable = head.writable;
            return Err(UsedError::TooLong { written, writable });
        }
        if let Some(journal) = &mut self.journal {
            journal.note_completion(head.entry);
        }
        match &mut self.side {
            DeviceSide::Split(side) => side.complete(&head, written),
            DeviceSide::Packed(side) => side.complete(&head, written),
        }
    }

    /// Undoes the most recent pop. To drain a queue without processing its in-flight chains, put
    /// them all back, newest first. The driver does not kick again for these chains.
    ///
    /// # Panics
    ///
    /// Panics if `head` is not the most recently popped chain.
    #[expect(clippy::needless_pass_by_value, reason = "a head is given back once")]
    pub fn put_back(&mut self, head: Head) {
        match &mut self.side {
            DeviceSide::Split(side) => side.put_back(&head),
            DeviceSide::Packed(side) => side.put_back(&head),
        }
        if let Some(journal) = &mut self.journal {
            journal.erase(head.entry);
        }
    }

    /// Publishes all completed chains to the driver at once, and returns whether to interrupt it.
    ///
    /// # Errors
    ///
    /// Fails if the ring is inaccessible.
    #[inline(always)]
    pub fn flush(&mut self) -> Result<Notify, Fault> {
        if self.journal.is_some() {
            return match self.flush_without_interrupt()? {
                true => self.needs_interrupt(),
                false => Ok(Notify::Idle),
            };
        }
        match &mut self.side {
            DeviceSide::Split(side) => side.flush(),
            DeviceSide::Packed(side) => side.flush(),
        }
    }

    /// Publishes all completed chains like [`flush`](Self::flush), but defers the interrupt
    /// decision to [`needs_interrupt`](Self::needs_interrupt). Returns whether any chains were
    /// published.
    ///
    /// Deferring the decision saves the interrupt if a polling driver consumes the chains first.
    ///
    /// # Errors
    ///
    /// Fails if the ring is inaccessible.
    pub fn flush_without_interrupt(&mut self) -> Result<bool, Fault> {
        let used = self.state_with_chains_in_flight().next_used;
        if let Some(journal) = &mut self.journal {
            journal.prepare(used);
        }
        let has_published = match &mut self.side {
            DeviceSide::Split(side) => side.publish(),
            DeviceSide::Packed(side) => side.publish(),
        }?;
        if let Some(journal) = &mut self.journal {
            journal.commit(used);
        }
        Ok(has_published)
    }

    /// Returns whether the driver needs an interrupt for the chains published by
    /// [`flush_without_interrupt`](Self::flush_without_interrupt). With `VIRTIO_F_EVENT_IDX`, the
    /// interrupt is suppressed if the driver's event index shows that it has already seen them.
    ///
    /// # Errors
    ///
    /// Fails if the ring is inaccessible.
    pub fn needs_interrupt(&mut self) -> Result<Notify, Fault> {
        match &mut self.side {
            DeviceSide::Split(side) => side.needs_interrupt(),
            DeviceSide::Packed(side) => side.needs_interrupt(),
        }
    }

    /// Asks the driver not to send kicks. This is a hint: some may still arrive.
    ///
    /// # Errors
    ///
    /// Fails if the ring is inaccessible.
    #[inline(always)]
    pub fn disable_kicks(&mut self) -> Result<(), Fault> {
        match &mut self.side {
            DeviceSide::Split(side) => side.disable_kicks(),
            DeviceSide::Packed(side) => side.disable_kicks(),
        }
    }

    /// Asks the driver to kick when it adds the next chain. It is safe to wait for that kick only
    /// if this returns [`Pending::None`].
    ///
    /// # Errors
    ///
    /// Fails if this call or an earlier call found a protocol violation by the driver.
    pub fn enable_kicks(&mut self) -> Result<Pending, QueueError> {
        if let Some(error) = self.broken {
            return Err(error);
        }
        let fenced = self.request_kicks().and_then(|()| self.ring().fence());
        let pending = fenced
            .map_err(QueueError::from)
            .and_then(|()| self.pending());
        pending.map_err(|error| self.fail(error))
    }

    /// The first half of [`enable_kicks`](Self::enable_kicks). A fence and
    /// [`pending`](Self::pending) must follow. The driver adds a chain and then checks whether to
    /// kick, so the fence ensures that either it sees our request or we see its chain.
    #[inline(always)]
    pub(crate) fn request_kicks(&mut self) -> Result<(), Fault> {
        self.kicks_enabled_at = Some(self.counters().chains);
        match &mut self.side {
            DeviceSide::Split(side) => side.request_kicks(),
            DeviceSide::Packed(side) => side.request_kicks(),
        }
    }

    #[inline(always)]
    pub(crate) fn pending(&mut self) -> Result<Pending, QueueError> {
        let pending = match &self.side {
            DeviceSide::Split(side) => side.pending(),
            DeviceSide::Packed(side) => side.pending(),
        };
        self.has_pending = matches!(pending, Ok(Pending::More));
        pending
    }

    /// Returns the position of the oldest chain in flight, if chains are completed in order.
    #[inline(always)]
    pub(crate) fn used_position(&self) -> u16 {
        match &self.side {
            DeviceSide::Split(side) => side.positions()[1],
            DeviceSide::Packed(side) => side.next_used.slot(),
        }
    }

    /// Counts a received kick.
    pub fn count_kick(&mut self) {
        let wanted = self.kicks_enabled();
        let counters = self.counters_mut();
        counters.kicks += u64::from(wanted);
        counters.kicks_unwanted += u64::from(!wanted);
    }

    /// Returns the driver error that stopped the queue, if any.
    #[must_use]
    pub fn error(&self) -> Option<QueueError> {
        self.broken
    }

    /// Returns the counters accumulated since the queue was created.
    #[must_use]
    pub fn counters(&self) -> &DeviceCounters {
        match &self.side {
            DeviceSide::Split(side) => &side.counters,
            DeviceSide::Packed(side) => &side.counters,
        }
    }

    /// Returns the number of chains (split queue) or descriptors (packed queue) that have been
    /// popped but not yet returned to the driver. This includes unflushed completions. It
    /// becomes 0 when a [`Runner`](crate::Runner) has drained a failed queue.
    #[must_use]
    pub fn outstanding(&self) -> u16 {
        match &self.side {
            _ if self.is_abandoned => 0,
            DeviceSide::Split(side) => side.outstanding(),
            DeviceSide::Packed(side) => side.outstanding(),
        }
    }

    pub(crate) fn kicks_enabled(&self) -> bool {
        match &self.side {
            DeviceSide::Split(side) => side.kicks_enabled,
            DeviceSide::Packed(side) => side.kicks_enabled,
        }
    }

    #[inline(always)]
    fn counters_mut(&mut self) -> &mut DeviceCounters {
        match &mut self.side {
            DeviceSide::Split(side) => &mut side.counters,
            DeviceSide::Packed(side) => &mut side.counters,
        }
    }

    /// Stops the queue, and returns its first error.
    #[cold]
    pub(crate) fn fail(&mut self, error: QueueError) -> QueueError {
        if let Some(first) = self.broken {
            return first;
        }
        log::debug!("the queue is stopped until a reset: {error:?}");
        self.counters_mut().errors += 1;
        self.broken = Some(error);
        error
    }

    /// If the queue has failed on an indirect table outside memory and `can_retry` agrees, clears
    /// the error and returns `true`. The next pop then reads that chain again.
    #[cfg(all(feature = "vhost-user-backend", target_os = "linux"))]
    pub(crate) fn undo_table_fault_if(&mut self, can_retry: impl FnOnce() -> bool) -> bool {
        match self.broken {
            Some(QueueError::Chain {
                source: ChainError::Fault(Fault::Table { .. }),
                ..
            }) if can_retry() => {}
            _ => return false,
        }
        self.counters_mut().errors -= 1;
        self.broken = None;
        true
    }
}

impl<R> fmt::Debug for DeviceQueue<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeviceQueue")
            .field("config", &self.config)
            .field("broken", &self.broken)
            .finish_non_exhaustive()
    }
}

/// Panic message for a chain that cannot be put back.
pub(crate) const PUT_BACK_ORDER_MESSAGE: &str = "the chain that was popped last is put back";

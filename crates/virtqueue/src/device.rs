//! The device side of a queue, for both layouts.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::chain::{Chain, ChainError};
use crate::config::{ActiveConfig, Layout};
use crate::notify::{Notify, NotifyCounters, Pending};
use crate::packed_device::PackedDevice;
use crate::split_device::SplitDevice;
use crate::{Fault, Ring};

/// The device side of a virtqueue: pops available descriptor chains, and returns them as used.
///
/// ```text
/// pop, pop, ...   ->  complete, complete, ...  ->  flush  ->  interrupt if Notify::Send
/// enable_kicks    ->  Pending::None: sleep until the driver kicks
/// ```
///
/// The queue makes no per-chain allocations, and reads each ring entry and descriptor only once. A
/// protocol violation by the driver marks the queue as broken, and later calls return the same
/// error. To recover, reset the device and create a new queue.
///
/// This is the layer below [`QueueServer`](crate::QueueServer) and [`Request`](crate::Request). A
/// device uses it directly only if neither fits, as when one packet spans several chains.
///
/// ```
/// use virtqueue::{Chain, Pending, testing};
///
/// let memory = testing::memory(0x1_0000);
/// let (mut driver, mut queue) = testing::driver_and_device(&memory, 0, 8, 0x1000);
/// driver.add(&[], &[testing::segment(0x8000, 4)])?;
/// assert!(driver.publish()?.is_due());
///
/// // The device's handler for a kick:
/// let mut chain = Chain::new(queue.config());
/// loop {
///     queue.disable_kicks()?;
///     while let Some(head) = queue.pop(&mut chain)? {
///         let written = chain.write(&memory, 0, b"pong")?;
///         queue.complete(head, written as u32)?;
///     }
///     if queue.flush()?.is_due() { /* interrupt the guest */ }
///     // A chain may have arrived while kicks were disabled.
///     if queue.enable_kicks()? == Pending::None {
///         break;
///     }
/// }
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
    /// Tells this queue from one that replaces it.
    pub(crate) serial: u64,
}

#[derive(Debug)]
pub(crate) enum DeviceSide<R> {
    Split(SplitDevice<R>),
    Packed(PackedDevice<R>),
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
    /// [`Request`](crate::Request).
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
        static NEXT_SERIAL: AtomicU64 = AtomicU64::new(0);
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
            serial: NEXT_SERIAL.fetch_add(1, Ordering::Relaxed),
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

    /// Pops the next chain into `chain`; returns `None` if there is none.
    ///
    /// # Errors
    ///
    /// Fails if this call or an earlier call found a protocol violation by the driver.
    #[inline(always)]
    pub fn pop(&mut self, chain: &mut Chain) -> Result<Option<Head>, QueueError> {
        if let Some(error) = self.broken {
            return Err(error);
        }
        let popped = match &mut self.side {
            DeviceSide::Split(side) => side.pop(chain),
            DeviceSide::Packed(side) => side.pop(chain),
        };
        match popped {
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
    }

    /// Processes up to `limit` available chains and returns how many were processed. Each chain is
    /// passed to `device`, which returns the number of bytes it wrote, and is then completed. This
    /// is faster than calling `pop` and `complete` in a loop.
    ///
    /// Use this for devices that handle one chain at a time. Chains that arrive during the call are
    /// detected by [`enable_kicks`](Self::enable_kicks) or by the next call.
    ///
    /// # Errors
    ///
    /// Fails if this call or an earlier call found a protocol violation by the driver. Chains
    /// processed before the violation remain completed.
    ///
    /// # Panics
    ///
    /// Panics if `device` returns more than the chain's writable length. With `VIRTIO_F_IN_ORDER`,
    /// also panics if previously popped chains are still in flight.
    #[inline(always)]
    pub fn serve(
        &mut self,
        chain: &mut Chain,
        limit: u16,
        device: impl FnMut(&Chain) -> u32,
    ) -> Result<u16, QueueError> {
        if let Some(error) = self.broken {
            return Err(error);
        }
        let served = match &mut self.side {
            DeviceSide::Split(side) => side.serve(chain, limit, device),
            DeviceSide::Packed(side) => side.serve(chain, limit, device),
        };
        match served {
            Ok(served) => Ok(served),
            Err(error) => Err(self.fail(error)),
        }
    }

    /// Publishes all completed chains to the driver at once, and returns whether to interrupt it.
    ///
    /// # Errors
    ///
    /// Fails if the ring is inaccessible.
    #[inline(always)]
    pub fn flush(&mut self) -> Result<Notify, Fault> {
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
        match &mut self.side {
            DeviceSide::Split(side) => side.publish(),
            DeviceSide::Packed(side) => side.publish(),
        }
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
    pub fn disable_kicks(&mut self) -> Result<(), Fault> {
        self.counters_mut().kicks_disabled += 1;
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
        let pending = match &mut self.side {
            DeviceSide::Split(side) => side.enable_kicks(),
            DeviceSide::Packed(side) => side.enable_kicks(),
        };
        self.has_pending = pending == Ok(Pending::More);
        pending.map_err(|error| self.fail(error))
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
    /// becomes 0 when an [`AsyncServer`](crate::AsyncServer) has drained a failed queue.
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

    #[cold]
    pub(crate) fn fail(&mut self, error: QueueError) -> QueueError {
        log::debug!("the queue is stopped until a reset: {error:?}");
        self.counters_mut().errors += 1;
        self.broken = Some(error);
        error
    }

    /// If the queue has failed on an indirect table outside memory and `can_retry` agrees, clears
    /// the error and returns `true`. The next pop then reads that chain again.
    #[cfg(all(feature = "vhost-user-backend", target_os = "linux"))]
    pub(crate) fn undo_table_fault_if(&mut self, can_retry: impl FnOnce() -> bool) -> bool {
        let head = match self.broken {
            Some(QueueError::Chain {
                head,
                source: ChainError::Fault(Fault::Table { .. }),
            }) if can_retry() => head,
            _ => return false,
        };
        // A packed queue records a chain only after it has read all of it.
        if let DeviceSide::Split(side) = &mut self.side {
            side.in_flight[usize::from(head)] = false;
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

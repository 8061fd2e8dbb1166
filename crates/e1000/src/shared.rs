//! A thread-safe wrapper for sharing an adapter between vCPU threads and an I/O thread.

use parking_lot::{Mutex, MutexGuard};
use vm_memory::GuestMemory;

use crate::backend::{Backend, PollStatus};
use crate::device::E1000;

/// The services that a [`SharedE1000`] needs from the VMM: a clock, wakeups and an interrupt line.
///
/// These methods are called with the adapter's lock held, so that interrupt line changes arrive in
/// order. They must not call back into the adapter or wait for a thread that does.
pub trait Host: Send + Sync {
    /// Returns monotonic time in nanoseconds. The epoch is arbitrary.
    fn now(&self) -> u64;

    /// Asks the I/O thread to call [`SharedE1000::poll`], for example by signalling an eventfd.
    ///
    /// The adapter calls this when it has frames to send, when buffers become available for a
    /// blocked frame, or when its next deadline moves earlier. There is at most one call between
    /// two polls.
    fn wake(&self);

    /// Sets the level of INTA#, which starts low. For an irqfd or MSI, signal if `level` is true.
    /// A level-triggered irqfd also needs [`SharedE1000::resample`].
    fn set_interrupt(&self, level: bool);
}

/// A thread-safe [`E1000`] that implements `DeviceMmio` for BAR 0 and `DevicePio` for BAR 1.
///
/// vCPU threads only access registers. All DMA happens in [`poll`](Self::poll), which the VMM's I/O
/// thread calls after [`Host::wake`], a timeout, or an event of its backend. TDT cannot be an
/// ioeventfd, because the adapter needs the written value.
///
/// ```
/// use std::sync::{Arc, mpsc};
/// use std::time::{Duration, Instant};
///
/// use e1000::descriptor::{CMD_EOP, CMD_RS, LegacyDescriptor};
/// use e1000::registers::{ICR_TXDW, IMS, TCTL, TCTL_EN, TDBAL, TDLEN, TDT};
/// use e1000::vm_device::bus::{MmioAddress, MmioRange};
/// use e1000::vm_device::device_manager::{IoManager, MmioManager};
/// use e1000::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
/// use e1000::{Compat, E1000, E1000Config, FrameQueues, Host, SharedE1000};
///
/// // On KVM, the channels are an eventfd and an irqfd.
/// struct Vmm { start: Instant, wake: mpsc::Sender<()>, irq: mpsc::Sender<bool> }
///
/// impl Host for Vmm {
///     fn now(&self) -> u64 { self.start.elapsed().as_nanos() as u64 }
///     fn wake(&self) { self.wake.send(()).ok(); }
///     fn set_interrupt(&self, level: bool) { self.irq.send(level).ok(); }
/// }
///
/// const BAR: u64 = 0xfeb0_0000;
/// let memory: GuestMemoryMmap = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x4000)])?;
/// let ((wake, wakeups), (irq, levels)) = (mpsc::channel(), mpsc::channel());
/// let nic = E1000::new(E1000Config { mac: [2, 0, 0, 0, 0, 1], compat: Compat::Datasheet });
/// let nic = Arc::new(SharedE1000::new(nic, Vmm { start: Instant::now(), wake, irq }));
/// let mut bus = IoManager::new();
/// bus.register_mmio(MmioRange::new(MmioAddress(BAR), E1000::MEMORY_LENGTH)?, nic.clone())?;
///
/// let dma = memory.clone();
/// let io_thread = std::thread::spawn(move || {
///     let mut network = FrameQueues::new(64);
///     loop {
///         let status = nic.poll(&dma, &mut network);
///         if let Some(frame) = network.sent.pop_front() {
///             return frame;
///         }
///         wakeups.recv_timeout(status.timeout.unwrap_or(Duration::MAX)).ok();
///     }
/// });
///
/// // This thread is the vCPU.
/// let command = CMD_EOP | CMD_RS;
/// let descriptor =
///     LegacyDescriptor { address: 0x2000, length: 60, command, ..Default::default() };
/// memory.write_obj(descriptor.to_bytes(), GuestAddress(0x1000))?;
/// let writes = [(IMS, ICR_TXDW), (TDBAL, 0x1000), (TDLEN, 128), (TCTL, TCTL_EN), (TDT, 1)];
/// for (offset, value) in writes {
///     bus.mmio_write(MmioAddress(BAR + u64::from(offset)), &value.to_le_bytes())?;
/// }
/// assert!(levels.recv()?);
/// assert_eq!(io_thread.join().unwrap(), [0; 60]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct SharedE1000<H> {
    inner: Mutex<Inner>,
    host: H,
}

#[derive(Debug)]
struct Inner {
    nic: E1000,
    is_bus_master: bool,
    /// The interrupt level most recently passed to `Host::set_interrupt`.
    level: bool,
    /// What the I/O thread is waiting for, or `None` if it has been woken and has not polled yet.
    waiting: Option<WaitState>,
}

/// The conditions that the I/O thread has been waiting for since its last poll.
#[derive(Clone, Copy, Debug, Default)]
struct WaitState {
    deadline: Option<u64>,
    tx_blocked: bool,
    /// The length of the incoming frame that is waiting for receive buffers.
    rx_blocked: Option<usize>,
}

impl<H: Host> SharedE1000<H> {
    /// Wraps `nic`, and rebases its timers to the clock of `host`. If a restored adapter has
    /// pending work or an asserted interrupt, `host` is notified immediately.
    pub fn new(mut nic: E1000, host: H) -> Self {
        nic.rebase_clock(host.now());
        let inner = Mutex::new(Inner {
            nic,
            is_bus_master: true,
            level: false,
            waiting: Some(WaitState::default()),
        });
        let shared = Self { inner, host };
        shared.notify(&mut shared.lock());
        shared
    }

    /// Returns the host that was passed to [`new`](Self::new).
    pub fn host(&self) -> &H {
        &self.host
    }

    /// Runs expired timers and exchanges frames like [`E1000::poll`]. If [`Host::wake`] signals an
    /// event, clear that event before this call. Clearing it afterwards could lose a wakeup.
    ///
    /// The adapter's lock is held during the poll, so `backend` must not call back into the
    /// adapter.
    pub fn poll<M: GuestMemory + ?Sized>(
        &self,
        memory: &M,
        backend: &mut dyn Backend,
    ) -> PollStatus {
        let mut inner = self.lock();
        let status = if inner.is_bus_master {
            inner.nic.poll(memory, backend)
        } else {
            PollStatus {
                tx_blocked: false,
                rx_blocked: backend.peek().is_some(),
                timeout: inner.nic.time_to_deadline(),
            }
        };
        let blocked_frame = status.rx_blocked.then(|| {
            backend
                .peek()
                .map_or(0, |frame| inner.nic.buffered_length(frame))
        });
        inner.waiting = Some(WaitState {
            deadline: inner.nic.next_deadline(),
            tx_blocked: status.tx_blocked,
            rx_blocked: blocked_frame,
        });
        self.notify(&mut inner);
        status
    }

    /// Signals the interrupt again if it is still asserted. Call this when the resamplefd of a
    /// level-triggered irqfd fires, because KVM has then lowered the line.
    pub fn resample(&self) {
        let mut inner = self.lock();
        // Record the line as low, so that `notify` asserts it again.
        inner.level &= !inner.nic.interrupt();
        self.notify(&mut inner);
    }

    /// Sets the bus master enable bit of the PCI command register; the default is enabled. While it
    /// is disabled there is no DMA, and frames stay queued in both directions.
    pub fn set_bus_master(&self, is_enabled: bool) {
        let mut inner = self.lock();
        inner.is_bus_master = is_enabled;
        self.notify(&mut inner);
    }

    /// Locks the adapter and passes it to `access`, for example to save or reset it. Afterwards,
    /// updates the interrupt line and wakes the I/O thread if needed.
    pub fn with<T>(&self, access: impl FnOnce(&mut E1000) -> T) -> T {
        let mut inner = self.lock();
        let result = access(&mut inner.nic);
        self.notify(&mut inner);
        result
    }

    /// Locks the adapter and updates its clock, so that register writes start timers at the current
    /// time.
    fn lock(&self) -> MutexGuard<'_, Inner> {
        let mut inner = self.inner.lock();
        inner.nic.advance(self.host.now());
        inner
    }

    fn notify(&self, inner: &mut Inner) {
        let nic = &inner.nic;
        if inner.level != nic.interrupt() {
            inner.level = nic.interrupt();
            self.host.set_interrupt(inner.level);
        }
        let Some(waiting) = &mut inner.waiting else {
            return;
        };
        // A reset or a write to TDH discards the blocked frame, so stop waiting for the backend.
        waiting.tx_blocked &= nic.has_work() && nic.blocked.is_some();
        let can_transmit = nic.has_work() && !waiting.tx_blocked;
        let can_receive = waiting
            .rx_blocked
            .is_some_and(|length| nic.can_receive(length));
        let has_earlier_deadline = nic
            .next_deadline()
            .is_some_and(|new| waiting.deadline.is_none_or(|known| new < known));
        if has_earlier_deadline || inner.is_bus_master && (can_transmit || can_receive) {
            inner.waiting = None;
            self.host.wake();
        }
    }
}

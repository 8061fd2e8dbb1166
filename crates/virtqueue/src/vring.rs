//! Our queue as the vring of a daemon on rust-vmm's `vhost-user-backend`.
//!
//! The crate's `doc/vhost-user-backend.md` shows how to replace `VringRwLock` with it.

mod devices;
mod dirty_log;
mod framework;
mod life_cycle;
mod missing_memory;
mod requests;
mod timer;

use std::fs::File;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, RwLockReadGuard, RwLockWriteGuard, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;
use std::{fmt, io, mem, thread};

use parking_lot::{Condvar, Mutex, MutexGuard};
use vhost_user_backend::{VringRwLock, VringState, VringStateGuard, VringStateMutGuard, VringT};
use virtio_queue::Error as VirtioQueueError;
use vm_memory::{GuestMemoryAtomic, GuestMemoryMmap};

use crate::QueueError;
use crate::kept::Returns;
use crate::recovery::RecoveryError;
use crate::state::RestoreError;
use framework::FrameworkThread;
use life_cycle::LifeCycle;
use missing_memory::MissingMemory;

#[doc(hidden)]
pub use dirty_log::RegionLog;
pub use dirty_log::{DirtyLog, VringBitmap};

/// The guest memory of a `vhost-user-backend` daemon.
pub type Memory<B = ()> = GuestMemoryAtomic<GuestMemoryMmap<B>>;

/// A request that was popped from a [`Vring`].
pub type Request<B = ()> = crate::KeptRequest<Memory<B>>;

type Map<B> = Arc<GuestMemoryMmap<B>>;
type Locked<'s, B> = MutexGuard<'s, LifeCycle<B>>;

/// How often a stop that waits for requests is reported.
const STOP_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// How long the disabling of a ring waits for one more request of a device that never asks
/// [`Vring::is_stopping`].
///
/// Such a device may hold requests until the backend's `stop_vring`. QEMU and Cloud Hypervisor
/// disable a ring before they stop it, so an unlimited wait would keep that call from happening.
const DISABLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the worker thread pauses for a kick that it must leave to another daemon.
const FOREIGN_KICK_PAUSE: Duration = Duration::from_millis(1);

/// A vring for `VhostUserBackend::Vring`. `B` is the backend's bitmap: `()` or [`DirtyLog`].
///
/// The ring follows the framework's life cycle:
///
/// - It yields requests only while it is started and enabled.
/// - When the front end disables, stops or resets it, the ring waits for the device's requests. A
///   device that holds some indefinitely returns them when [told to](Self::is_stopping).
/// - When the front end disconnects, the ring cancels its requests and leaves them to a successor.
/// - It returns requests in the order in which it has yielded them. After a crash of the daemon, a
///   split ring therefore yields exactly those that the driver has not got back.
/// - A new memory table takes effect at once, while requests in flight keep their mappings. The
///   backend [waits for those in removed memory](Self::drain_removed_memory).
/// - A ring or a request outside the memory table waits up to two seconds for a new region.
/// - A driver's error stops the ring, and is signalled through the error eventfd.
///
/// Run a device with [`serve`](Self::serve), or take requests with [`pop`](Self::pop).
/// The `virtio_queue::Queue` behind `get_ref` and `get_mut`
/// does not know where the ring is, so every use of it fails, as does `add_used`.
pub struct Vring<B: VringBitmap = ()>(Arc<Shared<B>>);

struct Shared<B: VringBitmap> {
    /// The framework reads the kick eventfd and the ring's flags from this type, which has no
    /// public constructor.
    settings: VringRwLock<Memory<B>>,
    memory: Memory<B>,
    requests: Arc<Returns>,
    life_cycle: Mutex<LifeCycle<B>>,
    missing_memory: Arc<MissingMemory<B>>,
    /// What [`Vring::serve`] keeps between its calls, in the first of the device's rings.
    schedule: OnceLock<devices::Schedule>,
    /// Signalled when a request is returned while the ring is not active.
    returned: Condvar,
    /// Whether the backend has ever called `pop` or `serve`.
    is_ported: AtomicBool,
    /// Whether the backend has ever called `is_stopping`.
    is_told_of_stops: AtomicBool,
    /// Whether a worker thread has ever read a kick.
    has_worker: AtomicBool,
    /// Counts this ring among those of its daemon.
    _first_map: Weak<GuestMemoryMmap<B>>,
}

/// Why a [`Vring`] has stopped yielding requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VringError {
    /// The front end's settings are invalid.
    #[error("the vring cannot be started")]
    Start(#[from] RestoreError),
    /// The driver violated the queue protocol, or the device dropped a request.
    #[error("the vring is broken until the front end restarts it")]
    Queue(#[from] QueueError),
    /// The position at which the previous daemon has left a packed ring is unknown, or another
    /// daemon serves the ring.
    #[error("the vring cannot be resumed")]
    Recovery(#[from] RecoveryError),
    /// The backend has called `get_mut`, but never [`Vring::pop`]. The first pop ends the error.
    #[error(
        "the backend uses the virtio-queue behind Vring::get_mut, which yields no requests: take \
         them with Vring::pop, and return them with Request::complete"
    )]
    IncompletePort,
    /// The backend has not called [`Vring::set_features`]. That call ends the error.
    #[error("the vring's features are unknown: pass them to Vring::set_features before Vring::pop")]
    UnknownFeatures,
    /// A migration would miss the device's writes to some memory.
    #[error(
        "the dirty log does not cover all memory: cancel the migration, and restart the vring with \
         a log of sufficient size"
    )]
    LogTooSmall,
    /// The front end has sent no eventfd for kicks.
    #[error("vhost-user-backend cannot poll a vring: make the front end send an eventfd for kicks")]
    NoKick,
    /// The front end has removed memory that a request was using, and was not made to wait.
    #[error(
        "a request was using memory that the front end has removed: call \
         Vring::drain_removed_memory in the backend's update_memory"
    )]
    MemoryRemoved,
    /// The device has returned a request after the front end was told that the ring is disabled.
    #[error(
        "a request may have accessed guest memory while its vring was disabled: call \
         Vring::is_stopping in the backend's handle_event, so that disabling waits for all requests"
    )]
    LateRequest,
    /// The framework's worker thread has ended while the front end was using the ring.
    #[error(
        "the vring is no longer served, because its worker thread has ended: handle_event must not \
         return an error, unless the daemon then exits"
    )]
    WorkerEnded,
}

impl<B: VringBitmap> Vring<B> {
    /// Returns the next request. If the handler returns before it has got `None`, the framework
    /// calls it again.
    #[must_use]
    pub fn pop(&self) -> Option<Request<B>> {
        let mut life_cycle = self.0.life_cycle.lock();
        if !self.0.is_ported.swap(true, Ordering::Relaxed) {
            (life_cycle.error).take_if(|error| *error == VringError::IncompletePort);
        }
        life_cycle.pop()
    }

    /// Returns each request as soon as it is completed. A device needs this if a request can wait
    /// for a later one, as one for a file lock does. Call it before the first `pop`.
    ///
    /// Nothing then records which requests are in flight. A daemon that takes over a ring with
    /// unreturned requests, after a crash or a migration, therefore stops it with an error.
    pub fn allow_overtaking(&self) {
        self.0.life_cycle.lock().allows_overtaking = true;
    }

    /// Calls `work`, and publishes the requests that are completed in the meantime together, with
    /// at most one interrupt. This delays other threads' completions too.
    ///
    /// Pop in a batch if you complete requests in `handle_event`. Otherwise a busy driver keeps
    /// that call from returning, and the front end's messages wait for the backend's lock.
    pub fn batch<T>(&self, work: impl FnOnce() -> T) -> T {
        self.0.requests.batch(work)
    }

    /// Sets the features that the driver has accepted, which the framework passes only to the
    /// backend. Call this before `pop`, or the ring stops with an error. Repeating the call has no
    /// effect.
    pub fn set_features(&self, features: u64) {
        self.0.life_cycle.lock().set_features(features);
    }

    /// Returns whether the front end has disabled, stopped or left the ring, or the ring waits for
    /// cancelled requests. The device must then return the requests that it would otherwise hold
    /// indefinitely, such as receive buffers. The backend's `handle_event` is called for that.
    ///
    /// Every backend should ask this there. For one that never does, disabling waits only two
    /// seconds, and a later request stops the ring with [`VringError::LateRequest`].
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0.is_told_of_stops.store(true, Ordering::Relaxed);
        self.0.life_cycle.lock().is_stopping()
    }

    /// If requests use memory that the front end is removing, waits until the device has returned
    /// all its requests. Call this in the backend's `update_memory`, whose return confirms the
    /// removal. First return the requests that wait for input or need the backend's lock.
    pub fn drain_removed_memory(&self) {
        let mut life_cycle = self.0.life_cycle.lock();
        if !life_cycle.take_removed_memory() {
            if life_cycle.is_active() {
                // The driver does not kick for the requests that the device has just put back.
                self.0.missing_memory.kick();
            }
            return;
        }
        let was_enabled = mem::replace(&mut life_cycle.is_enabled, false);
        self.0.missing_memory.kick();
        life_cycle.is_removal_pending = true;
        let mut life_cycle = self.0.drain_fully(life_cycle);
        life_cycle.is_removal_pending = false;
        if was_enabled {
            self.0.enable(life_cycle);
        }
    }

    /// Cancels the requests in flight, and forgets the ring until the front end sets it up again.
    ///
    /// Call this in `reset_device` if the backend offers the protocol feature `RESET_DEVICE`, since
    /// the framework then only disables the ring. If the device still holds requests at that
    /// point, finish their I/O before returning.
    pub fn reset(&self) {
        self.0.life_cycle.lock().forget_ring();
    }

    /// Returns the number of requests that the device holds, including cancelled ones.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.0.requests.in_flight()
    }

    /// Returns the error that has stopped the ring, until the front end restarts it.
    #[must_use]
    pub fn error(&self) -> Option<VringError> {
        self.0.life_cycle.lock().error
    }
}

impl<B: VringBitmap> Shared<B> {
    /// Waits until the device has returned its requests, and publishes them. The second result is
    /// `false` if the device has returned none for `timeout`. The ring must not be active.
    fn drain<'s>(&self, mut life_cycle: Locked<'s, B>, timeout: Duration) -> (Locked<'s, B>, bool) {
        while !life_cycle.drain() {
            if self.returned.wait_for(&mut life_cycle, timeout).timed_out() {
                let is_drained = life_cycle.drain();
                return (life_cycle, is_drained);
            }
        }
        (life_cycle, true)
    }

    /// Like [`drain`](Self::drain), without a timeout.
    fn drain_fully<'s>(&self, mut life_cycle: Locked<'s, B>) -> Locked<'s, B> {
        loop {
            let is_drained;
            (life_cycle, is_drained) = self.drain(life_cycle, STOP_WARNING_INTERVAL);
            if is_drained {
                return life_cycle;
            }
            log::warn!(
                "the front end waits until the device has returned {} requests of a vring: return \
                 those that wait for input when Vring::is_stopping",
                self.requests.in_flight()
            );
        }
    }

    fn enable(&self, mut life_cycle: Locked<'_, B>) {
        life_cycle.has_late_requests = false;
        if !mem::replace(&mut life_cycle.is_enabled, true) {
            life_cycle.publish();
            // The drain has put requests back into the ring, for which the driver does not kick.
            self.missing_memory.kick();
        }
    }

    fn disable(&self) -> Locked<'_, B> {
        let mut life_cycle = self.life_cycle.lock();
        if !mem::replace(&mut life_cycle.is_enabled, false) {
            return life_cycle;
        }
        if self.requests.in_flight() > 0 {
            // The framework still handles kicks, so the device can see that the ring is stopping.
            self.missing_memory.kick();
        }
        let (mut life_cycle, is_drained) = self.drain(life_cycle, DISABLE_TIMEOUT);
        if is_drained {
            return life_cycle;
        }
        if self.is_told_of_stops.load(Ordering::Relaxed) {
            return self.drain_fully(life_cycle);
        }
        log::warn!(
            "a vring is disabled while its device holds {} requests: call Vring::is_stopping in \
             the backend's handle_event, and return those that wait for input when it is true",
            self.requests.in_flight()
        );
        life_cycle.has_late_requests = true;
        life_cycle
    }
}

impl<B: VringBitmap> framework::ThreadEnd for Shared<B> {
    fn thread_ended(&self, thread: FrameworkThread) {
        let mut life_cycle = self.life_cycle.lock();
        match thread {
            FrameworkThread::Connection => life_cycle.disconnect(),
            FrameworkThread::Worker if life_cycle.is_disconnected => {}
            FrameworkThread::Worker => life_cycle.fail(VringError::WorkerEnded),
        }
    }
}

/// Publishes a vring's completions on the thread that has completed them.
struct Publisher<B: VringBitmap>(Weak<Shared<B>>);

impl<B: VringBitmap> Wake for Publisher<B> {
    fn wake(self: Arc<Self>) {
        if let Some(shared) = self.0.upgrade() {
            let mut life_cycle = shared.life_cycle.lock();
            // The front end may have copied the memory of a ring that is not active, so only a
            // message that it is still waiting for may publish there.
            if life_cycle.is_active() {
                life_cycle.publish();
            } else {
                life_cycle.note_inactive_return();
                shared.returned.notify_all();
            }
        }
    }
}

/// Returns a second descriptor for the ring's own use, so that a completion needs no lock on the
/// framework's state, which a backend may hold at that moment.
fn duplicate(file: Option<&File>) -> Option<File> {
    let duplicate = file?.try_clone();
    let report = |error: &io::Error| log::error!("cannot keep a vring's eventfd: {error}");
    duplicate.inspect_err(report).ok()
}

fn signal(mut eventfd: &File) -> io::Result<()> {
    match eventfd.write_all(&1_u64.to_ne_bytes()) {
        // The counter or pipe is full, so the reader has a notification pending.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
        result => result,
    }
}

impl<'a, B: VringBitmap> VringStateGuard<'a, Memory<B>> for Vring<B> {
    type G = RwLockReadGuard<'a, VringState<Memory<B>>>;
}

impl<'a, B: VringBitmap> VringStateMutGuard<'a, Memory<B>> for Vring<B> {
    type G = RwLockWriteGuard<'a, VringState<Memory<B>>>;
}

impl<B: VringBitmap> VringT<Memory<B>> for Vring<B> {
    fn new(memory: Memory<B>, max_queue_size: u16) -> Result<Self, VirtioQueueError> {
        let settings = VringRwLock::new(memory.clone(), max_queue_size)?;
        framework::hide_ring(&mut settings.get_mut())?;
        dirty_log::add_placeholder(&memory);
        let first_map = framework::count_ring(&memory)?;
        Ok(Self(Arc::new_cyclic(|shared| {
            let publisher = Waker::from(Arc::new(Publisher(shared.clone())));
            let requests = Returns::new(publisher);
            let missing_memory = MissingMemory::new(memory.clone());
            let life_cycle = LifeCycle::new(
                memory.clone(),
                Arc::clone(&requests),
                Arc::clone(&missing_memory),
                max_queue_size,
            );
            Shared {
                settings,
                memory,
                life_cycle: Mutex::new(life_cycle),
                missing_memory,
                requests,
                schedule: OnceLock::new(),
                returned: Condvar::new(),
                is_ported: AtomicBool::new(false),
                is_told_of_stops: AtomicBool::new(false),
                has_worker: AtomicBool::new(false),
                _first_map: first_map,
            }
        })))
    }

    fn get_ref(&self) -> RwLockReadGuard<'_, VringState<Memory<B>>> {
        self.0.settings.get_ref()
    }

    fn get_mut(&self) -> RwLockWriteGuard<'_, VringState<Memory<B>>> {
        // The framework never calls this, so the caller is a handler for `virtio-queue`.
        let mut life_cycle = self.0.life_cycle.lock();
        if !self.0.is_ported.load(Ordering::Relaxed) {
            life_cycle.fail(VringError::IncompletePort);
        }
        drop(life_cycle);
        self.0.settings.get_mut()
    }

    /// Always fails. Use [`KeptRequest::complete`](crate::KeptRequest::complete).
    fn add_used(&self, _: u16, _: u32) -> Result<(), VirtioQueueError> {
        log::error!("this vring does not support add_used: use Vring::pop and Request::complete");
        Err(VirtioQueueError::InvalidDescriptorIndex)
    }

    /// Does nothing, because a completion interrupts the driver when that is necessary.
    fn signal_used_queue(&self) -> io::Result<()> {
        Ok(())
    }

    /// Returns whether a request can be popped.
    fn enable_notification(&self) -> Result<bool, VirtioQueueError> {
        // A handler that repeats until this is `false` would keep the missing memory from arriving.
        Ok(self.0.life_cycle.lock().has_requests() && !self.0.missing_memory.is_retry_scheduled())
    }

    /// Does nothing, because the ring decides about kicks itself.
    fn disable_notification(&self) -> Result<(), VirtioQueueError> {
        Ok(())
    }

    /// Returns `false`, because a completion interrupts the driver when that is necessary.
    fn needs_notification(&self) -> Result<bool, VirtioQueueError> {
        Ok(false)
    }

    fn set_enabled(&self, enabled: bool) {
        if enabled {
            self.0.enable(self.0.life_cycle.lock());
        } else {
            drop(self.0.disable());
        }
        self.0.settings.set_enabled(enabled);
    }

    fn set_queue_info(&self, table: u64, avail: u64, used: u64) -> Result<(), VirtioQueueError> {
        framework::check_addresses(&mut self.0.settings.get_mut(), [table, avail, used])?;
        self.0.life_cycle.lock().set_addresses([table, avail, used]);
        Ok(())
    }

    /// Returns the ring's position. If the ring has been stopped, this first waits until the device
    /// has returned its requests.
    fn queue_next_avail(&self) -> u16 {
        let mut life_cycle = self.0.life_cycle.lock();
        if life_cycle.is_ready {
            return life_cycle.next_avail();
        }
        self.0.drain_fully(life_cycle).stop()
    }

    fn set_queue_next_avail(&self, base: u16) {
        // A front end that reconnects to the same daemon has not stopped the ring.
        self.0.life_cycle.lock().set_base(base);
        self.0.settings.set_queue_next_avail(base);
    }

    /// Does not affect the ring, which reads the used index when it starts. The framework also
    /// calls this for a running ring, with a value that may be out of date by then.
    fn set_queue_next_used(&self, index: u16) {
        self.0.settings.set_queue_next_used(index);
    }

    fn queue_used_idx(&self) -> Result<u16, VirtioQueueError> {
        let area = self.0.life_cycle.lock().device_area();
        framework::used_index(&self.0.memory, area.ok_or(VirtioQueueError::QueueNotReady)?)
    }

    fn set_queue_size(&self, size: u16) {
        self.0
            .life_cycle
            .lock()
            .configure(|config| config.size = size);
        // The size of a packed ring need not be a power of two, which `virtio-queue` would refuse.
        if size.is_power_of_two() {
            self.0.settings.set_queue_size(size);
        }
    }

    fn set_queue_event_idx(&self, enabled: bool) {
        (self.0.life_cycle.lock()).configure(|config| config.features.event_idx = enabled);
        self.0.settings.set_queue_event_idx(enabled);
    }

    fn set_queue_ready(&self, ready: bool) {
        self.0.life_cycle.lock().set_ready(ready);
        self.0.settings.set_queue_ready(ready);
    }

    fn set_kick(&self, file: Option<File>) {
        // The earlier eventfd stays in the framework's `epoll` for as long as the front end has it,
        // so it must not stay readable. The kick keeps the read from blocking.
        let is_reconnecting = self.0.life_cycle.lock().is_disconnected;
        if is_reconnecting && self.0.missing_memory.kick() {
            let _ = self.0.settings.read_kick();
        }
        // The framework waits for a new eventfd only if it finds the ring not ready. It then makes
        // the ring ready again, before it handles another message.
        if file.is_some() {
            self.0.settings.set_queue_ready(false);
            framework::watch(
                FrameworkThread::Connection,
                Arc::<Shared<B>>::downgrade(&self.0),
            );
        }
        self.0.life_cycle.lock().set_kick(file.is_some());
        self.0.missing_memory.set_kick(duplicate(file.as_ref()));
        // The driver does not kick again for requests that are already in the ring.
        self.0.missing_memory.kick();
        self.0.settings.set_kick(file);
    }

    fn read_kick(&self) -> io::Result<bool> {
        if !self.0.has_worker.swap(true, Ordering::Relaxed) {
            framework::watch(
                FrameworkThread::Worker,
                Arc::<Shared<B>>::downgrade(&self.0),
            );
        }
        self.0.life_cycle.lock().is_kick_pending = false;
        if self.0.life_cycle.lock().is_disconnected {
            // The front end may have given the same eventfd to another daemon. It cannot be taken
            // out of the framework's `epoll`, which reports it until that daemon has read it.
            thread::park_timeout(FOREIGN_KICK_PAUSE);
            return Ok(true);
        }
        match self.0.settings.read_kick() {
            // The front end has replaced the eventfd since it became readable. The framework would
            // end its worker thread on this error.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
            result => result,
        }
    }

    fn set_call(&self, file: Option<File>) {
        self.0.life_cycle.lock().set_call(duplicate(file.as_ref()));
        self.0.settings.set_call(file);
    }

    fn set_err(&self, file: Option<File>) {
        self.0.life_cycle.lock().error_eventfd = file;
    }
}

impl<B: VringBitmap> Clone for Vring<B> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<B: VringBitmap> fmt::Debug for Vring<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Vring")
            .field("in_flight", &self.in_flight())
            .field("error", &self.error())
            .finish_non_exhaustive()
    }
}

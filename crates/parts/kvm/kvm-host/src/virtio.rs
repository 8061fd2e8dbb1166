//! Virtio devices whose host I/O delays no register access.
//!
//! One lock protects a device's registers, and it is never held while the device works. A thread
//! borrows the device and one queue at a time from under that lock. Meanwhile a [`Proxy`] answers
//! for the device, and defers what the driver asks of it.

mod memory;
mod mmio;
mod pci;
mod proxy;
mod ring;

use std::sync::Arc;
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use virtio_pci::virtqueue::serving::{self, Queues, observe, serve_queues};
use virtio_pci::virtqueue::transport::Transport;
use virtio_pci::virtqueue::{ActiveConfig, ConfigError, Device, Pending, Runner, VirtioDevice};
use vm_memory::GuestMemory;
use vmm_sys_util::eventfd::EventFd;

use crate::slot::nanoseconds_since;
use crate::{Error, kvm_error_for_step};
use memory::PinningMemory;
pub use mmio::VirtioMmioDevice;
pub use pci::VirtioFunction;
use proxy::{Proxy, Wait};
use ring::{Backlog, OrderedRing};

type MakeRing<M> = Box<dyn Fn(&ActiveConfig) -> Result<OrderedRing<M>, ConfigError> + Send>;
type HostTransport<M> = Transport<OrderedRing<M>, MakeRing<M>>;

/// A transport with its connection to the interrupt controller.
trait Registers {
    /// The memory that the device addresses.
    type Memory: GuestMemory;

    fn transport(&mut self) -> &mut HostTransport<Self::Memory>;

    fn allows_dma(&self) -> bool;

    fn deliver_interrupts(&mut self);
}

/// The device `D` and its backend `B` behind the registers `T`.
struct Hosted<T: Registers, D, B> {
    state: Mutex<State<T, D, B>>,
    /// Notified when the device is put back.
    returned: Condvar,
    memory: Arc<T::Memory>,
    event: Arc<PollEvent>,
    start: Instant,
}

struct State<T, D, B> {
    registers: T,
    proxy: Proxy<D, B>,
    /// The number of threads that wait for `returned`, which otherwise needs no system call.
    waiters: usize,
}

type Locked<'h, T, D, B> = MutexGuard<'h, State<T, D, B>>;

/// Wakes the threads that wait for the device's requests or for the driver.
struct PollEvent {
    /// The I/O thread waits on this.
    eventfd: EventFd,
    /// The threads in `Hosted::drain`.
    draining: Mutex<Vec<Thread>>,
}

impl Wake for PollEvent {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // This fails only if the count is at its maximum, and so already signalled.
        let _ = self.eventfd.write(1);
        self.draining.lock().iter().for_each(Thread::unpark);
    }
}

impl<T: Registers, D: Device<B>, B> Hosted<T, D, B> {
    fn new(
        mut runner: Runner<D, B>,
        memory: T::Memory,
        eventfd: &EventFd,
        make_registers: impl FnOnce(MakeRing<T::Memory>) -> T,
    ) -> Result<Self, Error>
    where
        T::Memory: Send + Sync + 'static,
    {
        let eventfd = eventfd.try_clone();
        let event = Arc::new(PollEvent {
            eventfd: eventfd.map_err(kvm_error_for_step("duplicate an eventfd"))?,
            draining: Mutex::default(),
        });
        runner.set_waker(&Waker::from(Arc::clone(&event)));
        let (memory, backlog) = (Arc::new(memory), Backlog::default());
        let proxy = Proxy::new(runner, backlog.clone());
        let rings = Arc::clone(&memory);
        let registers = make_registers(Box::new(move |config| {
            Ok(OrderedRing::new(config, rings.clone(), backlog.clone()))
        }));
        let state = State {
            registers,
            proxy,
            waiters: 0,
        };
        Ok(Self {
            state: Mutex::new(state),
            returned: Condvar::new(),
            memory,
            event,
            start: Instant::now(),
        })
    }

    fn poll(&self) -> Option<Duration> {
        // Clear the event first, so that a later signal causes another poll. This fails only if it
        // was not signalled.
        let _ = self.event.eventfd.read();
        let mut locked = self.state.lock();
        let state = &mut *locked;
        // This starts a queue that the driver has enabled while its reset was pending.
        state.registers.transport().poll_resets(&state.proxy);
        let allows_dma = state.registers.allows_dma();
        // Putting the device back also wakes a vCPU that waits for a reset.
        let mut borrowed = self.borrow(locked);
        if !allows_dma {
            return None;
        }
        // An ioeventfd does not tell which queue was kicked.
        let now = nanoseconds_since(self.start);
        if serve_queues(&mut borrowed, u64::MAX, now) == Pending::More {
            self.event.wake_by_ref();
        }
        let runner = borrowed.runner_mut();
        let has_changed = runner.device.take_configuration_change();
        let deadline = runner.next_deadline();
        // The driver must read the new configuration after the interrupt, and not the copy.
        drop(borrowed);
        if has_changed {
            self.access(|registers, _| registers.transport().configuration_changed());
        }
        let now = nanoseconds_since(self.start);
        Some(Duration::from_nanos(deadline?.saturating_sub(now)))
    }

    /// Waits until no request accesses memory, or until the registers no longer need that.
    fn drain(&self, is_needed: impl Fn(&T) -> bool) {
        let this = thread::current();
        self.event.draining.lock().push(this.clone());
        while is_needed(&self.state.lock().registers) && !self.try_drain() {
            thread::park();
        }
        self.event
            .draining
            .lock()
            .retain(|other| other.id() != this.id());
        // The driver does not kick for the chains that have been put back.
        self.event.wake_by_ref();
    }

    /// Asks the device for its chains. Returns whether it has returned those that access memory.
    fn try_drain(&self) -> bool {
        serving::try_drain(
            &mut self.borrow(self.state.lock()),
            |borrowed| (0..borrowed.count()).for_each(|index| borrowed.drain(index)),
            |borrowed| borrowed.runner().resetting_queues(),
        )
    }

    fn with<U>(&self, work: impl FnOnce(&mut D, &mut B) -> U) -> U {
        let mut borrowed = self.borrow(self.state.lock());
        let runner = borrowed.runner_mut();
        work(&mut runner.device, &mut runner.backend)
    }

    /// Runs a register access and then updates the interrupts, since any access can raise, unmask
    /// or acknowledge one.
    fn access<U>(&self, work: impl FnOnce(&mut T, &mut Proxy<D, B>) -> U) -> U {
        let state = &mut *self.state.lock();
        let result = work(&mut state.registers, &mut state.proxy);
        state.registers.deliver_interrupts();
        result
    }

    /// Runs a register write and then wakes the I/O thread. Any write can be a kick, enable bus
    /// mastering, or start a device that has pending input.
    fn write<U>(&self, work: impl Fn(&mut T, &mut Proxy<D, B>) -> U) -> U {
        let mut locked = self.state.lock();
        let (result, wait) = loop {
            let state = &mut *locked;
            let result = work(&mut state.registers, &mut state.proxy);
            state.registers.transport().take_kicked();
            state.registers.deliver_interrupts();
            match state.proxy.take_wait() {
                Some(Wait::Repeat) => locked = self.wait(locked, |state| state.proxy.is_idle()),
                wait => break (result, wait),
            }
        };
        if let Some(Wait::Configure(offset, data)) = wait {
            self.borrow(locked).runner_mut().write_config(offset, &data);
        } else if locked.proxy.is_idle() && locked.proxy.has_deferred() {
            // No other thread has the device, so this one passes the reset on.
            drop(self.borrow(locked));
        } else {
            drop(locked);
        }
        self.event.wake_by_ref();
        result
    }

    /// Waits without the lock until `is_done`, which is checked whenever the device is put back.
    fn wait<'h>(
        &self,
        mut state: Locked<'h, T, D, B>,
        is_done: impl Fn(&mut State<T, D, B>) -> bool,
    ) -> Locked<'h, T, D, B> {
        state.waiters += 1;
        self.returned
            .wait_while(&mut state, |state| !is_done(state));
        state.waiters -= 1;
        state
    }

    /// Waits for the device, takes it, and brings it up to date.
    fn borrow(&self, state: Locked<'_, T, D, B>) -> Borrowed<'_, T, D, B> {
        let mut state = self.wait(state, |state| state.proxy.is_idle());
        let runner = state.proxy.take_device();
        let has_deferred = state.proxy.has_deferred();
        drop(state);
        let mut borrowed = Borrowed {
            hosted: self,
            runner,
        };
        if has_deferred {
            drop(borrowed.apply_deferred());
        }
        borrowed
    }
}

/// The device and its backend while one thread uses them. Dropping this puts them back.
struct Borrowed<'h, T: Registers, D: Device<B>, B> {
    hosted: &'h Hosted<T, D, B>,
    /// This is `None` only while it is being dropped.
    runner: Option<Box<Runner<D, B>>>,
}

impl<'h, T: Registers, D: Device<B>, B> Borrowed<'h, T, D, B> {
    fn runner(&self) -> &Runner<D, B> {
        self.runner.as_ref().expect("the device is borrowed")
    }

    fn runner_mut(&mut self) -> &mut Runner<D, B> {
        self.runner.as_mut().expect("the device is borrowed")
    }

    fn drain(&mut self, index: u16) {
        let hosted = self.hosted;
        let mut state = self.apply_deferred();
        // DMA stays allowed until the write that clears Bus Master Enable has returned.
        let transport = state.registers.transport();
        let is_blocked = transport.is_dma_blocked();
        transport.set_dma_blocked(false);
        let queue = transport.take_queue(index);
        transport.set_dma_blocked(is_blocked);
        drop(state);
        let Some(mut queue) = queue else {
            return;
        };
        let now = nanoseconds_since(hosted.start);
        let runner = self.runner_mut();
        let drained = runner.drain(index, &mut queue, &PinningMemory(&*hosted.memory), now);
        hosted.access(|registers, _| {
            let transport = registers.transport();
            transport.return_queue(index, queue, drained.ok());
        });
    }

    /// Passes the deferred operations to the device. Returns the lock, with none left.
    fn apply_deferred(&mut self) -> Locked<'h, T, D, B> {
        let hosted = self.hosted;
        let mut state = hosted.state.lock();
        while state.proxy.has_deferred() {
            let operations = state.proxy.take_deferred();
            drop(state);
            let runner = self.runner_mut();
            for operation in operations {
                operation.apply(runner);
            }
            state = hosted.state.lock();
            state.proxy.copy_from(runner);
        }
        state
    }
}

impl<T: Registers, D: Device<B>, B> Queues for Borrowed<'_, T, D, B> {
    fn count(&self) -> u16 {
        self.runner().device.identity().queues
    }

    fn wants(&self) -> u64 {
        self.runner().wants()
    }

    fn next_deadline(&self) -> Option<u64> {
        self.runner().next_deadline()
    }

    fn schedule_retry(&mut self, now: u64, has_progressed: bool) {
        self.runner_mut().schedule_retry(now, has_progressed);
    }

    fn serve(&mut self, index: u16, now: u64) -> bool {
        let hosted = self.hosted;
        let mut state = self.apply_deferred();
        let registers = &mut state.registers;
        let allows_dma = registers.allows_dma();
        let queue = allows_dma.then(|| registers.transport().take_queue(index));
        drop(state);
        let Some(mut queue) = queue.flatten() else {
            return false;
        };
        let runner = self.runner_mut();
        let memory = PinningMemory(&*hosted.memory);
        let (served, has_progressed) =
            observe(&mut queue, |queue| runner.serve(index, queue, &memory, now));
        hosted.access(|registers, proxy| {
            // A request may have changed the configuration.
            if has_progressed {
                proxy.copy_from(runner);
            }
            let transport = registers.transport();
            transport.return_queue(index, queue, served.ok());
        });
        has_progressed
    }
}

impl<T: Registers, D: Device<B>, B> Drop for Borrowed<'_, T, D, B> {
    fn drop(&mut self) {
        let mut state = self.apply_deferred();
        state.proxy.put_device(self.runner.take());
        if state.waiters > 0 {
            self.hosted.returned.notify_all();
        }
    }
}

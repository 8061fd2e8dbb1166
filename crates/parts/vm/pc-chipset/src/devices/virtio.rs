//! Connects a virtio device to the board: register dispatch and queue processing.

#[cfg(test)]
mod tests;
mod transport;

use std::io;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use pci_config::MsiMessage;
use serde::{Deserialize, Serialize};
use virtio_pci::virtqueue::serving::{Queues, observe, serve_queues, try_drain};
use virtio_pci::virtqueue::{self, Pending, Runner};
use virtio_pci::{VirtioDevice, VirtioPci, VirtioPciState};

use crate::board::{
    BusMemory, BusRing, Claimed, Claims, Context, Device, HostSide, PciFunction, Place, Saved,
    Socket,
};
use crate::memory::Ram;
use crate::section::{Section, StateError};

pub use transport::VirtioTransport;

/// How often a waiting vCPU looks at a device's requests. The board has no waker.
const DRAIN_INTERVAL: Duration = Duration::from_micros(100);
/// How often the board looks at a device that other threads work for, in nanoseconds of its time.
const THREAD_POLL_NS: u64 = 100_000;

/// A virtio device that a [`VirtioSlot`] puts on the board.
pub trait VirtioFunction: virtqueue::Device + 'static {
    /// Whether requests that wait for the device are [retried](Runner::schedule_retry). The board's
    /// own devices announce each change, and their recordings depend on the times of their rounds.
    const NEEDS_RETRIES: bool = true;

    /// The device's name in exit statistics, error messages and snapshots.
    fn name(&self) -> &str;

    /// The polling interval for [`wants`](virtqueue::Device::wants) in nanoseconds, for devices
    /// with asynchronous host input. `None` disables polling.
    fn look_every(&self) -> Option<u64> {
        None
    }

    /// As [`HostSide::take_error`].
    fn take_error(&mut self) -> Option<io::Error> {
        None
    }

    /// As [`HostSide::finish`].
    ///
    /// # Errors
    ///
    /// If the flush fails.
    fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// As [`HostSide::contents`].
    fn contents(&mut self) -> Option<u64> {
        None
    }

    /// Serializes the device's state, excluding transport registers and queues.
    ///
    /// # Errors
    ///
    /// If the device is busy or does not support snapshots.
    fn save(&mut self) -> Result<Section, StateError> {
        Err(StateError::Unsupported)
    }

    /// Restores a saved state.
    ///
    /// # Errors
    ///
    /// If the state is invalid or snapshots are unsupported.
    fn restore(&mut self, _saved: &Section) -> Result<(), StateError> {
        Err(StateError::Unsupported)
    }
}

/// A virtio device, its registers and its memory.
#[derive(Debug)]
pub struct VirtioSlot<D> {
    runner: Runner<D>,
    /// Whether the device has kept its waker. The board has no thread to wake, so it polls instead.
    has_waker: bool,
    transport: VirtioTransport,
    /// The time of the next poll for host input or for remaining requests.
    next_poll_ns: Option<u64>,
    /// Whether the queues were processed since the board last collected interrupts.
    is_served: bool,
    /// How often the guest had turned bus mastering off at its last write to configuration space.
    bus_master_clears: u64,
}

struct Unheard;

#[expect(clippy::manual_noop_waker, reason = "its clones are counted")]
impl Wake for Unheard {
    fn wake(self: Arc<Self>) {}
}

#[derive(Serialize, Deserialize)]
struct SavedParts {
    registers: VirtioPciState,
    device: Section,
}

impl<D: VirtioFunction> VirtioSlot<D> {
    /// Wraps `device` in a PCI function with DMA access to `ram`, for
    /// [`Board::plug`](crate::Board::plug).
    #[must_use]
    pub fn new(device: D, ram: &Ram, socket: &Socket) -> Self {
        Self::with_memory(device, socket.memory(ram))
    }

    /// Like [`new`](Self::new), with an explicit view of memory.
    #[must_use]
    pub fn with_memory(mut device: D, memory: Arc<BusMemory>) -> Self {
        let (transport, _) = VirtioTransport::new(device.identity(), memory, true);
        let unheard = Arc::new(Unheard);
        device.set_waker(&Waker::from(Arc::clone(&unheard)));
        let mut slot = Self {
            runner: Runner::new(device, ()),
            has_waker: Arc::strong_count(&unheard) > 1,
            transport,
            next_poll_ns: None,
            is_served: false,
            bus_master_clears: 0,
        };
        slot.next_poll_ns = slot.poll_interval();
        slot
    }

    fn poll_interval(&self) -> Option<u64> {
        let has_threads = self.has_waker || self.runner.has_kept_requests();
        let for_threads = has_threads.then_some(THREAD_POLL_NS);
        self.device().look_every().or(for_threads)
    }

    /// The device.
    #[must_use]
    pub fn device(&self) -> &D {
        &self.runner.device
    }

    /// Mutable access to the device, for use within
    /// [`Board::with_device`](crate::Board::with_device).
    pub fn device_mut(&mut self) -> &mut D {
        &mut self.runner.device
    }

    /// Counts of register accesses, kicks and interrupts.
    #[must_use]
    pub fn counters(&self) -> &virtio_pci::VirtioPciCounters {
        self.transport.registers.counters()
    }

    /// Waits until none of the device's requests accesses memory any more.
    fn drain(&mut self, now: u64) {
        // Other requests access memory only during a round.
        if !self.runner.has_kept_requests() {
            return;
        }
        let mut drain = |runner: &mut Runner<D>| {
            (self.transport).serve(u64::MAX, |index, queue, memory| {
                runner.drain(index, queue, memory, now)
            });
        };
        while !try_drain(&mut self.runner, &mut drain, Runner::resetting_queues) {
            std::thread::sleep(DRAIN_INTERVAL);
        }
    }

    /// Processes the queues that were kicked or for which the device has pending work.
    fn serve(&mut self, board: &Context<'_>) {
        self.is_served = true;
        let mut pending = Pending::None;
        if board.is_bus_master() {
            let kicked = self.transport.registers.take_kicked();
            pending = serve_queues(&mut SlotQueues(self), kicked, board.now());
        } else {
            // A retry that is due must not stay the board's next deadline.
            SlotQueues(self).schedule_retry(board.now(), false);
        }
        let every = self.poll_interval();
        self.next_poll_ns = every.map(|every| board.now().saturating_add(every));
        // A device with a timer is served again anyway, and recordings depend on when that happens.
        let has_timer = self.next_poll_ns.is_some() || self.device().next_deadline().is_some();
        if pending == Pending::More && !has_timer {
            self.next_poll_ns = Some(board.now());
        }
        if board.is_bus_master() && self.runner.device.take_configuration_change() {
            self.transport.registers.configuration_changed();
        }
    }
}

/// Presents a slot to the serving loop.
struct SlotQueues<'s, D>(&'s mut VirtioSlot<D>);

impl<D: VirtioFunction> Queues for SlotQueues<'_, D> {
    fn count(&self) -> u16 {
        self.0.runner.device.identity().queues
    }

    fn wants(&self) -> u64 {
        self.0.runner.wants()
    }

    fn next_deadline(&self) -> Option<u64> {
        self.0.runner.next_deadline()
    }

    fn schedule_retry(&mut self, now: u64, has_progressed: bool) {
        if D::NEEDS_RETRIES {
            self.0.runner.schedule_retry(now, has_progressed);
        }
    }

    fn serve(&mut self, index: u16, now: u64) -> bool {
        let runner = &mut self.0.runner;
        let mut has_progressed = false;
        self.0.transport.serve_queue(index, |queue, memory| {
            let served;
            (served, has_progressed) =
                observe(queue, |queue| runner.serve(index, queue, memory, now));
            served
        });
        has_progressed
    }
}

impl<D: VirtioFunction> Claimed for VirtioSlot<D> {
    fn claims(&mut self) -> Claims {
        Claims::function(VirtioPci::<BusRing>::configuration(
            &self.runner.device.identity(),
        ))
    }
}

impl<D: VirtioFunction> Device for VirtioSlot<D> {
    fn name(&self) -> &str {
        self.runner.device.name()
    }

    fn read(&mut self, at: Place, data: &mut [u8], board: &mut Context<'_>) {
        if let Place::Window { offset, .. } = at {
            self.serve(board);
            self.transport
                .registers
                .read(offset, data, &mut self.runner);
        }
    }

    fn write(&mut self, at: Place, data: &[u8], board: &mut Context<'_>) {
        if let Place::Window { offset, .. } = at {
            self.transport
                .registers
                .write(offset, data, &mut self.runner);
            self.serve(board);
        }
    }

    fn next_deadline(&self) -> Option<u64> {
        let times = [self.next_poll_ns, self.runner.next_deadline()];
        times.into_iter().flatten().min()
    }

    fn pci(&mut self) -> Option<&mut dyn PciFunction> {
        Some(self)
    }

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }

    fn host(&mut self) -> Option<&mut dyn HostSide> {
        Some(self)
    }
}

impl<D: VirtioFunction> PciFunction for VirtioSlot<D> {
    fn interrupt(&mut self, board: &mut Context<'_>, send: &mut dyn FnMut(MsiMessage)) -> bool {
        // Process the queues after a timer or host event. A guest access has already processed
        // them.
        if !self.is_served {
            self.serve(board);
        }
        self.is_served = false;
        let space = board.function();
        space.is_some_and(|space| self.transport.registers.interrupt(space, send))
    }

    fn before_config_read(&mut self, register: u16, board: &mut Context<'_>) {
        if let Some(space) = board.function() {
            self.transport
                .registers
                .read_window(register, space, &mut self.runner);
        }
    }

    fn after_config_write(&mut self, register: u16, _: &[u8], board: &mut Context<'_>) {
        let now = board.now();
        if let Some(space) = board.function() {
            // The guest may reuse its buffers once it has turned bus mastering off. The transport
            // learns of that in `write_window`, and lends the queues until then.
            if !space.is_bus_master() && space.bus_master_clears() != self.bus_master_clears {
                self.drain(now);
            }
            self.bus_master_clears = space.bus_master_clears();
            self.transport
                .registers
                .write_window(register, space, &mut self.runner);
        }
        self.serve(board);
    }
}

impl<D: VirtioFunction> HostSide for VirtioSlot<D> {
    fn take_error(&mut self) -> Option<io::Error> {
        self.runner.device.take_error()
    }

    fn finish(&mut self) -> io::Result<()> {
        self.runner.device.finish()
    }

    fn contents(&mut self) -> Option<u64> {
        self.runner.device.contents()
    }
}

impl<D: VirtioFunction> Saved for VirtioSlot<D> {
    fn save(&mut self) -> Result<Section, StateError> {
        self.transport
            .registers
            .transport_mut()
            .poll_resets(&self.runner);
        let state = SavedParts {
            registers: self.transport.registers.state().map_err(StateError::busy)?,
            device: self.runner.device.save()?,
        };
        Ok(Section::new(1, &state))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        let state: SavedParts = saved.get(1)?;
        self.runner.device.restore(&state.device)?;
        self.transport.restore(&state.registers)?;
        let transport = self.transport.registers.transport_mut();
        for index in 0..transport.identity().queues {
            if let Some(queue) = transport.queue_even_if_blocked(index) {
                self.runner.resume(index, queue);
            }
        }
        Ok(())
    }
}

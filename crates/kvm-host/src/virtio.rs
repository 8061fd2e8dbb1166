//! A virtio device as a PCI function: kicks arrive by ioeventfd, and MSI-X interrupts leave by
//! irqfd.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pci_config::{Bar, Bdf, ConfigSpace, InterruptPin};
use virtio_pci::VirtioPci;
use virtio_pci::virtqueue::{ActiveConfig, ConfigError, GuestRing, Serve, VirtioDevice};
use vmm_sys_util::eventfd::EventFd;
use vtd::DmaMemory;

use crate::slot::{PciSlot, nanoseconds_since};
use crate::{Doorbell, Error, PciDevice, Ram, SplitIrqchip, lock};

/// The maximum number of passes over the queues per poll. A request on one queue can give the
/// device work for another. A device may also want a queue that has no buffers, so the passes are
/// bounded.
const PASSES_MAX: usize = 3;

/// The guest may remap a ring at any time, so each access to it is translated.
type Ring = GuestRing<Arc<DmaMemory<Ram>>>;
type MakeRing = Box<dyn Fn(&ActiveConfig) -> Result<Ring, ConfigError> + Send>;

/// The virtio device `D` with its backend `B`, behind the IOMMU.
///
/// vCPUs only access registers. An I/O thread calls [`poll`](Self::poll), which does all DMA.
pub struct VirtioFunction<D, B> {
    state: Mutex<State<D, B>>,
    slot: PciSlot,
    dma: Arc<DmaMemory<Ram>>,
    /// One for each queue; all signal the slot's eventfd.
    doorbells: Vec<Doorbell>,
    start: Instant,
}

struct State<D, B> {
    config: ConfigSpace,
    transport: VirtioPci<Ring, MakeRing>,
    device: WithBackend<D, B>,
}

/// Passes the backend to writes of the device's configuration.
struct WithBackend<D, B>(D, B);

impl<D: Serve<B>, B> VirtioFunction<D, B> {
    /// Creates function 0 of device number `slot`, for [`PciHostBridge::insert`].
    ///
    /// [`PciHostBridge::insert`]: crate::PciHostBridge::insert
    ///
    /// # Errors
    ///
    /// If the slot has no interrupt line, or an eventfd cannot be created.
    pub fn new(irqchip: &SplitIrqchip, slot: u8, device: D, backend: B) -> Result<Self, Error> {
        let slot = PciSlot::new(irqchip, slot)?;
        let dma = Arc::new(slot.dma_memory());
        let rings = Arc::clone(&dma);
        let make_ring: MakeRing = Box::new(move |queue| Ok(GuestRing::new(queue, rings.clone())));
        let identity = device.identity();
        let (transport, mut config) = VirtioPci::with_rings(identity, true, make_ring);
        config.set_interrupt_pin(InterruptPin::A);
        let doorbells = (0..identity.queues)
            .map(|queue| slot.doorbell(0, transport.notify_offset(queue)))
            .collect::<Result<_, _>>()?;
        let state = Mutex::new(State {
            config,
            // Without ACCESS_PLATFORM, the driver would bypass the IOMMU.
            transport: transport.translated(),
            device: WithBackend(device, backend),
        });
        Ok(Self {
            state,
            slot,
            dma,
            doorbells,
            start: Instant::now(),
        })
    }

    /// An eventfd that becomes readable when [`poll`](Self::poll) should be called. Polling clears
    /// it.
    pub fn eventfd(&self) -> &EventFd {
        self.slot.eventfd()
    }

    /// Serves the queues, and interrupts the guest. Also call this after an event of the backend,
    /// and when the returned timeout expires.
    pub fn poll(&self) -> Option<Duration> {
        self.slot.clear_wake();
        self.access(|state| {
            if !state.config.is_bus_master() {
                return None;
            }
            // Hold a DMA access guard, because a device may keep slices of guest memory during a
            // request, for example for `preadv`.
            let _access = self.dma.begin_access();
            let (transport, WithBackend(device, backend)) =
                (&mut state.transport, &mut state.device);
            let now = nanoseconds_since(self.start);
            let (mut due, mut has_progressed) = (u64::MAX, false);
            for pass in 0..PASSES_MAX {
                for index in (0..device.identity().queues).filter(|index| due >> index & 1 != 0) {
                    if let Some(queue) = transport.queue(index) {
                        let before = queue.counters().chains;
                        let served = device.serve(index, queue, &*self.dma, backend, now);
                        has_progressed |= queue.counters().chains != before;
                        transport.after(index, served.ok());
                    }
                }
                // Also track which queues the device wants. Discarding input pops no chain, but is
                // progress if the device moves on to another queue.
                let wanted = device.wants(backend);
                has_progressed |= pass > 0 && wanted != due;
                due = wanted;
            }
            // Schedule another poll if work remains, because the driver does not kick again for
            // requests that are already in the ring.
            if due != 0 && has_progressed {
                self.slot.wake();
            }
            if device.take_configuration_change() {
                transport.configuration_changed();
            }
            let deadline = device.next_deadline()?;
            Some(Duration::from_nanos(deadline.saturating_sub(now)))
        })
    }

    /// Calls `work` with the locked device and backend. If that gives the device work, call
    /// [`poll`](Self::poll) afterwards.
    pub fn with<T>(&self, work: impl FnOnce(&mut D, &mut B) -> T) -> T {
        let WithBackend(device, backend) = &mut lock(&self.state).device;
        work(device, backend)
    }

    /// Runs a register access and then updates the interrupts, since any access can raise, unmask
    /// or acknowledge one.
    fn access<T>(&self, work: impl FnOnce(&mut State<D, B>) -> T) -> T {
        let state = &mut *lock(&self.state);
        let result = work(state);
        let State {
            config, transport, ..
        } = state;
        let level = transport.interrupt(config, &mut |message| self.slot.send_msi(message));
        config.set_interrupt_status(level);
        self.slot.set_intx(config.intx());
        result
    }

    /// Runs a register write and then wakes the I/O thread. Any write can be a kick, enable bus
    /// mastering, or start a device that has pending input.
    fn write(&self, work: impl FnOnce(&mut State<D, B>)) {
        self.access(|state| {
            work(state);
            state.transport.take_kicked();
        });
        self.slot.wake();
    }
}

impl<D: Serve<B> + Send, B: Send> PciDevice for VirtioFunction<D, B> {
    fn bdf(&self) -> Bdf {
        self.slot.bdf()
    }

    fn read_config(&self, offset: u16, data: &mut [u8]) {
        self.access(|state| {
            (state.transport).read_window(offset, &mut state.config, &mut state.device);
            state.config.read(offset, data);
        });
    }

    fn write_config(&self, offset: u16, data: &[u8]) {
        self.write(|state| {
            state.config.write(offset, data);
            (state.transport).write_window(offset, &state.config, &mut state.device);
        });
    }

    fn bar(&self, index: usize) -> Option<Bar> {
        lock(&self.state).config.bar(index)
    }

    fn read_bar(&self, _: usize, offset: u64, data: &mut [u8]) {
        self.access(|state| state.transport.read(offset, data, &mut state.device));
    }

    fn write_bar(&self, _: usize, offset: u64, data: &[u8]) {
        self.write(|state| state.transport.write(offset, data, &mut state.device));
    }

    fn doorbells(&self) -> &[Doorbell] {
        &self.doorbells
    }
}

impl<D: Serve<B>, B> VirtioDevice for WithBackend<D, B> {
    fn offered(&self) -> u64 {
        self.0.offered()
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.0.negotiate(features)
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        self.0.read_config(offset, data);
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        self.0.configure(offset, data, &mut self.1);
    }

    fn reset(&mut self) {
        self.0.reset();
    }
}

impl<D, B> fmt::Debug for VirtioFunction<D, B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("VirtioFunction").field(&self.slot).finish()
    }
}

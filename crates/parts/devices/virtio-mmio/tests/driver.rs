//! A driver for both transports, and an asynchronous device whose requests a test completes.

use std::sync::Arc;

use virtio_mmio::{VirtioMmio, WriteOutcome};
use virtio_pci::VirtioPci;
use virtio_pci::pci_config::ConfigSpace;
use virtqueue::features::{RING_PACKED, RING_RESET, VERSION_1};
use virtqueue::transport::Transport;
use virtqueue::vm_memory::{GuestMemory, GuestMemoryMmap};
use virtqueue::{
    ActiveConfig, ConfigError, Device, DriverQueue, Handled, HostRing, Identity, KeptRequest,
    Request, Runner, VirtioDevice, testing,
};

pub(crate) type Memory = Arc<GuestMemoryMmap>;
pub(crate) type Ring = HostRing<Memory>;
type MakeRing = Box<dyn Fn(&ActiveConfig) -> Result<Ring, ConfigError>>;

/// The status of a running device (virtio 1.3, 2.1).
pub(crate) const LIVE: u32 = 0xf;
pub(crate) const NEEDS_RESET: u32 = 0x40;
pub(crate) const RESETTABLE: u64 = VERSION_1 | RING_RESET;

/// A register: its offset for MMIO (4.2.2), and its offset and width for PCI (4.1.4.3).
#[derive(Clone, Copy)]
pub(crate) struct Register(u64, u64, usize);

pub(crate) const DEVICE_FEATURES: Register = Register(0x10, 0x04, 4);
pub(crate) const DEVICE_FEATURES_SEL: Register = Register(0x14, 0x00, 4);
pub(crate) const DRIVER_FEATURES: Register = Register(0x20, 0x0c, 4);
pub(crate) const DRIVER_FEATURES_SEL: Register = Register(0x24, 0x08, 4);
pub(crate) const QUEUE_SEL: Register = Register(0x30, 0x16, 2);
pub(crate) const QUEUE_SIZE_MAX: Register = Register(0x34, 0x18, 2);
pub(crate) const QUEUE_SIZE: Register = Register(0x38, 0x18, 2);
pub(crate) const QUEUE_READY: Register = Register(0x44, 0x1c, 2);
pub(crate) const INTERRUPT_STATUS: Register = Register(0x60, 0x1000, 1);
pub(crate) const STATUS: Register = Register(0x70, 0x14, 1);
pub(crate) const QUEUE_DESC: Register = Register(0x80, 0x20, 4);
pub(crate) const QUEUE_DESC_HIGH: Register = Register(0x84, 0x24, 4);
const QUEUE_DRIVER: Register = Register(0x90, 0x28, 4);
const QUEUE_DEVICE: Register = Register(0xa0, 0x30, 4);
pub(crate) const QUEUE_RESET: Register = Register(0xc0, 0x3a, 2);
pub(crate) const GENERATION: Register = Register(0xfc, 0x15, 1);
pub(crate) const CONFIG: Register = Register(0x100, 0x2000, 4);

/// Keeps every request, and accepts any features, so that the transport has to check them.
pub(crate) struct Holding {
    pub(crate) offered: u64,
    pub(crate) accepted: Option<u64>,
    pub(crate) config: [u8; 4],
    pub(crate) can_reset_queues: bool,
    pub(crate) requests: Vec<KeptRequest<Memory>>,
}

impl VirtioDevice for Holding {
    fn offered(&self) -> u64 {
        self.offered
    }
    fn negotiate(&mut self, features: u64) -> bool {
        self.accepted = Some(features);
        true
    }
    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let bytes = self.config.iter().skip(offset.try_into().unwrap());
        data.fill(0);
        data.iter_mut()
            .zip(bytes)
            .for_each(|(to, from)| *to = *from);
    }
    fn write_config(&mut self, offset: u64, data: &[u8]) {
        let bytes = self.config.iter_mut().skip(offset.try_into().unwrap());
        bytes.zip(data).for_each(|(to, from)| *to = *from);
    }
    fn reset(&mut self) {
        self.accepted = None;
    }
    fn can_reset_queues(&self) -> bool {
        self.can_reset_queues
    }
}

impl Device<Memory> for Holding {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 42,
            class: [0xff, 0, 0],
            queues: 2,
            queue_size: 24,
            config_length: 4,
        }
    }
    fn is_ready(&self, _: u16, _: &Memory) -> bool {
        true
    }
    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        memory: &mut Memory,
    ) -> Handled {
        request.keep(memory, |request| self.requests.push(request))
    }
}

enum Registers {
    Mmio(Box<VirtioMmio<Ring, MakeRing>>),
    Pci(Box<(VirtioPci<Ring, MakeRing>, ConfigSpace)>),
}

pub(crate) struct Machine {
    registers: Registers,
    pub(crate) server: Runner<Holding, Memory>,
    pub(crate) memory: Memory,
    /// The features of the last negotiation.
    features: u64,
    /// The outcome of the last write.
    pub(crate) outcome: WriteOutcome,
}

impl Machine {
    pub(crate) fn new(is_pci: bool, has_queue_reset: bool, memory: Memory) -> Self {
        let device = Holding {
            offered: VERSION_1 | RING_PACKED | 1,
            accepted: None,
            config: [1, 2, 3, 4],
            can_reset_queues: true,
            requests: Vec::new(),
        };
        let (identity, rings) = (device.identity(), memory.clone());
        let ring: MakeRing = Box::new(move |config| HostRing::new(config, rings.clone()));
        let mmio = |mmio| Registers::Mmio(Box::new(mmio));
        let pci = |pci| Registers::Pci(Box::new(pci));
        Self {
            registers: match (is_pci, has_queue_reset) {
                (false, false) => mmio(VirtioMmio::new(identity, ring)),
                (false, true) => mmio(VirtioMmio::new(identity, ring).with_queue_reset()),
                (true, false) => pci(VirtioPci::with_rings(identity, true, ring)),
                (true, true) => pci(VirtioPci::with_queue_reset(identity, true, ring)),
            },
            server: Runner::new(device, memory.clone()),
            memory,
            features: 0,
            outcome: WriteOutcome::Done,
        }
    }

    pub(crate) fn both(has_queue_reset: bool) -> [Self; 2] {
        let memory = || Arc::new(testing::memory(1 << 20));
        [false, true].map(|is_pci| Self::new(is_pci, has_queue_reset, memory()))
    }

    pub(crate) fn on_mmio() -> Self {
        Self::new(false, true, Arc::new(testing::memory(1 << 20)))
    }

    pub(crate) fn mmio(
        &mut self,
    ) -> (
        &mut VirtioMmio<Ring, MakeRing>,
        &mut Runner<Holding, Memory>,
    ) {
        match &mut self.registers {
            Registers::Mmio(mmio) => (mmio, &mut self.server),
            Registers::Pci(_) => panic!("the transport is PCI"),
        }
    }

    pub(crate) fn device(&mut self) -> &mut Holding {
        &mut self.server.device
    }

    pub(crate) fn transport(&mut self) -> &mut Transport<Ring, MakeRing> {
        match &mut self.registers {
            Registers::Mmio(mmio) => mmio.transport_mut(),
            Registers::Pci(pci) => pci.0.transport_mut(),
        }
    }

    pub(crate) fn set(&mut self, Register(on_mmio, on_pci, width): Register, value: u32) {
        let (bytes, device) = (value.to_le_bytes(), &mut self.server);
        match &mut self.registers {
            Registers::Mmio(mmio) => self.outcome = mmio.write(on_mmio, &bytes, device),
            Registers::Pci(pci) => pci.0.write(on_pci, &bytes[..width], device),
        }
    }

    pub(crate) fn get(&mut self, Register(on_mmio, on_pci, width): Register) -> u32 {
        let (mut bytes, device) = ([0; 4], &mut self.server);
        match &mut self.registers {
            Registers::Mmio(mmio) => mmio.read(on_mmio, &mut bytes, device),
            Registers::Pci(pci) => pci.0.read(on_pci, &mut bytes[..width], device),
        }
        u32::from_le_bytes(bytes)
    }

    pub(crate) fn kick(&mut self, queue: u32) {
        self.set(Register(0x50, 0x3000 + 4 * u64::from(queue), 2), queue);
    }

    /// Handles the interrupt as a driver does, and returns its causes.
    pub(crate) fn take_interrupt(&mut self) -> u32 {
        let level = match &mut self.registers {
            Registers::Mmio(mmio) => mmio.interrupt(|| ()),
            Registers::Pci(pci) => pci.0.interrupt(&pci.1, &mut |_| panic!("MSI-X is off")),
        };
        let causes = self.get(INTERRUPT_STATUS);
        self.set(Register(0x64, 0x1000, 1), causes);
        assert_eq!(level, causes != 0);
        causes
    }

    /// Returns the queue that keeps the transport from being saved.
    pub(crate) fn unsaved_queue(&self) -> Option<u16> {
        match &self.registers {
            Registers::Mmio(mmio) => mmio.state().err().map(|unsaved| unsaved.queue),
            Registers::Pci(pci) => pci.0.state().err().map(|unsaved| unsaved.queue),
        }
    }

    pub(crate) fn offered(&mut self) -> u64 {
        let halves = [0, 1].map(|half| {
            self.set(DEVICE_FEATURES_SEL, half);
            u64::from(self.get(DEVICE_FEATURES)) << (32 * half)
        });
        halves[0] | halves[1]
    }

    /// Resets the device, and returns whether it accepts `features`.
    pub(crate) fn negotiate(&mut self, features: u64) -> bool {
        self.features = features;
        for status in [0, 1, 3] {
            self.set(STATUS, status);
        }
        for half in 0..2 {
            self.set(DRIVER_FEATURES_SEL, half);
            let bits = features >> (32 * half) & 0xffff_ffff;
            self.set(DRIVER_FEATURES, bits.try_into().unwrap());
        }
        self.set(STATUS, 0xb);
        self.get(STATUS) & 8 != 0
    }

    /// Selects and enables a queue whose rings are at `address`.
    pub(crate) fn enable(&mut self, queue: u32, size: u16, address: u64) -> DriverQueue<Ring> {
        let config = testing::config(self.features, size, address);
        let ring = HostRing::new(&config, self.memory.clone()).unwrap();
        let driver = DriverQueue::new(&config, ring, None).unwrap();
        let areas = config.config();
        self.set(QUEUE_SEL, queue);
        self.set(QUEUE_SIZE, size.into());
        self.set(QUEUE_DESC, areas.descriptors.try_into().unwrap());
        self.set(QUEUE_DRIVER, areas.driver.try_into().unwrap());
        self.set(QUEUE_DEVICE, areas.device.try_into().unwrap());
        self.set(QUEUE_READY, 1);
        driver
    }

    /// Initializes the device with both queues, and leaves queue 1 selected.
    pub(crate) fn start(&mut self, features: u64) -> [DriverQueue<Ring>; 2] {
        assert!(self.negotiate(features));
        let drivers = [self.enable(0, 8, 0x1000), self.enable(1, 8, 0x2000)];
        self.set(STATUS, LIVE);
        drivers
    }

    /// Serves the queues that were kicked or have completions.
    pub(crate) fn serve(&mut self) {
        let due = self.transport().take_kicked() | self.server.wants();
        for index in (0..2).filter(|index| due >> index & 1 != 0) {
            if let Some(mut queue) = self.transport().take_queue(index) {
                let served = (self.server).serve(index, &mut queue, &*self.memory, 0);
                self.transport().return_queue(index, queue, served.ok());
            }
        }
    }

    pub(crate) fn drain(&mut self, index: u16) {
        let mut queue = self.transport().take_queue(index).unwrap();
        let drained = (self.server).drain(index, &mut queue, &*self.memory, 0);
        self.transport().return_queue(index, queue, drained.ok());
    }

    /// Sends a request, and returns it if it has reached the device.
    pub(crate) fn submit(
        &mut self,
        queue: u32,
        driver: &mut DriverQueue<Ring>,
    ) -> Option<KeptRequest<Memory>> {
        driver.add(&[], &[testing::segment(0x8000, 8)]).unwrap();
        let _ = driver.publish().unwrap();
        self.kick(queue);
        self.serve();
        self.device().requests.pop()
    }

    /// Checks that a request reaches the device, and returns with an interrupt.
    #[track_caller]
    pub(crate) fn assert_round_trip(&mut self, queue: u32, driver: &mut DriverQueue<Ring>) {
        self.submit(queue, driver).unwrap().complete(5);
        self.serve();
        assert_eq!(driver.take_used().unwrap().unwrap().written, 5);
        assert_eq!(self.take_interrupt(), 1);
    }
}

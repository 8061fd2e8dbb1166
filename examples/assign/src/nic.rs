//! Our e1000 network adapter as a separate PCI function, with its own network and clock.

use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

use e1000::{Compat, E1000, E1000Config};
use machine::network::Wire;
use pci_config::{ConfigSpace, InterruptPin, Msi};
use vfio_user_protocol::linux::{ClientMemory, Function, Rejected};
use vfio_user_protocol::{Device, IrqInfo, RegionInfo, irq, region};

/// The adapter, running in real time.
pub struct Nic {
    nic: E1000,
    space: ConfigSpace,
    wire: Box<dyn Wire>,
    started: Instant,
    waiting: VecDeque<Vec<u8>>,
}

impl fmt::Debug for Nic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Nic")
            .field("nic", &self.nic)
            .finish_non_exhaustive()
    }
}

impl Nic {
    /// Creates an adapter that is connected to `wire`.
    #[must_use]
    pub fn new(wire: Box<dyn Wire>) -> Self {
        Self {
            nic: E1000::new(config()),
            space: function(),
            wire,
            started: Instant::now(),
            waiting: VecDeque::new(),
        }
    }

    /// Number of frames that the guest sent and received.
    #[must_use]
    pub fn frames(&self) -> (u64, u64) {
        let counts = self.nic.counters();
        (counts.tx_frames, counts.rx_frames)
    }

    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

impl Function for Nic {
    fn description(&self) -> Device {
        let size = |index| match index {
            0 => E1000::MEMORY_LENGTH,
            1 => E1000::IO_LENGTH,
            region::CONFIG => 256,
            _ => 0,
        };
        let region = |index| RegionInfo {
            index,
            read: size(index) > 0,
            write: size(index) > 0,
            size: size(index),
        };
        let interrupt = |index| IrqInfo {
            index,
            eventfd: true,
            maskable: index == irq::INTX,
            automasked: index == irq::INTX,
            count: u32::from(index <= irq::MSI),
        };
        Device {
            regions: (0..region::COUNT).map(region).collect(),
            irqs: (0..irq::COUNT).map(interrupt).collect(),
            resets: true,
        }
    }

    fn read(&mut self, region: u32, offset: u64, data: &mut [u8]) {
        match region {
            0 => self.nic.read(offset, data),
            1 => self.nic.io_read(offset, data),
            region::CONFIG => self.space.read(config_offset(offset), data),
            _ => data.fill(0xff),
        }
    }

    fn write(&mut self, region: u32, offset: u64, data: &[u8]) {
        match region {
            0 => self.nic.write(offset, data),
            1 => self.nic.io_write(offset, data),
            region::CONFIG => self.space.write(config_offset(offset), data),
            _ => {}
        }
    }

    fn reset(&mut self) {
        self.nic = E1000::new(config());
        self.space = function();
        self.waiting.clear();
    }

    fn work(&mut self, memory: &ClientMemory) {
        let now = self.now();
        self.nic.advance(now);
        let master = self.space.is_bus_master();
        if self.nic.has_work() && master {
            let wire = &mut self.wire;
            self.nic.process(memory, &mut |frame| wire.send(frame, now));
        }
        self.wire.advance(now, &mut self.waiting);
        self.waiting.truncate(WAITING_MAX);
        while let Some(frame) = self.waiting.front() {
            if !master || !self.nic.can_receive(frame.len().max(SHORTEST)) {
                break;
            }
            self.nic.receive(memory, frame);
            self.waiting.pop_front();
        }
    }

    fn idle(&self) -> Option<Duration> {
        let deadlines = [self.nic.next_deadline(), self.wire.next_deadline()];
        let deadline = deadlines.into_iter().flatten().min()?;
        Some(Duration::from_nanos(deadline.saturating_sub(self.now())))
    }

    fn level(&self) -> bool {
        self.nic.interrupt()
    }

    fn rejected(&mut self, request: &Rejected) {
        eprintln!("assign: {request}");
    }
}

fn config() -> E1000Config {
    E1000Config {
        mac: [0x52, 0x54, 0x00, 0x65, 0x43, 0x21],
        compat: Compat::Datasheet,
    }
}

fn function() -> ConfigSpace {
    let mut space = machine::network::e1000_function();
    Msi::add(&mut space, 1).expect("room for a capability");
    space.set_interrupt_pin(InterruptPin::A);
    space
}

fn config_offset(offset: u64) -> u16 {
    u16::try_from(offset).expect("within 256 bytes, as the session has checked")
}

/// Maximum number of frames queued for the guest; further frames are dropped, as in a switch.
const WAITING_MAX: usize = 1024;
/// Minimum length of a frame, without its checksum.
const SHORTEST: usize = 60;

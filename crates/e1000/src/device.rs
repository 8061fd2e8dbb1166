//! The device model: construction, reset, timers and link state.

mod access;
mod state;

use std::collections::VecDeque;
use std::fmt;

use vm_memory::GuestMemory;

use crate::counters::{E1000Counters, GuestErrors, RegisterExits};
use crate::eeprom::EepromState;
use crate::interrupts::{Delay, InterruptState};
use crate::phy::PhyState;
use crate::registers::*;
use crate::transmit::{BlockedPacket, TransmitState};
pub use state::{E1000State, InvalidState};

/// Selects which behaviour to emulate where Intel's manual and QEMU differ.
///
/// Choose `Qemu` for drivers that were only tested under QEMU, and `Datasheet` to find the mistakes
/// that QEMU hides.
///
#[doc = include_str!("../doc/qemu.md")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Compat {
    /// Behave as Intel's manual specifies.
    #[default]
    Datasheet,
    /// Behave like the `e1000` device in QEMU 7.2.
    Qemu,
}

/// The configuration of an adapter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct E1000Config {
    /// The MAC address. After a reset the adapter accepts frames for it, even if the driver does
    /// not program RAL and RAH.
    pub mac: [u8; 6],
    /// Whether to follow Intel's manual or QEMU where they differ.
    pub compat: Compat,
}

/// An emulated Intel 82540EM network adapter. The caller supplies memory, frames and time.
///
/// Forward the guest's BAR 0 accesses to [`read`](Self::read) and [`write`](Self::write), call
/// [`poll`](Self::poll) to exchange frames, and drive the interrupt line from
/// [`interrupt`](Self::interrupt). The [crate documentation](crate) shows how to send a frame, and
/// `poll` how to receive one.
///
/// ```
/// use e1000::registers::{ICR, ICR_LSC, IMS};
/// use e1000::{Compat, E1000, E1000Config};
///
/// let mut nic = E1000::new(E1000Config { mac: [2, 0, 0, 0, 0, 1], compat: Compat::Datasheet });
/// nic.write(IMS.into(), &ICR_LSC.to_le_bytes()); // The driver enables link interrupts.
/// nic.set_link_up(false);
/// assert!(nic.interrupt());
///
/// let mut causes = [0; 4];
/// nic.read(ICR.into(), &mut causes); // Reading the causes acknowledges them.
/// assert_eq!(u32::from_le_bytes(causes), ICR_LSC);
/// assert!(!nic.interrupt());
/// ```
pub struct E1000 {
    pub(crate) compat: Compat,
    mac: [u8; 6],
    registers: Box<[u32; WORDS]>,
    /// Storage for the registers between `END` and the end of BAR 0. Allocated on the first write
    /// to that range.
    upper_registers: Vec<u32>,
    pub(crate) interrupts: InterruptState,
    eeprom: EepromState,
    phy: PhyState,
    pub(crate) transmitter: TransmitState,
    /// Transmitted frames waiting to be looped back to the receiver. `transmit` drains this queue
    /// before it returns.
    pub(crate) loopback_queue: VecDeque<Vec<u8>>,
    pub(crate) blocked: Option<BlockedPacket>,
    /// Whether the transmit ring needs processing: TDT was written, or the backend was busy.
    pub(crate) kicked: bool,
    /// Whether the last poll left frames in the backend. The backend is not saved, nor is this.
    pub(crate) has_rx_backlog: bool,
    cable: bool,
    io_address: u32,
    pub(crate) now: u64,
    pub(crate) counters: E1000Counters,
    pub(crate) errors: GuestErrors,
    exits: Box<[[u64; 2]]>,
    /// Whether the first register page is mapped into the guest, so that reads have no side
    /// effects.
    is_page_readable: bool,
    /// A reusable buffer for frames that need padding, tags or checksums.
    scratch: Vec<u8>,
}

impl E1000 {
    /// PCI vendor id.
    pub const VENDOR: u16 = 0x8086;
    /// PCI device id.
    pub const DEVICE: u16 = 0x100e;
    /// PCI revision id.
    pub const REVISION: u8 = 2;
    /// PCI class, subclass and programming interface of an Ethernet controller.
    pub const CLASS: [u8; 3] = [0x02, 0x00, 0x00];
    /// PCI subsystem vendor id.
    pub const SUBSYSTEM_VENDOR: u16 = Self::VENDOR;
    /// PCI subsystem id, which is also in the EEPROM.
    pub const SUBSYSTEM: u16 = 0x100e;
    /// Length of BAR 0 (memory) in bytes.
    pub const MEMORY_LENGTH: u64 = 0x2_0000;
    /// Length of BAR 1 (I/O ports) in bytes.
    pub const IO_LENGTH: u64 = 64;

    /// Creates an adapter in its power-on state, with a connected cable.
    #[must_use]
    pub fn new(config: E1000Config) -> Self {
        let mut device = Self {
            compat: config.compat,
            mac: config.mac,
            registers: Box::new([0; WORDS]),
            upper_registers: Vec::new(),
            interrupts: InterruptState::default(),
            eeprom: EepromState::new(config.mac),
            phy: PhyState::new(),
            transmitter: TransmitState::default(),
            loopback_queue: VecDeque::new(),
            blocked: None,
            kicked: false,
            has_rx_backlog: false,
            cable: true,
            io_address: 0,
            now: 0,
            counters: E1000Counters::default(),
            errors: GuestErrors::default(),
            exits: vec![[0; 2]; WORDS].into_boxed_slice(),
            is_page_readable: false,
            scratch: Vec::new(),
        };
        device.reset();
        device.phy.set_link(true);
        device
    }

    /// Resets the registers to their power-on values. The clock, carrier, EEPROM and PHY are
    /// unaffected.
    pub fn reset(&mut self) {
        self.registers.fill(0);
        self.upper_registers.clear();
        for (register, value) in RESET {
            self.set_register(register, value);
        }
        if self.is_qemu() {
            for (register, value) in RESET_IN_QEMU {
                self.set_register(register, value);
            }
        }
        // The address is loaded from the EEPROM (manual, 5.6.1).
        let [a, b, c, d, e, f] = self.mac;
        self.set_register(RAL, u32::from_le_bytes([a, b, c, d]));
        let high = u32::from(u16::from_le_bytes([e, f]));
        self.set_register(RAL + 4, high | RAH_AV);
        self.interrupts = InterruptState::default();
        self.transmitter = TransmitState::default();
        self.loopback_queue.clear();
        self.blocked = None;
        self.kicked = false;
        self.has_rx_backlog = false;
        self.update_link_status();
    }

    /// Returns the configuration that the adapter was created or restored with.
    #[must_use]
    pub fn config(&self) -> E1000Config {
        E1000Config {
            mac: self.mac,
            compat: self.compat,
        }
    }

    /// Returns whether there is work for [`poll`](Self::poll) or [`process`](Self::process).
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.kicked
    }

    /// Processes the transmit ring once, passing each frame to `send` or, in loopback mode, to the
    /// receiver. Use [`poll`](Self::poll) for a backend that applies backpressure or replies
    /// synchronously.
    pub fn process<M: GuestMemory + ?Sized>(&mut self, memory: &M, send: &mut dyn FnMut(&[u8])) {
        self.transmit(memory, &mut |frame| {
            send(frame);
            Ok(())
        });
    }

    /// Advances the clock to `now` nanoseconds and runs expired timers. The clock never moves
    /// backward.
    pub fn advance(&mut self, now: u64) {
        self.now = self.now.max(now);
        self.interrupts.advance(self.now);
        if self.phy.advance(self.now) {
            self.phy.set_link(self.cable);
            self.update_link_status();
            self.interrupts.raise(ICR_LSC);
        }
        self.update_irq();
    }

    /// Returns the time at which [`advance`](Self::advance) must next be called, in nanoseconds.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        let timers = [self.interrupts.next_deadline(), self.phy.negotiated_at];
        timers.into_iter().flatten().min()
    }

    /// Returns whether the interrupt line (INTA#) is asserted.
    #[must_use]
    pub fn interrupt(&self) -> bool {
        self.interrupts.line
    }

    /// Simulates plugging in or unplugging the network cable. A change raises the link status
    /// change interrupt (LSC).
    pub fn set_link_up(&mut self, is_up: bool) {
        if self.cable != is_up {
            self.cable = is_up;
            self.phy.set_link(is_up && !self.phy.is_negotiating());
            self.update_link_status();
            self.interrupts.raise(ICR_LSC);
            self.update_irq();
        }
    }

    /// Returns the counters accumulated since the adapter was created.
    #[must_use]
    pub fn counters(&self) -> &E1000Counters {
        &self.counters
    }

    /// Returns the number of guest errors of each kind.
    #[must_use]
    pub fn errors(&self) -> &GuestErrors {
        &self.errors
    }

    /// Returns the number of VM exits for each register, omitting registers that caused no exits.
    pub fn exits(&self) -> impl Iterator<Item = RegisterExits> {
        let registers = (0..).step_by(4).zip(&self.exits);
        registers
            .map(|(register, &[reads, writes])| RegisterExits {
                register,
                reads,
                writes,
            })
            .filter(|exits| exits.reads + exits.writes > 0)
    }

    /// Updates STATUS.LU. The link is up if there is a carrier, auto-negotiation has finished and,
    /// except in QEMU, CTRL.SLU is set.
    fn update_link_status(&mut self) {
        let is_enabled = self.register(CTRL) & CTRL_SLU != 0 || self.is_qemu();
        let up = self.cable && !self.phy.is_negotiating() && is_enabled;
        let status = self.register(STATUS) & !STATUS_LU;
        self.set_register(STATUS, if up { status | STATUS_LU } else { status });
    }

    #[inline]
    pub(crate) fn is_qemu(&self) -> bool {
        self.compat == Compat::Qemu
    }

    /// Returns whether transmitted frames reach the network. QEMU transmits even while
    /// auto-negotiation is in progress.
    #[inline]
    pub(crate) fn can_send_to_network(&self) -> bool {
        self.is_link_up() || self.is_qemu() && self.cable
    }

    #[inline]
    pub(crate) fn is_link_up(&self) -> bool {
        self.register(STATUS) & STATUS_LU != 0
    }

    #[inline]
    pub(crate) fn is_loopback(&self) -> bool {
        let is_mac_loopback = self.register(RCTL) >> RCTL_LBM_SHIFT & 0b11 != 0;
        is_mac_loopback && !self.is_qemu() || self.phy.is_loopback()
    }

    pub(crate) fn vlan_ether_type(&self) -> u16 {
        (self.register(VET) & 0xffff) as u16
    }

    /// Clears the reusable scratch buffer and passes it to `work`.
    pub(crate) fn with_scratch<T>(&mut self, work: impl FnOnce(&mut Self, &mut Vec<u8>) -> T) -> T {
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        let result = work(self, &mut scratch);
        self.scratch = scratch;
        result
    }

    #[cold]
    pub(crate) fn count_dma_fault(&mut self, action: &str, address: u64) {
        log::debug!("cannot {action} at {address:#x}");
        self.errors.faults += 1;
    }

    pub(crate) fn update_irq(&mut self) {
        let interval = self.register(ITR);
        let now = self.now;
        self.interrupts
            .update_irq(interval, now, &mut self.counters.interrupts);
    }

    /// Returns the receive interrupt delays. QEMU ignores them and sets the cause immediately.
    #[inline]
    pub(crate) fn receive_delay(&self) -> Delay {
        Delay {
            packet: if self.is_qemu() {
                0
            } else {
                self.register(RDTR)
            },
            absolute: self.register(RADV),
        }
    }

    pub(crate) fn transmit_delay(&self) -> Delay {
        Delay {
            packet: self.register(TIDV),
            absolute: self.register(TADV),
        }
    }

    #[inline]
    pub(crate) fn register(&self, register: u32) -> u32 {
        self.registers[index(register)]
    }

    #[inline]
    pub(crate) fn set_register(&mut self, register: u32, value: u32) {
        self.registers[index(register)] = value;
    }
}

impl fmt::Debug for E1000 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("E1000")
            .field("compat", &self.compat)
            .field("interrupts", &self.interrupts)
            .field("counters", &self.counters)
            .field("errors", &self.errors)
            .finish_non_exhaustive()
    }
}

#[inline]
fn index(register: u32) -> usize {
    usize::try_from(register / 4).unwrap_or(0)
}

/// Number of registers.
const WORDS: usize = END as usize / 4;
/// Number of 32-bit words between `END` and the end of BAR 0.
const UPPER_WORDS: usize = 0x8000 - WORDS;

//! The adapter: its registers, and the interaction of its parts.

use std::collections::VecDeque;
use std::fmt;

use vm_memory::GuestMemory;

use crate::eeprom::EepromState;
use crate::interrupts::{Delay, Direction, InterruptCounters, InterruptState};
use crate::phy::PhyState;
use crate::registers::*;
use crate::transmit::TransmitState;

/// The reference to follow where the manual and QEMU's model differ.
///
/// | | `Datasheet` | `Qemu` |
/// |---|---|---|
/// | `STATUS`, `LEDCTL` after reset | 0x783, 0x07068302 | 0x80080783, 0x602 |
/// | frames under 60 bytes | padded with `TCTL.PSP`, else dropped | sent as they are |
/// | segmentation of a multiple of the MSS | that many segments | one more, of headers alone |
/// | longest frame received, with check sequence | 1522, 16384 with `RCTL.LPE` | 4 bytes more |
/// | the multicast table takes | multicasts | any frame whose address hashes to a set bit |
/// | segmentation with no headers | dropped | sent |
/// | checksums of what is received | checked as RXCSUM says | ignored |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Compat {
    /// Behave as Intel's manual specifies.
    #[default]
    Datasheet,
    /// QEMU 7.2's `e1000`.
    Qemu,
}

/// The configuration of an adapter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct E1000Config {
    /// MAC address.
    pub mac: [u8; 6],
    /// Whether to follow Intel's manual or QEMU where they differ.
    pub compat: Compat,
}

/// Number of exits for one register.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegisterExits {
    /// Offset into BAR 0.
    pub register: u32,
    /// Exits caused by reads of the register.
    pub reads: u64,
    /// Exits caused by writes to the register.
    pub writes: u64,
}

/// Counters of the adapter; not part of its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct E1000Counters {
    /// Frames sent.
    pub tx_frames: u64,
    /// Bytes sent, without frame check sequences.
    pub tx_bytes: u64,
    /// Frames delivered to the guest.
    pub rx_frames: u64,
    /// Bytes delivered, without frame check sequences.
    pub rx_bytes: u64,
    /// Transmit descriptors processed.
    pub tx_descriptors: u64,
    /// Receive descriptors processed.
    pub rx_descriptors: u64,
    /// Accesses to the I/O ports of BAR 1.
    pub io_exits: u64,
    /// Counters of the interrupt logic.
    pub interrupts: InterruptCounters,
}

/// Number of guest errors, by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GuestErrors {
    /// Head pointers outside of their ring.
    pub bad_rings: u64,
    /// Descriptors or buffers that are not in memory.
    pub faults: u64,
    /// Packets longer than [`PACKET_MAX`](crate::PACKET_MAX) bytes.
    pub long_packets: u64,
    /// Segmentation with a segment size of 0, or with headers longer than the packet.
    pub bad_segmentation: u64,
    /// Frames too short to send.
    pub short_frames: u64,
    /// Frames lost because too many were waiting for loopback.
    pub loopback_overruns: u64,
    /// Accesses that are not aligned 32-bit accesses, or beyond the last register.
    pub bad_accesses: u64,
}

/// An 82540EM without a bus, a network or a clock.
///
/// Registers are accessed like by the guest; [`process`](Self::process) carries out the work
/// requested by a write; [`receive`](Self::receive) receives frames; [`interrupt`](Self::interrupt)
/// is the level of INTA#.
pub struct E1000 {
    pub(crate) compat: Compat,
    mac: [u8; 6],
    registers: Box<[u32; WORDS]>,
    pub(crate) interrupts: InterruptState,
    eeprom: EepromState,
    phy: PhyState,
    pub(crate) transmitter: TransmitState,
    /// Frames for loopback, processed by the caller to avoid recursion.
    pub(crate) looped: VecDeque<Vec<u8>>,
    /// Whether TDT was written since the last `process`.
    kicked: bool,
    cable: bool,
    io_address: u32,
    pub(crate) now: u64,
    pub(crate) counts: E1000Counters,
    pub(crate) errors: GuestErrors,
    exits: Box<[[u64; 2]]>,
    /// Whether the guest reads the first page as memory.
    is_page_readable: bool,
    // Scratch space, reused to avoid allocations.
    pub(crate) segment: Vec<u8>,
    pub(crate) received: Vec<u8>,
}

/// Saved state of an [`E1000`]; untrusted until `TryFrom` accepts it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct E1000State {
    /// Whether to follow Intel's manual or QEMU where they differ.
    pub compat: Compat,
    /// The MAC address after reset.
    pub mac: [u8; 6],
    /// All registers, by offset / 4.
    pub registers: Vec<u32>,
    /// Interrupt causes, masks and timers.
    pub interrupts: InterruptState,
    /// Saved state of the EEPROM.
    pub eeprom: EepromState,
    /// Saved state of the PHY.
    pub phy: PhyState,
    /// Saved state of the transmitter.
    pub transmitter: TransmitState,
    /// Whether TDT was written but not processed yet.
    pub kicked: bool,
    /// Whether a cable is connected.
    pub cable: bool,
    /// IOADDR.
    pub io_address: u32,
    /// The current time in nanoseconds.
    pub now: u64,
}

/// A field of a saved state has a value that the adapter can never have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("e1000 state: field {field} is out of range")]
pub struct InvalidState {
    /// The name of the field in the state structure.
    pub field: &'static str,
}

impl E1000 {
    /// PCI vendor id.
    pub const VENDOR: u16 = 0x8086;
    /// PCI device id.
    pub const DEVICE: u16 = 0x100e;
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
            interrupts: InterruptState::default(),
            eeprom: EepromState::new(config.mac),
            phy: PhyState::new(),
            transmitter: TransmitState::default(),
            looped: VecDeque::new(),
            kicked: false,
            cable: true,
            io_address: 0,
            now: 0,
            counts: E1000Counters::default(),
            errors: GuestErrors::default(),
            exits: vec![[0; 2]; WORDS].into_boxed_slice(),
            is_page_readable: false,
            segment: Vec::new(),
            received: Vec::new(),
        };
        device.reset();
        device.phy.set_link(true);
        device
    }

    /// Resets the adapter like power-on and CTRL.RST. Time, cable, EEPROM and PHY are kept.
    pub fn reset(&mut self) {
        self.registers.fill(0);
        for (register, value) in RESET {
            self.set_register(register, value);
        }
        if self.compat == Compat::Qemu {
            self.set_register(STATUS, 0x8008_0781);
            self.set_register(LEDCTL, 0x602);
        }
        // The address is loaded from the EEPROM: 5.6.1.
        let [a, b, c, d, e, f] = self.mac;
        self.set_register(RAL, u32::from_le_bytes([a, b, c, d]));
        let high = u32::from(u16::from_le_bytes([e, f]));
        self.set_register(RAL + 4, high | RAH_AV);
        self.interrupts = InterruptState::default();
        self.transmitter = TransmitState::default();
        self.looped.clear();
        self.kicked = false;
        self.update_link_status();
    }

    /// Reads BAR 0, and fills all of `data`.
    ///
    /// Registers have 32 bits. An access of eight bytes reads two; a shorter or unaligned one
    /// returns a part of the register, with the side effects of a complete read.
    pub fn read(&mut self, offset: u64, data: &mut [u8]) {
        let (aligned, skip) = (offset & !3, offset & 3);
        let skip = usize::try_from(skip).unwrap_or(0);
        if skip != 0 || !data.len().is_multiple_of(4) {
            log::debug!("unaligned register read at {offset:#x}");
            self.errors.bad_accesses += 1;
        }
        let mut words = aligned;
        let mut filled = 0;
        let mut from = skip;
        while filled < data.len() {
            let word = self.read_register(words).to_le_bytes();
            let count = (4 - from).min(data.len() - filled);
            data[filled..filled + count].copy_from_slice(&word[from..from + count]);
            filled += count;
            from = 0;
            // Saturates, so that no access wraps around to the first register.
            words = words.saturating_add(4);
        }
        self.update_irq();
    }

    /// Writes BAR 0. Only aligned 32-bit writes have an effect, and 64-bit writes to two registers.
    pub fn write(&mut self, offset: u64, data: &[u8]) {
        let (words, rest) = data.as_chunks::<4>();
        if !rest.is_empty() || !offset.is_multiple_of(4) {
            log::debug!("ignored an unaligned register write at {offset:#x}");
            self.errors.bad_accesses += 1;
            return;
        }
        for (index, word) in (0..).zip(words) {
            self.write_register(offset.saturating_add(4 * index), u32::from_le_bytes(*word));
        }
        self.update_irq();
    }

    /// Sets whether the host maps the first page of registers as readable memory for the guest.
    /// Such reads cause no exits, so they are not counted; and the adapter does not notice them, so
    /// ICR is not cleared by a read, on which drivers rely. Not part of the state.
    pub fn set_readable_page(&mut self, is_readable: bool) {
        self.is_page_readable = is_readable;
    }

    /// Reads BAR 1: IOADDR at 0, IODATA at 4 (13.2.2).
    pub fn io_read(&mut self, offset: u64, data: &mut [u8]) {
        self.counts.io_exits += 1;
        let value = match (offset, data.len()) {
            (0, 4) => self.io_address,
            (4, 4) => self.read_register(self.io_address.into()),
            _ => 0,
        };
        data.fill(0);
        let count = data.len().min(4);
        data[..count].copy_from_slice(&value.to_le_bytes()[..count]);
        self.update_irq();
    }

    /// Writes BAR 1.
    pub fn io_write(&mut self, offset: u64, data: &[u8]) {
        self.counts.io_exits += 1;
        let Ok(value) = <[u8; 4]>::try_from(data).map(u32::from_le_bytes) else {
            log::debug!("ignored an I/O write at {offset:#x} that is not 32 bits wide");
            self.errors.bad_accesses += 1;
            return;
        };
        match offset {
            0 => self.io_address = value,
            4 => self.write_register(self.io_address.into(), value),
            _ => {}
        }
        self.update_irq();
    }

    /// Returns whether a write has left work for [`process`](Self::process).
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.kicked || !self.looped.is_empty()
    }

    /// Sends the guest's frames, at most one lap of the ring, and receives those sent in loopback
    /// mode.
    pub fn process<M: GuestMemory + ?Sized>(&mut self, memory: &M, send: &mut dyn FnMut(&[u8])) {
        if std::mem::take(&mut self.kicked) {
            self.transmit(memory, send);
        }
        while let Some(frame) = self.looped.pop_front() {
            let _ = self.take_frame(memory, &frame);
        }
        self.update_irq();
    }

    /// Advances time to `now` nanoseconds; an earlier time has no effect.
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

    /// Returns when the adapter needs [`advance`](Self::advance) next, in nanoseconds.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        let timers = [self.interrupts.next_deadline(), self.phy.negotiated_at];
        timers.into_iter().flatten().min()
    }

    /// The level of INTA#.
    #[must_use]
    pub fn interrupt(&self) -> bool {
        self.interrupts.line
    }

    /// Connects or disconnects the cable.
    pub fn set_cable(&mut self, cable: bool) {
        if self.cable != cable {
            self.cable = cable;
            self.phy.set_link(cable && !self.phy.is_negotiating());
            self.update_link_status();
            self.interrupts.raise(ICR_LSC);
            self.update_irq();
        }
    }

    /// Counters since the adapter was created.
    #[must_use]
    pub fn counts(&self) -> &E1000Counters {
        &self.counts
    }

    /// Number of guest errors, by kind.
    #[must_use]
    pub fn errors(&self) -> &GuestErrors {
        &self.errors
    }

    /// Number of exits by register; registers without exits are left out.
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

    /// Returns the NIC's state. Pending work is included; frames waiting for loopback are lost, as
    /// on a network.
    #[must_use]
    pub fn state(&self) -> E1000State {
        E1000State {
            compat: self.compat,
            mac: self.mac,
            registers: self.registers.to_vec(),
            interrupts: self.interrupts.clone(),
            eeprom: self.eeprom.clone(),
            phy: self.phy.clone(),
            transmitter: self.transmitter.clone(),
            kicked: self.kicked,
            cable: self.cable,
            io_address: self.io_address,
            now: self.now,
        }
    }

    fn read_register(&mut self, offset: u64) -> u32 {
        if self.is_page_readable && offset < PAGE {
            return match u32::try_from(offset).unwrap_or(0) {
                ICR | ICS => self.interrupts.icr,
                IMS => self.interrupts.ims,
                IMC => 0,
                EECD => self.eeprom.read_eecd(),
                register => self.register(register),
            };
        }
        let Some(register) = self.counted(offset, 0) else {
            return 0;
        };
        match register {
            ICR => self.interrupts.read_icr(),
            IMS => self.interrupts.ims,
            // Like ICR, but without clearing it: the manual calls ICS write-only, but real adapters
            // return a value, which VxWorks' driver uses (QEMU, hw/net/e1000.c).
            ICS => self.interrupts.icr,
            IMC => 0,
            EECD => self.eeprom.read_eecd(),
            _ if is_statistic(register) => self.read_statistic(register),
            _ => self.register(register),
        }
    }

    fn write_register(&mut self, offset: u64, value: u32) {
        let Some(register) = self.counted(offset, 1) else {
            return;
        };
        match register {
            CTRL => self.write_ctrl(value),
            EECD => self.eeprom.write_eecd(value),
            EERD => {
                let value = self.eeprom.read_by_eerd(value);
                self.set_register(EERD, value);
            }
            MDIC => self.write_mdic(value),
            ICR => self.interrupts.icr &= !value,
            ICS => self.interrupts.raise(value),
            IMS => self.interrupts.ims |= value & ICR_CAUSES,
            IMC => self.interrupts.ims &= !value,
            RDTR | TIDV => self.write_delay(register, value),
            WUS => {
                let left = self.register(WUS) & !value;
                self.set_register(WUS, left);
            }
            _ => self.store(register, value),
        }
        if register == TDT || register == TCTL {
            self.kicked = true;
        }
    }

    fn store(&mut self, register: u32, value: u32) {
        let writable = writable(register);
        let kept = self.register(register) & !writable;
        self.set_register(register, kept | value & writable);
    }

    fn write_ctrl(&mut self, value: u32) {
        if value & CTRL_RST != 0 {
            return self.reset();
        }
        if value & CTRL_PHY_RST != 0 {
            self.phy = PhyState::new();
            self.phy.set_link(self.cable);
        }
        self.set_register(CTRL, value & !(CTRL_RST | CTRL_PHY_RST));
        let was_up = self.link();
        self.update_link_status();
        if self.link() != was_up {
            self.interrupts.raise(ICR_LSC);
        }
    }

    fn write_mdic(&mut self, value: u32) {
        let was_up = self.link();
        let answer = self.phy.access(value, self.now);
        self.set_register(MDIC, answer);
        self.update_link_status();
        if self.link() != was_up {
            self.interrupts.raise(ICR_LSC);
        }
        if value & MDIC_INTERRUPT != 0 {
            self.interrupts.raise(ICR_MDAC);
        }
    }

    /// 13.4.30: writing the flush bit ends a running delay.
    fn write_delay(&mut self, register: u32, value: u32) {
        let direction = if register == RDTR {
            Direction::Receive
        } else {
            Direction::Transmit
        };
        if value & FLUSH != 0 && self.interrupts.is_delayed(direction) {
            self.interrupts.expire(direction);
        }
        self.store(register, value);
    }

    /// Counts an exit. Returns `None` if there is no such register.
    fn counted(&mut self, offset: u64, write: usize) -> Option<u32> {
        let register = u32::try_from(offset).ok().filter(|&offset| offset < END);
        let register = register.map(|offset| offset & !3);
        match register {
            Some(register) => self.exits[index(register)][write] += 1,
            None => self.errors.bad_accesses += 1,
        }
        register
    }

    /// Updates the link status in STATUS: cable, SLU, and no negotiation in progress.
    fn update_link_status(&mut self) {
        let up = self.cable && !self.phy.is_negotiating() && self.register(CTRL) & CTRL_SLU != 0;
        let status = self.register(STATUS) & !STATUS_LU;
        self.set_register(STATUS, if up { status | STATUS_LU } else { status });
    }

    pub(crate) fn link(&self) -> bool {
        self.register(STATUS) & STATUS_LU != 0
    }

    pub(crate) fn loops_back(&self) -> bool {
        self.register(RCTL) >> RCTL_LBM_SHIFT & 0b11 != 0 || self.phy.is_loopback()
    }

    pub(crate) fn update_irq(&mut self) {
        let interval = self.register(ITR);
        let now = self.now;
        self.interrupts
            .update_irq(interval, now, &mut self.counts.interrupts);
    }

    pub(crate) fn receive_delay(&self) -> Delay {
        Delay {
            packet: self.register(RDTR),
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

impl TryFrom<E1000State> for E1000 {
    type Error = InvalidState;

    fn try_from(state: E1000State) -> Result<Self, InvalidState> {
        let check = |valid, field| {
            if valid {
                Ok(())
            } else {
                Err(InvalidState { field })
            }
        };
        let mut device = Self::new(E1000Config {
            mac: state.mac,
            compat: state.compat,
        });
        check(
            state.registers.len() == device.registers.len() && in_range(&state.registers),
            "registers",
        )?;
        check(state.interrupts.is_valid(), "interrupts")?;
        check(state.eeprom.is_valid(), "eeprom")?;
        check(state.phy.is_valid(), "phy")?;
        let packet = state.transmitter.packet.len();
        check(packet <= crate::PACKET_MAX, "transmitter")?;
        device.registers.copy_from_slice(&state.registers);
        device.interrupts = state.interrupts;
        device.eeprom = state.eeprom;
        device.phy = state.phy;
        device.transmitter = state.transmitter;
        device.kicked = state.kicked;
        device.cable = state.cable;
        device.io_address = state.io_address;
        device.now = state.now;
        let shown = device.register(STATUS);
        device.update_link_status();
        check(device.register(STATUS) == shown, "cable")?;
        Ok(device)
    }
}

impl fmt::Debug for E1000 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("E1000")
            .field("compat", &self.compat)
            .field("interrupts", &self.interrupts)
            .field("counts", &self.counts)
            .field("errors", &self.errors)
            .finish_non_exhaustive()
    }
}

/// Returns whether all registers have values that a write can cause.
fn in_range(registers: &[u32]) -> bool {
    [
        RDLEN, TDLEN, RDH, RDT, TDH, TDT, RDTR, TIDV, RDBAL, TDBAL, ITR, RADV, TADV,
    ]
    .into_iter()
    .all(|register| registers[index(register)] & !writable(register) == 0)
}

#[inline]
fn index(register: u32) -> usize {
    usize::try_from(register / 4).unwrap_or(0)
}

/// Number of registers.
const WORDS: usize = END as usize / 4;
/// Page size of the host.
const PAGE: u64 = 4096;
const MDIC_INTERRUPT: u32 = 1 << 29;

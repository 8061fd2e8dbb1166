//! A function's configuration space: 256 bytes, or 4 KiB with extended capabilities.

use crate::bar::{Bar, BarError, BarKind};
use crate::bus::Function;
use crate::bus_master::take_saved_hold;
use crate::registers::*;

/// The identity of a function.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// Vendor id.
    pub vendor: u16,
    /// Device id.
    pub device: u16,
    /// Revision id.
    pub revision: u8,
    /// Base class, subclass, programming interface.
    pub class: [u8; 3],
    /// Subsystem vendor id.
    pub subsystem_vendor: u16,
    /// Subsystem id.
    pub subsystem: u16,
    /// Whether the device has more than one function; only function 0 reports this.
    pub multi_function: bool,
}

/// The interrupt pin of a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterruptPin {
    /// INTA#.
    A,
    /// INTB#.
    B,
    /// INTC#.
    C,
    /// INTD#.
    D,
}

/// A saved configuration space does not match the function that it is restored to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("saved configuration space: byte {offset:#x} differs in bits that cannot be written")]
pub struct InvalidState {
    /// Offset of the first byte that differs, or the size of the configuration space if the sizes
    /// differ.
    pub offset: usize,
}

/// Saved state of a [`ConfigSpace`]; untrusted until [`ConfigSpace::restore`] accepts it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ConfigSpaceState {
    /// The 256 or 4,096 bytes. The reserved bit 15 of the command register is set while messages
    /// wait for Bus Master Enable.
    pub bytes: Vec<u8>,
}

/// A function's configuration space: the values, and which bits the guest can change.
///
/// Three masks select the guest-writable bits, the write-1-to-clear bits, and the bits that the
/// device changes. MSI and MSI-X return a message or keep it pending.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(
    feature = "serde",
    serde(
        try_from = "crate::snapshot::SerializedSpace",
        into = "crate::snapshot::SerializedSpace"
    )
)]
pub struct ConfigSpace {
    pub(crate) bytes: Vec<u8>,
    pub(crate) writable: Vec<u8>,
    pub(crate) clear_by_one: Vec<u8>,
    pub(crate) by_device: Vec<u8>,
    pub(crate) bars: [Option<(BarKind, u64)>; 6],
    pub(crate) bar_taken: [bool; 6],
    /// The last value written to each base address register, including the bits that the register
    /// ignores.
    pub(crate) bar_written: [u32; 6],
    /// The size of the expansion ROM.
    pub(crate) rom: Option<u32>,
    pub(crate) next_capability: usize,
    pub(crate) last_link: usize,
    /// The extended capability that was added last.
    pub(crate) last_extended: Option<usize>,
    pub(crate) next_extended: usize,
    /// The register and bit through which the guest can reset the function, if there is one.
    pub(crate) reset_by: Option<(usize, u16)>,
    /// Whether messages stay pending because the guest has turned bus mastering off.
    pub(crate) holds_messages: bool,
    pub(crate) bus_master_clears: u64,
    resets: u64,
    reads: u64,
    writes: u64,
}

impl ConfigSpace {
    /// Creates a function without BARs, capabilities and interrupt pin.
    #[must_use]
    pub fn new(header: Header) -> Self {
        let mut space = Self {
            bytes: vec![0; SIZE],
            writable: vec![0; SIZE],
            clear_by_one: vec![0; SIZE],
            by_device: vec![0; SIZE],
            bars: [None; 6],
            bar_taken: [false; 6],
            bar_written: [0; 6],
            rom: None,
            next_capability: DEVICE_SPECIFIC,
            last_link: CAPABILITIES,
            last_extended: None,
            next_extended: SIZE,
            reset_by: None,
            holds_messages: false,
            bus_master_clears: 0,
            resets: 0,
            reads: 0,
            writes: 0,
        };
        let [base, sub, interface] = header.class;
        space.put_u16(VENDOR_ID, header.vendor);
        space.put_u16(DEVICE_ID, header.device);
        space.bytes[REVISION] = header.revision;
        space.bytes[CLASS..CLASS + 3].copy_from_slice(&[interface, sub, base]);
        space.bytes[HEADER_TYPE] = if header.multi_function {
            MULTI_FUNCTION
        } else {
            0
        };
        space.put_u16(SUBSYSTEM_VENDOR_ID, header.subsystem_vendor);
        space.put_u16(SUBSYSTEM_ID, header.subsystem);
        space.writable[COMMAND..COMMAND + 2].copy_from_slice(&COMMAND_WRITABLE.to_le_bytes());
        space.clear_by_one[STATUS..STATUS + 2].copy_from_slice(&STATUS_ERRORS.to_le_bytes());
        space.by_device[STATUS..STATUS + 2].copy_from_slice(&STATUS_INTERRUPT.to_le_bytes());
        for register in [CACHE_LINE_SIZE, LATENCY_TIMER, INTERRUPT_LINE] {
            space.writable[register] = 0xff;
        }
        space
    }

    /// Adds base address register `index` (0 to 5) with a size of `size` bytes.
    ///
    /// # Errors
    ///
    /// If the register does not exist or is in use, or if the size is not valid for the kind.
    pub fn add_bar(&mut self, index: usize, kind: BarKind, size: u64) -> Result<(), BarError> {
        let layout = kind.layout(size)?;
        let range = index..index.saturating_add(layout.registers);
        let taken = self
            .bar_taken
            .get_mut(range.clone())
            .ok_or(BarError::Index { index })?;
        if taken.contains(&true) {
            return Err(BarError::Taken { index });
        }
        taken.fill(true);
        self.bars[index] = Some((kind, size));
        for (register, writable) in range.zip(layout.writable) {
            let at = BAR_0 + 4 * register;
            self.writable[at..at + 4].copy_from_slice(&writable.to_le_bytes());
        }
        let at = BAR_0 + 4 * index;
        self.bytes[at..at + 4].copy_from_slice(&layout.flags.to_le_bytes());
        Ok(())
    }

    /// Sets the interrupt pin that the function uses.
    pub fn set_interrupt_pin(&mut self, pin: InterruptPin) {
        self.bytes[INTERRUPT_PIN] = match pin {
            InterruptPin::A => 1,
            InterruptPin::B => 2,
            InterruptPin::C => 3,
            InterruptPin::D => 4,
        };
    }

    /// Sets the interrupt line register, as firmware does.
    pub fn set_interrupt_line(&mut self, line: u8) {
        self.bytes[INTERRUPT_LINE] = line;
    }

    /// The interrupt line register.
    #[must_use]
    pub fn interrupt_line(&self) -> u8 {
        self.bytes[INTERRUPT_LINE]
    }

    /// Sets or clears the interrupt status bit in the status register.
    pub fn set_interrupt_status(&mut self, asks: bool) {
        let status = self.u16(STATUS) & !STATUS_INTERRUPT;
        self.put_u16(
            STATUS,
            if asks {
                status | STATUS_INTERRUPT
            } else {
                status
            },
        );
    }

    /// The level of the interrupt pin: asserted if the device has an interrupt pending and the
    /// guest has not disabled `INTx`.
    #[must_use]
    pub fn intx(&self) -> bool {
        self.u16(STATUS) & STATUS_INTERRUPT != 0 && self.u16(COMMAND) & COMMAND_INTX_DISABLE == 0
    }

    /// Base address register `index` as the guest has programmed it, or `None` if the function does
    /// not have it. It is not enabled while the guest [probes its size](Self::is_size_probe).
    #[must_use]
    pub fn bar(&self, index: usize) -> Option<Bar> {
        let (kind, size) = (*self.bars.get(index)?)?;
        let at = BAR_0 + 4 * index;
        let enables = |bit| self.u16(COMMAND) & bit != 0 && !self.is_size_probe(index);
        let low = u64::from(self.u32(at));
        let (address, enabled) = match kind {
            BarKind::Io => (low & !0x3, enables(COMMAND_IO)),
            BarKind::Memory32 { .. } => (low & !0xf, enables(COMMAND_MEMORY)),
            BarKind::Memory64 { .. } => (
                u64::from(self.u32(at + 4)) << 32 | low & !0xf,
                enables(COMMAND_MEMORY),
            ),
        };
        Some(Bar {
            address,
            size,
            kind,
            enabled,
        })
    }

    /// Returns whether the guest is probing the size of base address register `index`: it has
    /// written ones to all of it, or to one half of a 64-bit register. Some guests do this while
    /// decoding is enabled; the value is then not an address that the device should move to.
    #[must_use]
    pub fn is_size_probe(&self, index: usize) -> bool {
        /// The bits that encode the kind of register.
        const KIND: u32 = 0xf;
        let registers = match self.bars.get(index) {
            Some(Some((BarKind::Memory64 { .. }, _))) => 2,
            Some(Some(_)) => 1,
            _ => 0,
        };
        (index..index + registers)
            .filter(|&register| self.bar_mask(register) != 0)
            .any(|register| self.bar_written[register] | KIND == u32::MAX)
    }

    /// The bits of a base address register that the guest can change.
    fn bar_mask(&self, register: usize) -> u32 {
        let at = BAR_0 + 4 * register;
        let bytes = self.writable[at..at + 4].iter().rev();
        bytes.fold(0, |all, &byte| all << 8 | u32::from(byte))
    }

    /// The 16-bit value at `offset`, for devices that read their own capabilities.
    ///
    /// # Panics
    ///
    /// If the value is outside the configuration space.
    #[must_use]
    pub fn u16(&self, offset: usize) -> u16 {
        u16::from_le_bytes([self.bytes[offset], self.bytes[offset + 1]])
    }

    /// The 32-bit value at `offset`.
    ///
    /// # Panics
    ///
    /// If the value is outside the configuration space.
    #[must_use]
    pub fn u32(&self, offset: usize) -> u32 {
        u32::from(self.u16(offset + 2)) << 16 | u32::from(self.u16(offset))
    }

    /// Sets bits that are read-only for the guest.
    pub(crate) fn set_u32(&mut self, offset: usize, value: u32) {
        self.bytes[offset..offset + 4].copy_from_slice(&value.to_le_bytes());
    }

    /// Reads at `offset`. Bytes after the end of the space read as 0xff. Takes `&mut self` because
    /// it counts the reads.
    pub fn read(&mut self, offset: u16, data: &mut [u8]) {
        self.reads += 1;
        for (at, byte) in (usize::from(offset)..).zip(data) {
            *byte = self.bytes.get(at).copied().unwrap_or(0xff);
        }
    }

    /// Writes at `offset`. Read-only bits do not change, and bytes after the end of the space are
    /// ignored.
    pub fn write(&mut self, offset: u16, data: &[u8]) {
        self.writes += 1;
        let was_bus_master = self.is_bus_master();
        for (at, &byte) in (usize::from(offset)..self.bytes.len()).zip(data) {
            let writable = self.writable[at];
            let cleared = self.clear_by_one[at] & byte;
            self.bytes[at] = (self.bytes[at] & !writable | byte & writable) & !cleared;
            if let Some(register) = at.checked_sub(BAR_0).filter(|&at| at < 4 * 6) {
                let written = &mut self.bar_written[register / 4];
                let shift = register % 4 * 8;
                *written = *written & !(0xff << shift) | u32::from(byte) << shift;
            }
        }
        if self
            .reset_by
            .is_some_and(|(register, bit)| self.u16(register) & bit != 0)
        {
            self.reset();
        }
        self.follow_bus_master(was_bus_master);
    }

    /// How many times the guest has reset the function through the capability of
    /// [`add_integrated_express`](crate::add_integrated_express). When this number increases, the
    /// owner of the device must reset the device as well.
    #[must_use]
    pub fn resets(&self) -> u64 {
        self.resets
    }

    /// Clears everything that the guest has written (PCI Express Base 5.0, 6.6.2).
    fn reset(&mut self) {
        self.bytes = self.reset_values_from(0).collect();
        self.bar_written = [0; 6];
        self.resets += 1;
    }

    /// The reset values of the bytes from `start` on.
    fn reset_values_from(&self, start: usize) -> impl Iterator<Item = u8> + use<'_> {
        let bytes = self.bytes[start..].iter().zip(&self.writable[start..]);
        bytes.map(|(byte, by_guest)| byte & !by_guest)
    }

    /// 256 bytes, or 4 KiB with extended capabilities.
    pub(crate) fn length(&self) -> usize {
        self.bytes.len()
    }

    /// Number of reads and writes since creation.
    #[must_use]
    pub fn accesses(&self) -> (u64, u64) {
        (self.reads, self.writes)
    }

    /// A copy of the configuration space's bytes.
    #[must_use]
    pub fn state(&self) -> ConfigSpaceState {
        ConfigSpaceState {
            bytes: self.saved_bytes(),
        }
    }

    /// Restores saved bytes. The function must have the same layout as the saved one, but may have
    /// additional extended capabilities, which get their reset values.
    ///
    /// The saved bytes cannot distinguish a size probe from the highest possible address. A BAR is
    /// treated as being probed if it ends at 4 GiB, where a PC has its firmware, or if its upper
    /// half is all ones.
    ///
    /// # Errors
    ///
    /// If a bit differs that neither the guest nor the device can change. Nothing is restored then.
    pub fn restore(&mut self, state: &ConfigSpaceState) -> Result<(), InvalidState> {
        let mut bytes = state.bytes.clone();
        if bytes.len() == SIZE {
            bytes.extend(self.reset_values_from(SIZE));
        }
        if bytes.len() != self.bytes.len() {
            let offset = self.bytes.len();
            return Err(InvalidState { offset });
        }
        let holds_messages = take_saved_hold(&mut bytes)?;
        for (offset, (&new, &old)) in bytes.iter().zip(&self.bytes).enumerate() {
            let by_guest = self.writable[offset] | self.clear_by_one[offset];
            if (new ^ old) & !(by_guest | self.by_device[offset]) != 0 {
                return Err(InvalidState { offset });
            }
        }
        (self.bytes, self.holds_messages) = (bytes, holds_messages);
        for register in 0..self.bar_written.len() {
            let value = self.u32(BAR_0 + 4 * register);
            let is_high = self.bar(register).is_some_and(|bar| bar.address >> 32 != 0);
            self.bar_written[register] = if is_high {
                value
            } else {
                value | !self.bar_mask(register)
            };
        }
        Ok(())
    }

    /// Marks the bits of `mask` at `offset` as changed by the device. They are read-only for the
    /// guest.
    pub(crate) fn let_device_change(&mut self, offset: usize, mask: u32) {
        self.by_device[offset..offset + 4].copy_from_slice(&mask.to_le_bytes());
    }

    /// Makes a bit of the register at `offset` reset the function when the guest sets it.
    pub(crate) fn let_guest_reset(&mut self, offset: usize, bit: u16) {
        let [low, high] = bit.to_le_bytes();
        self.writable[offset] |= low;
        self.writable[offset + 1] |= high;
        self.reset_by = Some((offset, bit));
    }

    /// Makes the header read-only for the guest, except for the bits of `mask` at `offset`.
    pub(crate) fn allow_only(&mut self, offset: usize, mask: u16) {
        self.writable[..DEVICE_SPECIFIC].fill(0);
        self.writable[offset..offset + 2].copy_from_slice(&mask.to_le_bytes());
    }

    pub(crate) fn put_u16(&mut self, offset: usize, value: u16) {
        self.bytes[offset..offset + 2].copy_from_slice(&value.to_le_bytes());
    }
}

impl Function for ConfigSpace {
    fn read_config(&mut self, offset: u16, data: &mut [u8]) {
        self.read(offset, data);
    }

    fn write_config(&mut self, offset: u16, data: &[u8]) {
        self.write(offset, data);
    }
}

#[cfg(test)]
mod tests;

//! Accesses the functions on PCI bus 0 through the two I/O ports of configuration mechanism 1 (PCI
//! Local Bus 3.0, 3.2.2.3.2).
#![expect(unsafe_code, reason = "ports of the PCI bridge")]

use crate::processor::{in32, out32};

/// The address of a function: device number * 8 + function number.
#[derive(Clone, Copy, Debug)]
pub(super) struct Function(u8);

impl Function {
    /// Returns the `nth` function whose combined vendor and device ID is in `ids`.
    pub(super) fn find(ids: [u32; 2], nth: usize) -> Option<Self> {
        let functions = (0..32).flat_map(|device| {
            let first = Self(device << 3);
            // Functions 1 to 7 exist only if function 0 has the multi-function bit.
            let count = match first.read(0) {
                u32::MAX => 0,
                _ if first.read(HEADER_TYPE) >> 23 & 1 != 0 => 8,
                _ => 1,
            };
            (0..count).map(move |function| Self(first.0 | function))
        });
        let mut found = functions.filter(|function| ids.contains(&function.read(0)));
        found.nth(nth)
    }

    pub(super) fn read(self, register: u8) -> u32 {
        self.select(register);
        // SAFETY: reading configuration registers does not change memory.
        unsafe { in32(DATA) }
    }

    pub(super) fn write(self, register: u8, value: u32) {
        self.select(register);
        // SAFETY: a write may enable DMA, but callers give a device only memory that is reserved
        // for it.
        unsafe { out32(DATA, value) };
    }

    /// Returns the ID and the configuration space offset of each capability.
    pub(super) fn capabilities(self) -> impl Iterator<Item = (u8, u8)> {
        let mut next = self.read(CAPABILITIES) as u8;
        // At most 48 capabilities fit in the configuration space, so a longer list must contain a
        // cycle.
        (0..48).map_while(move |_| {
            let at = next & !3;
            let header = (at != 0).then(|| self.read(at))?;
            next = (header >> 8) as u8;
            Some((header as u8, at))
        })
    }

    /// Returns the address of memory BAR `index`, or `None` if it is unassigned.
    pub(super) fn bar(self, index: u8) -> Option<u64> {
        let register = BAR0 + index.min(5) * 4;
        let low = self.read(register);
        // The low bits give the BAR's type: 0 is 32-bit memory, and 4 is 64-bit memory.
        let high = match low & 7 {
            0 => 0,
            4 => self.read(register + 4),
            _ => return None,
        };
        let address = u64::from(high) << 32 | u64::from(low & !0xf);
        (address != 0).then_some(address)
    }

    /// Enables BAR decoding and bus mastering.
    pub(super) fn enable_memory_and_dma(self) {
        let command = self.read(COMMAND) & 0xffff;
        self.write(COMMAND, command | MEMORY | BUS_MASTER);
    }

    fn select(self, register: u8) {
        let address = 1 << 31 | u32::from(self.0) << 8 | u32::from(register & !3);
        // SAFETY: only selects a register.
        unsafe { out32(ADDRESS, address) };
    }
}

const ADDRESS: u16 = 0xcf8;
const DATA: u16 = 0xcfc;
const COMMAND: u8 = 0x04;
const HEADER_TYPE: u8 = 0x0c;
const BAR0: u8 = 0x10;
const CAPABILITIES: u8 = 0x34;
const MEMORY: u32 = 1 << 1;
const BUS_MASTER: u32 = 1 << 2;

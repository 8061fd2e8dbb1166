//! PCI-to-PCI bridges and PCI Express ports: type 1 headers (PCI-to-PCI Bridge Architecture
//! Specification 1.2, chapter 3).

use std::ops::RangeInclusive;

use crate::config_space::{ConfigSpace, Header};
use crate::registers::*;

/// The bus numbers and address windows that a bridge forwards to its secondary side, as programmed
/// by the guest.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Bridge {
    /// The bus on which the bridge is.
    pub primary_bus: u8,
    /// The bus numbers behind the bridge, from secondary to subordinate.
    pub buses: RangeInclusive<u8>,
    /// The I/O port window, unless it or I/O decoding is disabled.
    pub ports: Option<RangeInclusive<u64>>,
    /// The memory window below 4 GiB, unless it or memory decoding is disabled.
    pub memory: Option<RangeInclusive<u64>>,
    /// The 64-bit prefetchable memory window, unless it or memory decoding is disabled.
    pub prefetchable: Option<RangeInclusive<u64>>,
    /// The guest holds the devices behind the bridge in reset.
    pub resets_bus: bool,
}

// Bits 3:0 of the windows' registers are read-only: 16-bit ports, 64-bit prefetchable memory.
const WINDOW: u16 = 0xfff0;
const IS_64_BIT: u16 = 1;
/// Parity, SERR#, ISA, VGA, 16-bit VGA, master abort, secondary bus reset.
const CONTROL_WRITABLE: u16 = 0x7f;
const CONTROL_RESET: u16 = 1 << 6;

impl ConfigSpace {
    /// Creates a bridge. Its header has only base address registers 0 and 1, and no subsystem IDs.
    #[must_use]
    pub fn new_bridge(header: Header) -> Self {
        let mut space = Self::new(Header {
            subsystem_vendor: 0,
            subsystem: 0,
            ..header
        });
        space.bytes[HEADER_TYPE] |= BRIDGE;
        space.bar_taken[2..].fill(true);
        for register in [PRIMARY_BUS, SECONDARY_BUS, SUBORDINATE_BUS] {
            space.writable[register] = 0xff;
        }
        space.writable[IO_BASE] = 0xf0;
        space.writable[IO_LIMIT] = 0xf0;
        let mut allow = |register: usize, bits: u16| {
            space.writable[register..register + 2].copy_from_slice(&bits.to_le_bytes());
        };
        for register in [
            MEMORY_BASE,
            MEMORY_LIMIT,
            PREFETCHABLE_BASE,
            PREFETCHABLE_LIMIT,
        ] {
            allow(register, WINDOW);
        }
        for register in [PREFETCHABLE_BASE_UPPER, PREFETCHABLE_LIMIT_UPPER] {
            allow(register, 0xffff);
            allow(register + 2, 0xffff);
        }
        allow(BRIDGE_CONTROL, CONTROL_WRITABLE);
        for register in [PREFETCHABLE_BASE, PREFETCHABLE_LIMIT] {
            space.put_u16(register, IS_64_BIT);
        }
        let errors = STATUS_ERRORS.to_le_bytes();
        space.clear_by_one[SECONDARY_STATUS..SECONDARY_STATUS + 2].copy_from_slice(&errors);
        space
    }

    /// The bridge's forwarding configuration; `None` if the function is not a bridge.
    #[must_use]
    pub fn bridge(&self) -> Option<Bridge> {
        if !self.is_bridge() {
            return None;
        }
        let command = self.u16(COMMAND);
        let window = |enable: u16, base: u64, last: u64| {
            (command & enable != 0 && base <= last).then_some(base..=last)
        };
        let port = |register: usize| u64::from(self.bytes[register] & 0xf0) << 8;
        let low = |register: usize| u64::from(self.u16(register) & WINDOW) << 16;
        let upper = |register: usize| u64::from(self.u32(register)) << 32;
        Some(Bridge {
            primary_bus: self.bytes[PRIMARY_BUS],
            buses: self.bytes[SECONDARY_BUS]..=self.bytes[SUBORDINATE_BUS],
            ports: window(COMMAND_IO, port(IO_BASE), port(IO_LIMIT) | 0xfff),
            memory: window(
                COMMAND_MEMORY,
                low(MEMORY_BASE),
                low(MEMORY_LIMIT) | 0xf_ffff,
            ),
            prefetchable: window(
                COMMAND_MEMORY,
                upper(PREFETCHABLE_BASE_UPPER) | low(PREFETCHABLE_BASE),
                upper(PREFETCHABLE_LIMIT_UPPER) | low(PREFETCHABLE_LIMIT) | 0xf_ffff,
            ),
            resets_bus: self.u16(BRIDGE_CONTROL) & CONTROL_RESET != 0,
        })
    }

    pub(crate) fn is_bridge(&self) -> bool {
        self.bytes[HEADER_TYPE] & !MULTI_FUNCTION == BRIDGE
    }
}

//! Constants from the PCI Local Bus Specification 3.0, chapter 6: byte offsets in configuration
//! space, and register bits.

// Figure 6-1, type 00h header.
pub(crate) const VENDOR_ID: usize = 0x00;
pub(crate) const DEVICE_ID: usize = 0x02;
pub(crate) const COMMAND: usize = 0x04;
pub(crate) const STATUS: usize = 0x06;
pub(crate) const REVISION: usize = 0x08;
pub(crate) const CLASS: usize = 0x09;
pub(crate) const CACHE_LINE_SIZE: usize = 0x0c;
pub(crate) const LATENCY_TIMER: usize = 0x0d;
pub(crate) const HEADER_TYPE: usize = 0x0e;
pub(crate) const BAR_0: usize = 0x10;
pub(crate) const SUBSYSTEM_VENDOR_ID: usize = 0x2c;
pub(crate) const SUBSYSTEM_ID: usize = 0x2e;
pub(crate) const CAPABILITIES: usize = 0x34;
pub(crate) const INTERRUPT_LINE: usize = 0x3c;
pub(crate) const INTERRUPT_PIN: usize = 0x3d;
/// First device-specific byte.
pub(crate) const DEVICE_SPECIFIC: usize = 0x40;
pub(crate) const SIZE: usize = 0x100;
/// PCI Express Base 5.0, 7.2.2.
pub(crate) const EXTENDED_SIZE: usize = 0x1000;
/// The expansion ROM register of a type 00h header, and of a type 01h header.
pub(crate) const ROM: usize = 0x30;
pub(crate) const BRIDGE_ROM: usize = 0x38;

// PCI-to-PCI Bridge Architecture Specification 1.2, 3.2: type 01h header.
pub(crate) const PRIMARY_BUS: usize = 0x18;
pub(crate) const SECONDARY_BUS: usize = 0x19;
pub(crate) const SUBORDINATE_BUS: usize = 0x1a;
pub(crate) const IO_BASE: usize = 0x1c;
pub(crate) const IO_LIMIT: usize = 0x1d;
pub(crate) const SECONDARY_STATUS: usize = 0x1e;
pub(crate) const MEMORY_BASE: usize = 0x20;
pub(crate) const MEMORY_LIMIT: usize = 0x22;
pub(crate) const PREFETCHABLE_BASE: usize = 0x24;
pub(crate) const PREFETCHABLE_LIMIT: usize = 0x26;
pub(crate) const PREFETCHABLE_BASE_UPPER: usize = 0x28;
pub(crate) const PREFETCHABLE_LIMIT_UPPER: usize = 0x2c;
pub(crate) const BRIDGE_CONTROL: usize = 0x3e;

// 6.2.2, command.
pub(crate) const COMMAND_IO: u16 = 1 << 0;
pub(crate) const COMMAND_MEMORY: u16 = 1 << 1;
pub(crate) const COMMAND_BUS_MASTER: u16 = 1 << 2;
pub(crate) const COMMAND_INTX_DISABLE: u16 = 1 << 10;
/// I/O, memory, bus master, parity error response, SERR# and interrupt disable.
pub(crate) const COMMAND_WRITABLE: u16 = 0x0547;
// 6.2.3, status.
pub(crate) const STATUS_INTERRUPT: u16 = 1 << 3;
pub(crate) const STATUS_CAPABILITIES: u16 = 1 << 4;
/// Error bits, cleared by writing ones to them.
pub(crate) const STATUS_ERRORS: u16 = 0xf900;
pub(crate) const MULTI_FUNCTION: u8 = 1 << 7;
/// The header type of a bridge.
pub(crate) const BRIDGE: u8 = 1;

// 6.2.5.1, base address registers.
pub(crate) const BAR_IO: u32 = 1 << 0;
pub(crate) const BAR_64_BIT: u32 = 1 << 2;
pub(crate) const BAR_PREFETCHABLE: u32 = 1 << 3;

// Appendix H, capability ids.
pub(crate) const CAPABILITY_MSI: u8 = 0x05;
pub(crate) const CAPABILITY_MSIX: u8 = 0x11;

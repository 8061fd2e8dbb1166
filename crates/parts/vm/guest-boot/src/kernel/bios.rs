//! The data that kernels expect a PC's firmware to leave in memory: the BIOS data area, and valid
//! interrupt vectors.
//!
//! Loaders such as QEMU's run a BIOS before the kernel, so kernels rely on BIOS data. Xen and xv6
//! read the end of conventional memory from it, and Xen also calls the BIOS for a better memory
//! map.

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryError};

use crate::layout::{COM1, CONVENTIONAL_END};

pub(super) fn write(ram: &impl GuestMemoryBackend) -> Result<(), GuestMemoryError> {
    let [low, high] = UNSUPPORTED_AT.to_le_bytes();
    let vector = [low, high, 0x00, 0xf0];
    ram.write_slice(&vector.repeat(256), GuestAddress(0))?;
    let address = ROM + u64::from(UNSUPPORTED_AT);
    ram.write_slice(&UNSUPPORTED, GuestAddress(address))?;
    let conventional = u16::try_from(CONVENTIONAL_END >> 10).expect("639 KiB");
    let extended = u16::try_from(CONVENTIONAL_END >> 4).expect("below 1 MiB");
    for (address, word) in [
        (FIRST_SERIAL_LINE, COM1),
        (EXTENDED_AREA, extended),
        (EQUIPMENT, ONE_SERIAL_LINE | COPROCESSOR),
        (CONVENTIONAL_KIB, conventional),
    ] {
        ram.write_obj(word, GuestAddress(address))?;
    }
    Ok(())
}

// Addresses of fields in the BIOS data area.
const FIRST_SERIAL_LINE: u64 = 0x400;
const EXTENDED_AREA: u64 = 0x40e;
const EQUIPMENT: u64 = 0x410;
const CONVENTIONAL_KIB: u64 = 0x413;
const ONE_SERIAL_LINE: u16 = 1 << 9;
const COPROCESSOR: u16 = 1 << 1;

const ROM: u64 = 0xf_0000;
/// The offset of the `UNSUPPORTED` handler in the ROM. The original PC BIOS has its empty handler
/// at the same offset.
const UNSUPPORTED_AT: u16 = 0xff53;
/// The BIOS handler for unsupported functions, which sets the carry flag in the saved flags.
///
/// `push bp; mov bp, sp; or byte [bp + 6], 1; pop bp; iret`
const UNSUPPORTED: [u8; 9] = [0x55, 0x89, 0xe5, 0x80, 0x4e, 0x06, 0x01, 0x5d, 0xcf];

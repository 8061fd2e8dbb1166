//! Loads firmware. The ROM is mapped so that it ends at 4 GiB, its last 128 KiB also appear below 1
//! MiB, and execution starts at the reset vector.
//!
//! On a real PC, firmware selects whether the window below 1 MiB maps ROM or RAM, and begins by
//! copying the ROM into that RAM. Here the window is always RAM and already contains the copy.

use vm_memory::{Bytes, GuestAddress};

use super::{Format, KernelImage, LoadError, Ram, len_u64, ram_ranges};
use crate::layout::{HIGH_MEMORY, HIGH_RAM};
use pc_platform::start::StartState;

/// Allocates `size` bytes of RAM, loads `firmware`, and returns the initial state of the processor.
///
/// # Errors
///
/// If the host does not have enough memory, or `firmware` is not a PC's ROM: a multiple of 64 KiB,
/// up to 16 MiB, with code at its reset vector, and neither UEFI nor another known [`Format`].
pub fn load_firmware(size: u64, firmware: &KernelImage) -> Result<(Ram, StartState), LoadError> {
    let rom = &firmware.bytes;
    let refused = || LoadError::NotFirmware {
        name: firmware.name.clone(),
    };
    if rom.is_empty() || !rom.len().is_multiple_of(64 << 10) || rom.len() > 16 << 20 {
        return Err(refused());
    }
    // The reset vector may hold any instructions, so reject a file only if it looks like another
    // format.
    let reset_vector = &rom[rom.len() - 16..];
    let is_other = match Format::of(rom) {
        // Reject UEFI firmware, which would hang waiting for flash memory that this machine lacks.
        Some(Format::UefiFirmware) => true,
        // A ROM may start with another format's signature by chance, so also check the code at the
        // reset vector.
        Some(_) => !matches!(reset_vector[0], NEAR_JUMP | FAR_JUMP),
        None => reset_vector == [0; 16] || reset_vector == [0xff; 16],
    };
    if is_other {
        return Err(refused());
    }
    let start = HIGH_RAM - len_u64(rom);
    let mut ranges = ram_ranges(size);
    ranges.push((GuestAddress(start), rom.len()));
    ranges.sort_by_key(|range| range.0);
    let ram = Ram::from_ranges(&ranges).map_err(|source| LoadError::Ram { size, source })?;
    let low = &rom[rom.len().saturating_sub(LOW_WINDOW)..];
    ram.write_slice(rom, GuestAddress(start))
        .map_err(LoadError::BootData)?;
    ram.write_slice(low, GuestAddress(HIGH_MEMORY - len_u64(low)))
        .map_err(LoadError::BootData)?;
    Ok((ram, StartState::reset()))
}

const LOW_WINDOW: usize = 128 << 10;
const NEAR_JUMP: u8 = 0xe9;
const FAR_JUMP: u8 = 0xea;

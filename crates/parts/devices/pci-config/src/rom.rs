//! The expansion ROM register (PCI 3.0, 6.2.5.2).

use crate::bar::{Bar, BarError, BarKind};
use crate::config_space::ConfigSpace;
use crate::registers::*;

/// Bit 0 enables decoding of the ROM's address range.
const ENABLE: u32 = 1;
const ADDRESS: u32 = !0x7ff;

impl ConfigSpace {
    /// Adds an expansion ROM of `size` bytes: a power of two from 2 KiB to 16 MiB.
    ///
    /// # Errors
    ///
    /// [`BarError::Size`] for another size. [`BarError::Taken`], with index 6, if there is a ROM.
    pub fn add_rom(&mut self, size: u32) -> Result<(), BarError> {
        if !size.is_power_of_two() || !(0x800..=0x100_0000).contains(&size) {
            return Err(BarError::Size { size: size.into() });
        }
        if self.rom.is_some() {
            return Err(BarError::Taken { index: 6 });
        }
        self.rom = Some(size);
        let writable = !(size - 1) | ENABLE;
        let at = self.rom_register();
        self.writable[at..at + 4].copy_from_slice(&writable.to_le_bytes());
        Ok(())
    }

    /// The expansion ROM as the guest has programmed it; `None` if there is none. The ROM counts as
    /// disabled while the guest probes its size by writing all ones.
    #[must_use]
    pub fn rom(&self) -> Option<Bar> {
        let size = self.rom?;
        let register = self.u32(self.rom_register());
        let is_probe = register & ADDRESS == !(size - 1);
        let decodes = self.u16(COMMAND) & COMMAND_MEMORY != 0 && register & ENABLE != 0;
        Some(Bar {
            address: (register & ADDRESS).into(),
            size: size.into(),
            kind: BarKind::Memory32 {
                prefetchable: false,
            },
            enabled: decodes && !is_probe,
        })
    }

    /// Writes an address to base address register `index`, or to the ROM's if that is 6.
    pub(crate) fn set_address(&mut self, index: usize, address: u64) {
        let [low, high] = [address, address >> 32].map(|half| {
            let [a, b, c, d, ..] = half.to_le_bytes();
            [a, b, c, d]
        });
        let at = match index {
            6 => self.rom_register(),
            _ => BAR_0 + 4 * index,
        };
        // The registers are in the header, so the offset always fits.
        let at = u16::try_from(at).unwrap_or(u16::MAX);
        match self.bars.get(index) {
            Some(Some((BarKind::Memory64 { .. }, _))) => self.write(at, &[low, high].concat()),
            Some(Some(_)) => self.write(at, &low),
            None if self.rom.is_some() => {
                // Preserve the ROM's enable bit.
                let enable = self.bytes[usize::from(at)] & 1;
                self.write(at, &[low[0] | enable, low[1], low[2], low[3]]);
            }
            _ => {}
        }
    }

    fn rom_register(&self) -> usize {
        if self.is_bridge() { BRIDGE_ROM } else { ROM }
    }
}

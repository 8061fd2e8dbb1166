//! The PCI header and channel enable registers of Intel's PIIX3 IDE function (82371SB, data sheet
//! 290550, 2.3). Its channels use the legacy ports.

use pc_chipset::{Claimed, Claims, Context, Device, Place, Saved, Section, StateError};
use pci_config::{ConfigSpace, Header};

/// The IDE timing registers in PCI configuration space. They also hold each channel's enable bit,
/// and drivers skip a channel whose bit is clear.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct IdeTiming([u8; WRITABLE]);

impl Default for IdeTiming {
    /// Enables the primary channel, as firmware would.
    fn default() -> Self {
        Self([0, ENABLED, 0, 0, 0])
    }
}

impl IdeTiming {
    /// Enables both channels.
    pub(super) fn both_channels_enabled() -> Self {
        Self([0, ENABLED, 0, ENABLED, 0])
    }

    /// Overlays the timing registers on a configuration read that starts at `register`.
    pub(super) fn read(&self, register: u16, data: &mut [u8]) {
        for (at, byte) in (usize::from(register)..).zip(data) {
            if let Some(&own) = at.checked_sub(TIMING).and_then(|at| self.0.get(at)) {
                *byte = own;
            }
        }
    }

    pub(super) fn write(&mut self, register: u16, data: &[u8]) {
        for (at, &byte) in (usize::from(register)..).zip(data) {
            if let Some(own) = at.checked_sub(TIMING).and_then(|at| self.0.get_mut(at)) {
                *own = byte;
            }
        }
    }
}

/// The IDE controller's configuration space.
pub(super) fn ide_function() -> ConfigSpace {
    intel_config_space(0x7010, [0x01, 0x01, 0x00], false)
}

/// The PIIX3 ISA bridge. It exists only so that guests enumerate the IDE function.
pub(crate) struct SouthBridge;

impl Claimed for SouthBridge {
    fn claims(&mut self) -> Claims {
        Claims::function(intel_config_space(0x7000, [0x06, 0x01, 0x00], true))
    }
}

impl Device for SouthBridge {
    fn name(&self) -> &'static str {
        "ISA bridge"
    }

    fn read(&mut self, _: Place, data: &mut [u8], _: &mut Context<'_>) {
        data.fill(0xff);
    }

    fn write(&mut self, _: Place, _: &[u8], _: &mut Context<'_>) {}

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }
}

impl Saved for SouthBridge {
    fn is_self_contained(&self) -> bool {
        true
    }

    fn save(&mut self) -> Result<Section, StateError> {
        Ok(Section::new(1, &()))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        saved.get(1)
    }
}

fn intel_config_space(device: u16, class: [u8; 3], multi_function: bool) -> ConfigSpace {
    ConfigSpace::new(Header {
        vendor: 0x8086,
        device,
        class,
        multi_function,
        ..Header::default()
    })
}

const TIMING: usize = 0x40;
const WRITABLE: usize = 5;
/// The enable bit: bit 15 of a channel's timing register, which is bit 7 of its high byte.
const ENABLED: u8 = 1 << 7;

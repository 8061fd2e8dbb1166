//! The traits that devices implement.

use std::any::Any;
use std::io;

use pci_config::MsiMessage;
#[cfg(feature = "iommu")]
use vtd::Scope;

use super::slot::{Claims, Context, Place};
use crate::section::{Section, StateError};

/// A device on the board: registers, interrupt lines and timers. It has no bus, thread or clock.
///
/// [`name`](Self::name), [`read`](Self::read) and [`write`](Self::write) are required. Optional
/// capabilities have their own traits:
///
/// | a device with | implements | and returns itself from |
/// |---|---|---|
/// | a function on the PCI bus | [`PciFunction`] | [`pci`](Self::pci) |
/// | a state that is saved with the machine | [`Saved`] | [`saved`](Self::saved) |
/// | files or sockets of the host | [`HostSide`] | [`host`](Self::host) |
pub trait Device: Any {
    /// The device's name in exit statistics, error messages and snapshots.
    fn name(&self) -> &str;

    /// Handles a guest read. [`advance`](Self::advance) has already been called.
    fn read(&mut self, at: Place, data: &mut [u8], board: &mut Context<'_>);

    /// Handles a guest write. [`advance`](Self::advance) has already been called.
    fn write(&mut self, at: Place, data: &[u8], board: &mut Context<'_>);

    /// Runs timers up to `board.now()`. Called at the [deadline](Self::next_deadline) and before
    /// each access.
    fn advance(&mut self, _board: &mut Context<'_>) {}

    /// The next timer deadline, in nanoseconds of board time.
    fn next_deadline(&self) -> Option<u64> {
        None
    }

    /// The levels of the device's IRQ lines, bit `n` for line `n`. Read after each access,
    /// [`advance`](Self::advance) and [`Board::with_device`](super::Board::with_device).
    fn lines(&self) -> u32 {
        0
    }

    /// Returns `self` if the device is a PCI function.
    fn pci(&mut self) -> Option<&mut dyn PciFunction> {
        None
    }

    /// Returns `self` if the device supports snapshots.
    fn saved(&mut self) -> Option<&mut dyn Saved> {
        None
    }

    /// Returns `self` if the device uses host files or sockets.
    fn host(&mut self) -> Option<&mut dyn HostSide> {
        None
    }
}

/// A device that is a function on the PCI bus.
pub trait PciFunction {
    /// Passes pending MSIs to `send` and returns the level of INTA#. Called along with
    /// [`Device::lines`].
    fn interrupt(&mut self, _board: &mut Context<'_>, _send: &mut dyn FnMut(MsiMessage)) -> bool {
        false
    }

    /// Called before the guest reads a configuration register.
    fn before_config_read(&mut self, _register: u16, _board: &mut Context<'_>) {}

    /// Called after a configuration register is read; may change the `data` that the guest gets.
    fn after_config_read(&mut self, _register: u16, _data: &mut [u8]) {}

    /// Called after the guest writes a configuration register.
    fn after_config_write(&mut self, _register: u16, _data: &[u8], _board: &mut Context<'_>) {}

    /// Resets the device after a function-level reset, or when its VF is enabled or disabled.
    fn reset(&mut self) {}

    /// Notifies devices that cache translations of changed IOMMU mappings.
    #[cfg(feature = "iommu")]
    fn mappings_changed(&mut self, _scopes: &[Scope]) {}
}

/// A device that supports snapshots.
pub trait Saved {
    /// Serializes the device's state.
    ///
    /// # Errors
    ///
    /// If the device is busy or does not support snapshots.
    fn save(&mut self) -> Result<Section, StateError>;

    /// Restores a saved state.
    ///
    /// # Errors
    ///
    /// If the state is invalid or snapshots are unsupported.
    fn restore(&mut self, saved: &Section) -> Result<(), StateError>;

    /// Whether the state changes only through the methods of [`Device`]. A rollback skips such a
    /// device if none was called. Must be `false` if a handle or a file can change the state.
    fn is_self_contained(&self) -> bool {
        false
    }
}

/// A device that uses files or sockets of the host.
pub trait HostSide {
    /// Takes the last host I/O error that affected the guest, such as a write to a full disk.
    fn take_error(&mut self) -> Option<io::Error> {
        None
    }

    /// Flushes the guest's writes to host storage at shutdown.
    ///
    /// # Errors
    ///
    /// If the flush fails; data may then be lost.
    fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// A hash of the host files that a snapshot depends on, such as a disk's base image.
    fn contents(&mut self) -> Option<u64> {
        None
    }

    /// Called after a restore, so that devices that follow host time can resynchronize with
    /// `board.now()`.
    fn resume(&mut self, _board: &mut Context<'_>) {}
}

/// A device that declares its own address ranges.
pub trait Claimed: Device {
    /// The device's address ranges. Called once, when the device is added.
    fn claims(&mut self) -> Claims;

    /// The device with its claims, for [`Board::put_with`](super::Board::put_with).
    fn with_claims(mut self) -> (Self, Claims)
    where
        Self: Sized,
    {
        let claims = self.claims();
        (self, claims)
    }
}

//! The older device trait, and adapters between it and [`Device`].

use std::any::Any;
use std::io;

use pci_config::MsiMessage;
#[cfg(feature = "iommu")]
use vtd::Scope;

use super::Outcome;
use super::device::{Claimed, Device, HostSide, PciFunction, Saved};
use super::slot::{Claims, Context, Place};
use crate::section::{Section, StateError};

/// The older all-in-one device trait. It remains supported, but prefer the smaller [`Device`] for
/// new devices.
///
/// Only [`name`](Self::name), [`claims`](Self::claims), [`read`](Self::read) and
/// [`write`](Self::write) are required. The other methods are optional:
///
/// | it has | methods |
/// |---|---|
/// | timers, or slow registers | [`next_deadline`], [`advance`], [`access_ns`] |
/// | interrupt lines, or a way to stop the machine | [`lines`], [`take_outcome`] |
/// | a state that is saved | [`save`], [`restore`], [`is_self_contained`] |
/// | a PCI function | [`interrupt`] |
/// | configuration registers with an effect | [`before_config_read`], [`after_config_read`] |
/// | | [`after_config_write`] |
/// | files or sockets of the host, as disks have | [`take_error`], [`finish`], [`contents`] |
///
/// [`next_deadline`]: Self::next_deadline
/// [`advance`]: Self::advance
/// [`access_ns`]: Self::access_ns
/// [`lines`]: Self::lines
/// [`take_outcome`]: Self::take_outcome
/// [`save`]: Self::save
/// [`restore`]: Self::restore
/// [`is_self_contained`]: Self::is_self_contained
/// [`interrupt`]: Self::interrupt
/// [`before_config_read`]: Self::before_config_read
/// [`after_config_read`]: Self::after_config_read
/// [`after_config_write`]: Self::after_config_write
/// [`take_error`]: Self::take_error
/// [`finish`]: Self::finish
/// [`contents`]: Self::contents
pub trait SlotDevice: Any {
    /// The device's name in exit statistics, error messages and snapshots.
    fn name(&self) -> &str;

    /// The device's address ranges. Called once, when the device is added.
    fn claims(&mut self) -> Claims;

    /// Handles a guest read. [`advance`](Self::advance) has already been called.
    fn read(&mut self, at: Place, data: &mut [u8], board: &mut Context<'_>);

    /// Handles a guest write. [`advance`](Self::advance) has already been called.
    fn write(&mut self, at: Place, data: &[u8], board: &mut Context<'_>);

    /// Runs timers up to `board.now()`.
    fn advance(&mut self, _board: &mut Context<'_>) {}

    /// Called after a restore, so that devices that follow host time can resynchronize with
    /// `board.now()`.
    fn resume(&mut self, _board: &mut Context<'_>) {}

    /// The next timer deadline, in nanoseconds of board time.
    fn next_deadline(&self) -> Option<u64> {
        None
    }

    /// The levels of the device's IRQ lines, bit `n` for line `n`. Read after each access and
    /// timer.
    fn lines(&self) -> u32 {
        0
    }

    /// Passes pending MSIs to `send` and returns the level of INTA#.
    fn interrupt(&mut self, _board: &mut Context<'_>, _send: &mut dyn FnMut(MsiMessage)) -> bool {
        false
    }

    /// Takes the guest's request to stop the VM, if any.
    fn take_outcome(&mut self) -> Option<Outcome> {
        None
    }

    /// Called before the guest reads a configuration register.
    fn before_config_read(&mut self, _register: u16, _board: &mut Context<'_>) {}

    /// Called after a configuration register is read; may change the `data` that the guest gets.
    fn after_config_read(&mut self, _register: u16, _data: &mut [u8]) {}

    /// Called after the guest writes a configuration register.
    fn after_config_write(&mut self, _register: u16, _data: &[u8], _board: &mut Context<'_>) {}

    /// Resets the device after a function-level reset, or when its VF is enabled or disabled.
    fn function_reset(&mut self) {}

    /// The latency of the device's ports, given the board's default `port_ns`.
    fn access_ns(&self, port_ns: u64) -> u64 {
        port_ns
    }

    /// Notifies devices that cache translations of changed IOMMU mappings.
    #[cfg(feature = "iommu")]
    fn mappings_changed(&mut self, _scopes: &[Scope]) {}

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

    /// As [`HostSide::contents`].
    fn contents(&mut self) -> Option<u64> {
        None
    }

    /// Whether the [saved](Self::save) state changes only through these methods. A rollback skips
    /// such a device if none was called. Must be `false` if a handle or a file can change the
    /// state.
    fn is_self_contained(&self) -> bool {
        false
    }

    /// Serializes the device's state.
    ///
    /// # Errors
    ///
    /// If the device is busy or does not support snapshots.
    fn save(&mut self) -> Result<Section, StateError> {
        Err(StateError::Unsupported)
    }

    /// Restores a saved state.
    ///
    /// # Errors
    ///
    /// If the state is invalid or snapshots are unsupported.
    fn restore(&mut self, _saved: &Section) -> Result<(), StateError> {
        Err(StateError::Unsupported)
    }
}

/// A [`SlotDevice`] as a [`Device`].
pub(super) struct SlotDeviceAdapter<D>(pub(super) D);

impl<D: SlotDevice> SlotDeviceAdapter<D> {
    /// Forwards the device's stop request to the board.
    fn forward_outcome(&mut self, board: &mut Context<'_>) {
        if let Some(outcome) = self.0.take_outcome() {
            board.end(outcome);
        }
    }
}

impl<D: SlotDevice> Device for SlotDeviceAdapter<D> {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn read(&mut self, at: Place, data: &mut [u8], board: &mut Context<'_>) {
        self.0.read(at, data, board);
        board.set_access_ns(self.0.access_ns(board.access_ns()));
        self.forward_outcome(board);
    }

    fn write(&mut self, at: Place, data: &[u8], board: &mut Context<'_>) {
        self.0.write(at, data, board);
        board.set_access_ns(self.0.access_ns(board.access_ns()));
        self.forward_outcome(board);
    }

    fn advance(&mut self, board: &mut Context<'_>) {
        self.0.advance(board);
        self.forward_outcome(board);
    }

    fn next_deadline(&self) -> Option<u64> {
        self.0.next_deadline()
    }

    fn lines(&self) -> u32 {
        self.0.lines()
    }

    fn pci(&mut self) -> Option<&mut dyn PciFunction> {
        Some(self)
    }

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }

    fn host(&mut self) -> Option<&mut dyn HostSide> {
        Some(self)
    }
}

impl<D: SlotDevice> PciFunction for SlotDeviceAdapter<D> {
    fn interrupt(&mut self, board: &mut Context<'_>, send: &mut dyn FnMut(MsiMessage)) -> bool {
        let level = self.0.interrupt(board, send);
        self.forward_outcome(board);
        level
    }

    fn before_config_read(&mut self, register: u16, board: &mut Context<'_>) {
        self.0.before_config_read(register, board);
    }

    fn after_config_read(&mut self, register: u16, data: &mut [u8]) {
        self.0.after_config_read(register, data);
    }

    fn after_config_write(&mut self, register: u16, data: &[u8], board: &mut Context<'_>) {
        self.0.after_config_write(register, data, board);
    }

    fn reset(&mut self) {
        self.0.function_reset();
    }

    #[cfg(feature = "iommu")]
    fn mappings_changed(&mut self, scopes: &[Scope]) {
        self.0.mappings_changed(scopes);
    }
}

impl<D: SlotDevice> Saved for SlotDeviceAdapter<D> {
    fn save(&mut self) -> Result<Section, StateError> {
        self.0.save()
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        self.0.restore(saved)
    }

    fn is_self_contained(&self) -> bool {
        self.0.is_self_contained()
    }
}

impl<D: SlotDevice> HostSide for SlotDeviceAdapter<D> {
    fn take_error(&mut self) -> Option<io::Error> {
        self.0.take_error()
    }

    fn finish(&mut self) -> io::Result<()> {
        self.0.finish()
    }

    fn contents(&mut self) -> Option<u64> {
        self.0.contents()
    }

    fn resume(&mut self, board: &mut Context<'_>) {
        self.0.resume(board);
        self.forward_outcome(board);
    }
}

/// Lets functions that take a [`SlotDevice`] accept the built-in devices.
impl<D: Claimed> SlotDevice for D {
    fn name(&self) -> &str {
        Device::name(self)
    }

    fn claims(&mut self) -> Claims {
        Claimed::claims(self)
    }

    fn read(&mut self, at: Place, data: &mut [u8], board: &mut Context<'_>) {
        Device::read(self, at, data, board);
    }

    fn write(&mut self, at: Place, data: &[u8], board: &mut Context<'_>) {
        Device::write(self, at, data, board);
    }

    fn advance(&mut self, board: &mut Context<'_>) {
        Device::advance(self, board);
    }

    fn resume(&mut self, board: &mut Context<'_>) {
        if let Some(host) = self.host() {
            host.resume(board);
        }
    }

    fn next_deadline(&self) -> Option<u64> {
        Device::next_deadline(self)
    }

    fn lines(&self) -> u32 {
        Device::lines(self)
    }

    fn interrupt(&mut self, board: &mut Context<'_>, send: &mut dyn FnMut(MsiMessage)) -> bool {
        self.pci().is_some_and(|pci| pci.interrupt(board, send))
    }

    fn before_config_read(&mut self, register: u16, board: &mut Context<'_>) {
        if let Some(pci) = self.pci() {
            pci.before_config_read(register, board);
        }
    }

    fn after_config_read(&mut self, register: u16, data: &mut [u8]) {
        if let Some(pci) = self.pci() {
            pci.after_config_read(register, data);
        }
    }

    fn after_config_write(&mut self, register: u16, data: &[u8], board: &mut Context<'_>) {
        if let Some(pci) = self.pci() {
            pci.after_config_write(register, data, board);
        }
    }

    fn function_reset(&mut self) {
        if let Some(pci) = self.pci() {
            pci.reset();
        }
    }

    #[cfg(feature = "iommu")]
    fn mappings_changed(&mut self, scopes: &[Scope]) {
        if let Some(pci) = self.pci() {
            pci.mappings_changed(scopes);
        }
    }

    fn take_error(&mut self) -> Option<io::Error> {
        self.host()?.take_error()
    }

    fn finish(&mut self) -> io::Result<()> {
        self.host().map_or(Ok(()), |host| host.finish())
    }

    fn contents(&mut self) -> Option<u64> {
        self.host()?.contents()
    }

    fn save(&mut self) -> Result<Section, StateError> {
        self.saved().ok_or(StateError::Unsupported)?.save()
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        self.saved().ok_or(StateError::Unsupported)?.restore(saved)
    }
}

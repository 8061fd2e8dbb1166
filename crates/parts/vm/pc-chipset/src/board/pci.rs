//! PCI configuration accesses through ports and ECAM, and their side effects on devices.

use pci_config::{Bdf, ConfigMechanism1, ConfigSpace, Ecam, Header};

use super::functions::{BoardFunction, Functions};
use super::{Board, BoardError, Chipset};
use crate::layout::{PCI_CONFIGURATION, PCI_CONFIGURATION_LENGTH};

/// Bus 0 and its configuration mechanisms.
pub(super) struct Pci {
    pub(super) bus: Functions,
    pub(super) mechanism: ConfigMechanism1,
    /// Bits 1:0 of the address register, kept only for test guests that rely on QEMU's behaviour.
    pub(super) low_bits: Option<u8>,
    /// Whether ECAM is enabled.
    pub(super) has_ecam: bool,
}

impl Pci {
    /// Creates the bus with an Intel 440FX host bridge at 00:00.0.
    pub(super) fn new() -> Self {
        let host_bridge = Header {
            vendor: 0x8086,
            device: 0x1237,
            class: [0x06, 0x00, 0x00],
            ..Header::default()
        };
        let host_bridge = BoardFunction::Single(Box::new(ConfigSpace::new(host_bridge)));
        let mut bus = Functions::default();
        bus.insert(HOST_BRIDGE, host_bridge)
            .expect("the bus is empty");
        Self {
            bus,
            mechanism: ConfigMechanism1::default(),
            low_bits: None,
            has_ecam: false,
        }
    }

    /// Honours bits 1:0 of the address register, as QEMU does. PCI 3.0 (3.2.2.3.2) hardwires them
    /// to zero, but test guests use them for unaligned reads at 0xcfc.
    pub(super) fn honour_low_address_bits(&mut self) {
        self.low_bits = Some(0);
    }

    fn data_port(&self, port: u16) -> u16 {
        match self.low_bits {
            Some(low) if port == DATA => port | u16::from(low),
            _ => port,
        }
    }

    /// The function and register that a data port currently addresses.
    fn register(&self, port: u16) -> Option<(Bdf, u16)> {
        let within = port.checked_sub(DATA).filter(|&within| within < 4)?;
        let [register, low, bus, enable] = self.mechanism.address().to_le_bytes();
        let function = Bdf::from_requester_id(u16::from_le_bytes([low, bus]));
        (enable & 0x80 != 0).then_some((function, u16::from(register) + within))
    }

    /// The offset of `address` in the ECAM region, if ECAM is enabled.
    pub(super) fn ecam_offset(&self, address: u64) -> Option<u64> {
        let offset = address.checked_sub(PCI_CONFIGURATION.into())?;
        (self.has_ecam && offset < PCI_CONFIGURATION_LENGTH.into()).then_some(offset)
    }
}

impl Board {
    /// Whether `port` belongs to configuration mechanism #1.
    pub(super) fn is_config_port(port: u16) -> bool {
        // The reset register lies between the address and the data port.
        port == ConfigMechanism1::BASE || (DATA..DATA + 4).contains(&port)
    }

    /// Enables ECAM at [`PCI_CONFIGURATION`], which exposes extended capabilities. The ACPI tables
    /// must advertise it ([`AcpiTables::with_ecam`](guest_boot::AcpiTables::with_ecam)).
    ///
    /// # Errors
    ///
    /// If the chipset is not [`Chipset::Acpi`].
    pub fn enable_ecam(&mut self) -> Result<(), BoardError> {
        if self.chipset == Chipset::Legacy {
            return Err(BoardError::NeedsAcpi("ECAM"));
        }
        self.pci.has_ecam = true;
        Ok(())
    }

    pub(super) fn config_read(&mut self, port: u16, data: &mut [u8]) {
        let port = self.pci.data_port(port);
        self.read_register(self.pci.register(port), data, |pci, data| {
            pci.mechanism.read(&mut pci.bus.all, port, data);
        });
    }

    pub(super) fn config_write(&mut self, port: u16, data: &[u8]) {
        if let (ConfigMechanism1::BASE, [low, ..], Some(kept)) =
            (port, data, &mut self.pci.low_bits)
        {
            *kept = low & 3;
        }
        let port = self.pci.data_port(port);
        self.write_register(self.pci.register(port), data, |pci| {
            pci.mechanism.write(&mut pci.bus.all, port, data);
        });
    }

    /// Handles a read at `offset` in the ECAM region.
    pub(super) fn ecam_read(&mut self, offset: u64, data: &mut [u8]) {
        self.read_register(function_at(offset), data, |pci, data| {
            Ecam::new(1).read(&mut pci.bus.all, offset, data);
        });
    }

    pub(super) fn ecam_write(&mut self, offset: u64, data: &[u8]) {
        self.write_register(function_at(offset), data, |pci| {
            Ecam::new(1).write(&mut pci.bus.all, offset, data);
        });
    }

    /// Reads a configuration register with `read`, and runs the device's hooks.
    fn read_register(
        &mut self,
        found: Option<(Bdf, u16)>,
        data: &mut [u8],
        read: impl FnOnce(&mut Pci, &mut [u8]),
    ) {
        let slot =
            found.and_then(|(place, register)| Some((self.slots.find_by_bdf(place)?, register)));
        let now = self.now();
        if let Some((slot, register)) = slot {
            let (device, mut context) = self.slots.slot(slot).with_context(now, &mut self.pci.bus);
            if let Some(function) = device.pci() {
                function.before_config_read(register, &mut context);
            }
        }
        read(&mut self.pci, data);
        if let Some((slot, register)) = slot {
            if let Some(function) = self.slots.slot(slot).device_mut().pci() {
                function.after_config_read(register, data);
            }
            self.poll_device(slot);
        }
    }

    /// Writes a configuration register with `write`, then applies BAR moves, resets and device
    /// hooks.
    fn write_register(
        &mut self,
        found: Option<(Bdf, u16)>,
        data: &[u8],
        write: impl FnOnce(&mut Pci),
    ) {
        let before = found.map(|(place, _)| self.pci.bus.reset_and_vf_counts(place));
        write(&mut self.pci);
        let Some((place, register)) = found else {
            return;
        };
        let Some(slot) = self.slots.find_by_bdf(place) else {
            return;
        };
        self.slots.refresh_bars(&self.pci.bus);
        if let Some(before) = before {
            self.reset_devices(place, before);
        }
        let now = self.now();
        let (device, mut context) = self.slots.slot(slot).with_context(now, &mut self.pci.bus);
        if let Some(function) = device.pci() {
            function.after_config_write(register, data, &mut context);
        }
        self.poll_device(slot);
    }

    /// Resets the devices affected by a function-level reset or VF count change at `place`.
    fn reset_devices(&mut self, place: Bdf, before: (u64, usize)) {
        let now = self.pci.bus.reset_and_vf_counts(place);
        for index in 0..self.slots.len() {
            let slot = self.slots.slot(index);
            let is_own = slot.function.is_some_and(|(own, _)| own == place);
            let is_reset = match is_own {
                true => now.0 != before.0,
                false => slot.adapter == Some(place) && now.1 != before.1,
            };
            if is_reset {
                if let Some(function) = slot.device_mut().pci() {
                    function.reset();
                }
                self.poll_device(index);
            }
        }
    }
}

/// Decodes an ECAM offset into function and register.
fn function_at(offset: u64) -> Option<(Bdf, u16)> {
    let function = u16::try_from(offset >> 12).ok()?;
    let register = u16::try_from(offset & 0xfff).ok()?;
    Some((Bdf::from_requester_id(function), register))
}

const DATA: u16 = ConfigMechanism1::BASE + 4;
/// 00:00.0.
pub(super) const HOST_BRIDGE: Bdf = Bdf::from_requester_id(0);

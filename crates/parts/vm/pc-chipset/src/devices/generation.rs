//! The VM generation ID: 16 bytes in guest memory, and an ACPI event when they change.

use crate::memory::Ram;
use vm_memory::{Bytes, GuestAddress};

use crate::board::{BusMemory, Claimed, Claims, Context, Device, Place, Saved, Socket};
use crate::layout::{GENERATION_EVENT, GENERATION_EVENTS, GENERATION_ID, SCI};
use crate::section::{Section, StateError};

/// Notifies a guest that it was cloned or rolled back, so that it reseeds its RNG.
///
/// The ACPI tables must describe the device:
/// [`AcpiTables::with_generation_id`](guest_boot::AcpiTables::with_generation_id). Linux has had
/// the `vmgenid` driver since 5.18.
#[derive(Debug)]
pub struct GenerationId {
    memory: BusMemory,
    /// The GPE status and enable registers.
    status: u16,
    enabled: u16,
}

impl GenerationId {
    /// The device's name in exit statistics, error messages and snapshots.
    pub const NAME: &str = "generation id";

    /// Creates the device with its initial ID, for [`Board::plug`](crate::Board::plug).
    #[must_use]
    pub fn new(id: [u8; 16], ram: &Ram, socket: &Socket) -> Self {
        let mut device = Self {
            memory: socket.untranslated_memory(ram),
            status: 0,
            enabled: 0,
        };
        device.write_id(id);
        device
    }

    /// Changes the ID and notifies the guest. Call it after every restore, so that VMs restored
    /// from the same snapshot get different IDs.
    pub fn renew(&mut self, id: [u8; 16]) {
        self.write_id(id);
        self.status |= 1 << GENERATION_EVENT;
    }

    fn write_id(&mut self, id: [u8; 16]) {
        // Ignore write errors. A VM without RAM at this address has no ACPI tables either, so its
        // guest never reads the ID.
        let _ = self.memory.write_slice(&id, GuestAddress(GENERATION_ID));
    }
}

/// A GPE block (ACPI 6.5, 4.8.4.1.1): write-1-to-clear status bits, then enable bits.
impl Claimed for GenerationId {
    fn claims(&mut self) -> Claims {
        Claims::ports(&[(GENERATION_EVENTS, 4)])
    }
}

impl Device for GenerationId {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn read(&mut self, at: Place, data: &mut [u8], _: &mut Context<'_>) {
        let registers = [self.status.to_le_bytes(), self.enabled.to_le_bytes()].concat();
        let from = usize::from(at.port().wrapping_sub(GENERATION_EVENTS));
        let registers = registers.get(from..).unwrap_or_default();
        data.fill(0xff);
        for (byte, register) in data.iter_mut().zip(registers) {
            *byte = *register;
        }
    }

    fn write(&mut self, at: Place, data: &[u8], _: &mut Context<'_>) {
        for (port, &byte) in (at.port()..).zip(data) {
            let wide = u16::from(byte);
            match port.wrapping_sub(GENERATION_EVENTS) {
                0 => self.status &= !wide,
                1 => self.status &= !(wide << 8),
                2 => self.enabled = self.enabled & 0xff00 | wide,
                3 => self.enabled = self.enabled & 0x00ff | wide << 8,
                _ => {}
            }
        }
    }

    fn lines(&self) -> u32 {
        u32::from(self.status & self.enabled != 0) << SCI
    }

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }
}

impl Saved for GenerationId {
    fn save(&mut self) -> Result<Section, StateError> {
        Ok(Section::new(1, &(self.status, self.enabled)))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        (self.status, self.enabled) = saved.get(1)?;
        Ok(())
    }
}

//! The text screen that a PC has and nobody looks at here: small kernels move its cursor before
//! they have anything else to write to.

use machine::{Claims, Context, Place, SlotDevice};

/// The registers of a VGA's text mode, which keep what is written to them. Its text is in memory
/// like any other.
#[derive(Debug, Default)]
pub struct VgaRegisters {
    /// Which of them the second port leads to.
    index: u8,
    registers: [u8; REGISTERS],
    /// Whether the beam returns, which programs wait for either way.
    in_retrace: bool,
}

impl SlotDevice for VgaRegisters {
    fn name(&self) -> &str {
        "screen"
    }

    fn claims(&mut self) -> Claims {
        Claims::ports(&[(INDEX, 2), (STATUS, 1)])
    }

    fn read(&mut self, at: Place, data: &mut [u8], _: &mut Context<'_>) {
        for (port, byte) in (at.port()..).zip(data) {
            *byte = match port {
                INDEX => self.index,
                STATUS => {
                    self.in_retrace = !self.in_retrace;
                    u8::from(self.in_retrace) * RETRACE
                }
                _ => self
                    .registers
                    .get(usize::from(self.index))
                    .copied()
                    .unwrap_or(0),
            };
        }
    }

    fn write(&mut self, at: Place, data: &[u8], _: &mut Context<'_>) {
        for (port, byte) in (at.port()..).zip(data) {
            match port {
                INDEX => self.index = *byte,
                STATUS => {}
                _ => {
                    if let Some(register) = self.registers.get_mut(usize::from(self.index)) {
                        *register = *byte;
                    }
                }
            }
        }
    }
}

/// Of the controller for cathode-ray tubes.
const REGISTERS: usize = 25;
const INDEX: u16 = 0x3d4;
const STATUS: u16 = 0x3da;
/// The beam returns to the left, and to the top.
const RETRACE: u8 = 9;

//! Minimal VGA text-mode registers. They are needed because small kernels move the cursor before
//! they set up a serial port.

use machine::devices::{Claims, Context, Place, SlotDevice};

/// VGA CRT controller registers that read back their values. The text buffer is ordinary RAM.
#[derive(Debug, Default)]
pub struct VgaRegisters {
    /// The register that the data port accesses.
    index: u8,
    registers: [u8; REGISTERS],
    /// Whether the status register reports a retrace. It toggles on each read, because guests poll
    /// for both states.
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

const REGISTERS: usize = 25;
const INDEX: u16 = 0x3d4;
const STATUS: u16 = 0x3da;
/// The status bits for horizontal and vertical retrace.
const RETRACE: u8 = 9;

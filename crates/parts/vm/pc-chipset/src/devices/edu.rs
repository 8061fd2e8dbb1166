//! QEMU's `edu` device (its `docs/specs/edu.rst`), which kvm-unit-tests uses to test IOMMUs. DMA
//! and factorials complete immediately.

use std::sync::Arc;

use pci_config::{BarKind, ConfigSpace, Header, InterruptPin, Msi, MsiMessage};
use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress};

use crate::board::{BusMemory, Claimed, Claims, Context, Device, PciFunction, Place, Saved};
use crate::layout::EDU_MEMORY;
use crate::section::{Section, StateError};

/// The `edu` device.
#[derive(Debug)]
pub(crate) struct Edu {
    memory: Arc<BusMemory>,
    msi: Option<Msi>,
    registers: Registers,
}

#[derive(Debug, Serialize, Deserialize)]
struct Registers {
    alive: u32,
    factorial: u32,
    interrupts: u32,
    status: u32,
    source: u64,
    destination: u64,
    count: u64,
    command: u64,
    #[serde(with = "serde_bytes")]
    buffer: Vec<u8>,
    /// An MSI is pending.
    raised: bool,
}

impl Edu {
    pub(crate) fn new(memory: Arc<BusMemory>) -> Self {
        Self {
            memory,
            msi: None,
            registers: Registers {
                alive: 0,
                factorial: 0,
                interrupts: 0,
                status: 0,
                source: 0,
                destination: 0,
                count: 0,
                command: 0,
                buffer: vec![0; BUFFER_LENGTH],
                raised: false,
            },
        }
    }

    fn start_dma(&mut self, command: u64, master: bool) {
        let r = &mut self.registers;
        if command & START != 0 && master {
            let to_memory = command & TO_MEMORY != 0;
            let (inside, outside) = if to_memory {
                (r.source, r.destination)
            } else {
                (r.destination, r.source)
            };
            r.transfer_dma(&self.memory, inside, GuestAddress(outside), to_memory);
            if command & INTERRUPT != 0 {
                r.raise_interrupt(DMA_CAUSE);
            }
        }
        r.command = command & !START;
    }
}

impl Claimed for Edu {
    fn claims(&mut self) -> Claims {
        let mut function = ConfigSpace::new(Header {
            vendor: 0x1234,
            device: 0x11e8,
            revision: 0x10,
            class: [0x00, 0xff, 0x00],
            ..Header::default()
        });
        let window = BarKind::Memory32 {
            prefetchable: false,
        };
        function.add_bar(0, window, WINDOW).expect("1 MiB");
        self.msi = Some(Msi::add(&mut function, 1).expect("room for a capability"));
        function.write(0x10, &EDU_MEMORY.to_le_bytes());
        // Test guests run without firmware and assume that memory decoding is enabled.
        function.write(0x04, &[0x02, 0x00]);
        function.set_interrupt_pin(InterruptPin::A);
        Claims::function(function)
    }
}

impl Device for Edu {
    fn name(&self) -> &'static str {
        "test bus master"
    }

    fn read(&mut self, at: Place, data: &mut [u8], _: &mut Context<'_>) {
        if let Place::Window { offset, .. } = at {
            self.registers.read(offset, data);
        }
    }

    fn write(&mut self, at: Place, data: &[u8], board: &mut Context<'_>) {
        let Place::Window { offset, .. } = at else {
            return;
        };
        let mut bytes = [0; 8];
        let length = data.len().min(8);
        bytes[..length].copy_from_slice(&data[..length]);
        let value = u64::from_le_bytes(bytes);
        match offset {
            0x98 => self.start_dma(value, board.is_bus_master()),
            _ => self.registers.write(offset, value),
        }
    }

    fn pci(&mut self) -> Option<&mut dyn PciFunction> {
        Some(self)
    }

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }
}

impl PciFunction for Edu {
    fn interrupt(&mut self, board: &mut Context<'_>, send: &mut dyn FnMut(MsiMessage)) -> bool {
        let (Some(msi), Some(space)) = (self.msi, board.function()) else {
            return false;
        };
        let raised = std::mem::take(&mut self.registers.raised);
        let messages = msi.is_enabled(space);
        if messages {
            if raised {
                msi.raise(space, 0).map(&mut *send);
            }
            msi.next_unmasked(space).map(&mut *send);
        }
        self.registers.interrupts != 0 && !messages
    }
}

impl Saved for Edu {
    fn save(&mut self) -> Result<Section, StateError> {
        Ok(Section::new(1, &self.registers))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        let registers: Registers = saved.get(1)?;
        if registers.buffer.len() != BUFFER_LENGTH {
            return Err(StateError::invalid("buffer"));
        }
        self.registers = registers;
        Ok(())
    }
}

impl Registers {
    /// Registers below 0x80 have four bytes, the others four or eight.
    fn read(&self, offset: u64, data: &mut [u8]) {
        let value = match offset {
            0x00 => 0x0100_00ed,
            0x04 => (!self.alive).into(),
            0x08 => self.factorial.into(),
            0x20 => self.status.into(),
            0x24 => self.interrupts.into(),
            0x80 => self.source,
            0x88 => self.destination,
            0x90 => self.count,
            0x98 => self.command,
            _ => 0,
        };
        data.fill(0);
        for (byte, value) in data.iter_mut().zip(value.to_le_bytes()) {
            *byte = value;
        }
    }

    fn write(&mut self, offset: u64, value: u64) {
        let word = u32::try_from(value & 0xffff_ffff).unwrap_or(0);
        match offset {
            0x04 => self.alive = word,
            0x08 => self.compute_factorial(word),
            0x20 => self.status = word & FACTORIAL_INTERRUPT,
            0x60 => self.raise_interrupt(word),
            0x64 => self.interrupts &= !word,
            0x80 => self.source = value,
            0x88 => self.destination = value,
            0x90 => self.count = value,
            _ => {}
        }
    }

    fn raise_interrupt(&mut self, causes: u32) {
        self.interrupts |= causes;
        self.raised |= causes != 0;
    }

    fn compute_factorial(&mut self, number: u32) {
        self.factorial = (1..=number)
            .take(FACTORIAL_STEPS)
            .fold(1, u32::wrapping_mul);
        if self.status & FACTORIAL_INTERRUPT != 0 {
            self.raise_interrupt(1);
        }
    }

    /// Performs DMA. Transfers outside the buffer and memory faults are silently ignored.
    fn transfer_dma(
        &mut self,
        memory: &BusMemory,
        inside: u64,
        outside: GuestAddress,
        to_memory: bool,
    ) {
        let start = inside.checked_sub(BUFFER);
        let start = start.and_then(|start| usize::try_from(start).ok());
        let count = usize::try_from(self.count).unwrap_or(usize::MAX);
        let Some(start) = start else { return };
        let end = start.saturating_add(count);
        let Some(bytes) = self.buffer.get_mut(start..end) else {
            return;
        };
        let _ = if to_memory {
            memory.write_slice(bytes, outside)
        } else {
            memory.read_slice(bytes, outside)
        };
    }
}

const WINDOW: u64 = 1 << 20;
const BUFFER: u64 = 0x4_0000;
const BUFFER_LENGTH: usize = 4096;
const FACTORIAL_INTERRUPT: u32 = 0x80;
/// The maximum number of multiplications. From 34 on, a factorial is a multiple of 2^32, so the
/// 32-bit result is 0.
const FACTORIAL_STEPS: usize = 34;
const START: u64 = 1 << 0;
const TO_MEMORY: u64 = 1 << 1;
const INTERRUPT: u64 = 1 << 2;
const DMA_CAUSE: u32 = 0x100;

//! A guest of 64 KiB in any mode. Its exception handler skips to the next instruction, so that
//! random code keeps running.

use arbitrary::{Result, Unstructured};
use x86_dbt::{Msr, Segment, State, TableRegister};

use super::Devices;
use super::program::{Program, operand};
use super::vcpu::{Model, RAM_BYTES, Start};
use crate::damage::{damaged, one_in};
use crate::image::{Image, low_bytes};

pub(crate) const GUEST_BYTES: usize = 0x1_0000;
/// For each low byte of RIP, the 16-bit address of the next instruction.
pub(crate) const NEXT_RIP: u64 = 0x400;
const GDT: u64 = 0x600;
const TSS: u64 = 0x700;
const OTHER_TSS: u64 = 0x800;
const IDT: u64 = 0x900;
/// The four bytes before the handler drop an error code.
const HANDLER: u64 = 0x1004;
const SECOND_CODE_PAGE: u64 = 0x3000;
const DATA: u64 = 0x4c00;
const STACK: u64 = 0x7010;
const KERNEL_STACK: u64 = 0x9000;
pub(crate) const PAGE_TABLES: u64 = 0xa000;
const LAST_TABLE: u64 = 0xd000;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    Long,
    Compatibility,
    Pae,
    Paged,
    Protected,
    Protected16,
    Virtual8086,
    Real,
}

impl Mode {
    /// 64-bit mode has the most code in the translator.
    pub(crate) const WEIGHTED: [Self; 12] = [
        Self::Long,
        Self::Long,
        Self::Long,
        Self::Long,
        Self::Long,
        Self::Compatibility,
        Self::Pae,
        Self::Paged,
        Self::Protected,
        Self::Protected16,
        Self::Virtual8086,
        Self::Real,
    ];

    fn is_long(self) -> bool {
        matches!(self, Self::Long | Self::Compatibility)
    }

    pub(crate) fn bits(self) -> u32 {
        match self {
            Self::Long => 64,
            Self::Protected16 | Self::Virtual8086 | Self::Real => 16,
            _ => 32,
        }
    }
}

pub(crate) struct Guest {
    mode: Mode,
    pub(crate) start: Start,
    /// The addresses of the program's instructions.
    pub(crate) instructions: Vec<u64>,
}

impl Guest {
    /// A guest with valid tables, and without a program.
    pub(crate) fn new(model: Model, mode: Mode, ring: u8) -> Self {
        let start = Start {
            state: initial_state(model, mode, ring),
            memory: Image::zeroed(RAM_BYTES),
            devices: Devices::default(),
            ticks: 300,
            rewrites: Vec::new(),
        };
        let mut guest = Self {
            mode,
            start,
            instructions: Vec::new(),
        };
        guest.write_page_tables();
        guest.write_descriptors();
        guest.write_handler();
        guest
    }

    /// A guest with a program, interrupts, and possibly damaged tables and registers.
    pub(crate) fn arbitrary(u: &mut Unstructured<'_>, model: Model) -> Result<Self> {
        let mut guest = Self::new(
            model,
            *u.choose(&Mode::WEIGHTED)?,
            *u.choose(&[0, 0, 0, 0, 3, 3, 1])?,
        );
        if u.arbitrary()? {
            guest.start.devices = Devices::with_interrupts();
        }
        while one_in(u, 3)? {
            guest.damage(u)?;
        }
        guest.load_program(u)?;
        Ok(guest)
    }

    pub(crate) fn load_program(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let Start { state, memory, .. } = &mut self.start;
        let origin = SECOND_CODE_PAGE - u64::from(u.arbitrary::<u8>()?);
        let data = u.peek_bytes(u.len().min(256)).unwrap_or_default();
        memory.set_bytes(DATA, &data.repeat(8));
        for value in &mut state.registers.gpr {
            *value = operand(u)?;
        }
        state.registers.gpr[4] = STACK;
        state.registers.rip = origin;
        state.registers.rflags |= u64::from(u.arbitrary::<u16>()?) & 0x3ed5;
        let program = Program::new(u, self.mode.bits(), origin)?;
        memory.set_bytes(origin, &program.bytes);
        memory.set_bytes(NEXT_RIP, &low_bytes::<2>(origin).repeat(256));
        for pair in program.starts.windows(2) {
            for rip in pair[0]..pair[1] {
                memory.set_bytes(NEXT_RIP + rip % 256 * 2, &low_bytes::<2>(pair[1]));
            }
        }
        // SYSCALL, SYSENTER, the call gate and the other task restart the program.
        state[Msr::Star] = 0x0023_0008 << 32 | origin;
        state[Msr::Lstar] = origin;
        state[Msr::Cstar] = origin;
        state[Msr::SysenterCs] = 8;
        state[Msr::SysenterEsp] = KERNEL_STACK;
        state[Msr::SysenterEip] = origin;
        memory.set_bytes(GDT + 0x50, &low_bytes::<2>(origin));
        memory.set_bytes(OTHER_TSS + 0x20, &low_bytes::<2>(origin));
        self.instructions = program.starts;
        Ok(())
    }

    fn damage(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let Start { state, memory, .. } = &mut self.start;
        match u.int_in_range(0..=7_u8)? {
            // TF, NT, RF, AC, VIF or VIP.
            0 => state.registers.rflags |= 1 << u.choose(&[8, 14, 16, 18, 19, 20])?,
            1 => state.cr4 ^= 1 << u.choose(&[0, 1, 2, 3, 7, 9, 11, 16, 17, 20, 21, 22])?,
            2 => {
                state.debug[u.choose_index(4)?] = operand(u)?;
                state.debug[7] = u.arbitrary::<u32>()?.into();
            }
            3 => state.segments[u.choose_index(6)?].limit = u.arbitrary::<u16>()?.into(),
            4 => state.segments[*u.choose(&[0, 3, 4, 5])?].base = u.arbitrary::<u16>()?.into(),
            _ => {
                let at = u.choose(&[GDT, TSS, OTHER_TSS, IDT, LAST_TABLE])?
                    + 8 * u.int_in_range(0..=15)?;
                memory.set_words(at, &[damaged(u, memory.word(at))?]);
            }
        }
        Ok(())
    }

    /// Maps the guest at address 0 and again behind itself, followed by four pages of MMIO.
    fn write_page_tables(&mut self) {
        let (tables, entry_bytes): (&[u64], u64) = match self.mode {
            Mode::Paged => (&[LAST_TABLE | 7], 4),
            Mode::Pae => (&[0xb001, LAST_TABLE | 7], 8),
            _ => (&[0xb007, 0xc007, LAST_TABLE | 7], 8),
        };
        let memory = &mut self.start.memory;
        for (level, &entry) in (0..).zip(tables) {
            memory.set_words(PAGE_TABLES + (level << 12), &[entry]);
        }
        // The guest once more, in a large page at 2 MiB.
        memory.set_words(0xc008, &[0x87]);
        for page in 0..36 {
            memory.set_words(LAST_TABLE + page * entry_bytes, &[(page & !16) << 12 | 7]);
        }
    }

    fn write_descriptors(&mut self) {
        let memory = &mut self.start.memory;
        let is_long = self.mode.is_long();
        let size = |bits| match bits {
            64 => 0xaf_u64 << 48,
            32 => 0xcf << 48,
            _ => 0x8f << 48,
        };
        let flat = |access: u64, bits| size(bits) | access << 40 | 0xffff;
        let system = |access: u64, base: u64| access << 40 | base << 16 | 0xff;
        let bits = self.mode.bits();
        memory.set_words(
            GDT,
            &[
                0,
                flat(0x9b, if is_long { 64 } else { 32 }), // 0x08: the handler
                flat(0x93, 32),                            // 0x10: data of ring 0
                flat(0x9b, bits),                          // 0x18: code of ring 0
                flat(0x9e, bits),                          // 0x20: conforming code
                flat(0xf3, 32),                            // 0x28: data of ring 3
                flat(0xfb, bits),                          // 0x30: code of ring 3
                system(0x8b, TSS),                         // 0x38
                system(0xe9, OTHER_TSS),                   // 0x40
                0,
                0xec01_0018_0000, // 0x50: a call gate
                0,
                system(0x82, GDT), // 0x60: an LDT
                0,
                0xe500_0040_0000, // 0x70: a task gate
                flat(0xb3, 32),   // 0x78: data of ring 1
            ],
        );
        for tss in [TSS, OTHER_TSS] {
            memory.set_words(
                tss + 4,
                &[KERNEL_STACK | if is_long { 0 } else { 0x10 << 32 }],
            );
            memory.set_words(tss + 0x1c, &[PAGE_TABLES]);
            memory.set_words(tss + 0x38, &[STACK, 0, 0x18_0000_0010, 0x10_0000_0010]);
        }
    }

    fn write_handler(&mut self) {
        // Each replaces the return address by its entry of `NEXT_RIP`, and returns.
        let (handler, gate_bytes): (&[u8], u64) = match self.mode {
            Mode::Real => (
                b"\x90\x90\x90\x90\x55\x56\x89\xe5\x0f\xb6\x76\x04\x01\xf6\
                  \x36\x8b\xb4\x00\x04\x89\x76\x04\x5e\x5d\xcf",
                4,
            ),
            mode if mode.is_long() => (
                b"\x48\x83\xc4\x08\x50\x0f\xb6\x44\x24\x08\x0f\xb7\x04\x45\x00\x04\x00\x00\
                  \x48\x89\x44\x24\x08\x58\x48\xcf",
                16,
            ),
            _ => (
                b"\x90\x83\xc4\x04\x50\x0f\xb6\x44\x24\x04\x36\x0f\xb7\x04\x45\x00\x04\x00\x00\
                  \x89\x44\x24\x04\x58\xcf",
                8,
            ),
        };
        let memory = &mut self.start.memory;
        memory.set_bytes(HANDLER - 4, handler);
        let flags = if self.mode == Mode::Real {
            0
        } else {
            0xee00_0008_0000
        };
        for vector in 0..0x22 {
            let entry = if matches!(vector, 8 | 10..=14 | 17) {
                HANDLER - 4
            } else {
                HANDLER
            };
            memory.set_words(IDT + vector * gate_bytes, &[flags | entry]);
        }
        memory.set_words(IDT + 0x22 * gate_bytes, &[memory.word(GDT + 0x70)]);
    }
}

pub(super) fn initial_state(model: Model, mode: Mode, ring: u8) -> State {
    let mut state = model.reset_state();
    (state.cr0, state.cr4, state.efer) = match mode {
        Mode::Long | Mode::Compatibility => (0x8005_0033, 0x1_06a0, 0xd01),
        Mode::Pae => (0x8005_0033, 0x6a0, 0x801),
        Mode::Paged => (0x8005_0033, 0x690, 1),
        Mode::Real => (0x32, 0x600, 0),
        _ => (0x4_0033, 0x600, 1),
    };
    state.cr4 |= u64::from(model == Model::V3) << 18;
    state.cr3 = PAGE_TABLES;
    state.gdtr = TableRegister {
        base: GDT,
        limit: 0x7f,
    };
    state.idtr = TableRegister {
        base: IDT,
        limit: 0x22f,
    };
    state.tr = Segment {
        selector: 0x38,
        attributes: 0x8b,
        limit: 0xff,
        base: TSS,
    };
    let (code, data) = match ring {
        0 => (0x18, 0x10),
        1 => (0x21, 0x79),
        _ => (0x33, 0x2b),
    };
    let size = match mode.bits() {
        64 => 0xa000,
        32 => 0xc000,
        _ => 0x8000,
    };
    let dpl = u16::from(ring) << 5;
    state.cpl = ring;
    state.segments = [Segment::flat(data, 0xc000 | dpl); 6];
    state.segments[1] = Segment::flat(code, size | dpl | 8);
    if mode == Mode::Real {
        (state.cpl, state.segments) = (0, [Segment::real(0); 6]);
    } else if mode == Mode::Virtual8086 {
        (state.cpl, state.segments) = (
            3,
            [Segment {
                attributes: 0xf3,
                ..Segment::real(0)
            }; 6],
        );
        state.registers.rflags |= 1 << 17;
    }
    state
}

//! The input and the output of a single instruction.

use iced_x86::Register;

use crate::segments;

/// The operand size of the code; always at privilege level 3 in long mode with paging.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Mode {
    /// 64-bit code.
    Long,
    /// 32-bit code in compatibility mode.
    Compat,
    /// 16-bit code in compatibility mode.
    Word,
}

impl Mode {
    /// The default address size in bits.
    pub fn bitness(self) -> u32 {
        match self {
            Self::Long => 64,
            Self::Compat => 32,
            Self::Word => 16,
        }
    }
}

/// The state before the instruction.
///
/// Linear memory: one executable page at [`CODE`] filled with INT3 except for the instruction, one
/// writable page at [`DATA`] and one at [`STACK`], all user pages, and nothing else below 4 GiB.
/// The descriptor tables are those of [`segments`]. CR0 has PE, NE, WP, AM and PG; CR4 has PAE,
/// OSFXSR, OSXMMEXCPT, UMIP, FSGSBASE and OSXSAVE; IOPL is 0; there is no I/O permission; the IDT's
/// gates have DPL 0 except for vectors 3, 4 and 0x80.
#[derive(Clone, Debug)]
pub struct State {
    /// The operating mode.
    pub mode: Mode,
    /// The instruction, followed by padding.
    pub code: [u8; 16],
    /// The length of the instruction.
    pub len: usize,
    /// Whether this is a string instruction with a repeat prefix, or another instruction that can
    /// stop before it is complete.
    pub repeats: bool,
    /// In the order RAX, RCX, RDX, RBX, RSP, RBP, RSI, RDI, R8 to R15.
    pub gpr: [u64; 16],
    /// The offset in CS.
    pub rip: u64,
    /// Bits outside [`FLAGS`] are clear; the reserved bit 1 and IF are set.
    pub rflags: u64,
    /// CS, SS, DS, ES, FS, GS.
    pub selectors: [u16; 6],
    /// The GS base in 64-bit code. In other modes, this is the base from the GS segment's
    /// descriptor.
    pub gs_base: u64,
    /// An FXSAVE64 image; the pointers FIP, FDP and FOP are ignored.
    pub fx: [u8; 512],
    /// Bits 128 to 255 of the YMM registers.
    pub ymm_upper: [u8; 256],
    /// The page at [`DATA`].
    pub data: [u8; PAGE],
    /// The page at [`STACK`].
    pub stack: [u8; PAGE],
}

/// The state after the instruction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outcome {
    /// How the instruction ended.
    pub event: Event,
    /// General registers, in encoding order.
    pub gpr: [u64; 16],
    /// The instruction pointer.
    pub rip: u64,
    /// The flags register.
    pub rflags: u64,
    /// CS, SS, DS, ES, FS, GS.
    pub selectors: [u16; 6],
    /// The base address of GS.
    pub gs_base: u64,
    /// x87 and SSE state as an FXSAVE image.
    pub fx: [u8; 512],
    /// Bits 128 to 255 of the YMM registers.
    pub ymm_upper: [u8; 256],
    /// The page at [`DATA`].
    pub data: [u8; PAGE],
    /// The page at [`STACK`].
    pub stack: [u8; PAGE],
}

/// How the instruction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The instruction completed.
    Retired,
    /// The instruction raised an exception. `error_code` is zero for vectors without one, `cr2` for
    /// all but #PF.
    Exception {
        /// The exception vector.
        vector: u8,
        /// The error code, or 0 if the exception has none.
        error_code: u32,
        /// The address of a page fault, otherwise 0.
        cr2: u64,
    },
}

/// An implementation under test, which executes single instructions.
pub trait Subject {
    /// Returns the outcome, or `None` if the implementation does not support this instruction.
    fn step(&mut self, state: &State) -> Option<Outcome>;
}

impl State {
    /// Returns the outcome of an instruction that retires and leaves this state unchanged.
    pub fn unchanged(&self) -> Outcome {
        Outcome {
            event: Event::Retired,
            gpr: self.gpr,
            rip: self.rip,
            rflags: self.rflags,
            selectors: self.selectors,
            gs_base: self.gs_base,
            fx: self.fx,
            ymm_upper: self.ymm_upper,
            data: self.data,
            stack: self.stack,
        }
    }

    /// The bytes of the instruction.
    pub fn bytes(&self) -> &[u8] {
        &self.code[..self.len]
    }

    /// The value of a general register or a part of it.
    pub fn register(&self, register: Register) -> u64 {
        let full = self.gpr[register.full_register().number()];
        match register.size() {
            8 => full,
            4 => full & 0xffff_ffff,
            2 => full & 0xffff,
            _ if (Register::AH..=Register::BH).contains(&register) => full >> 8 & 0xff,
            _ => full & 0xff,
        }
    }

    /// The value of a register in an address; for segment registers, their base.
    pub fn value(&self, register: Register) -> u64 {
        match register {
            Register::RIP | Register::EIP => self.rip,
            _ if register.is_segment_register() => self.segment_base(register),
            _ if register.is_gpr() => self.register(register),
            _ => 0,
        }
    }

    /// The selector in a segment register.
    pub fn selector(&self, register: Register) -> u16 {
        let [cs, ss, ds, es, fs, gs] = self.selectors;
        match register {
            Register::CS => cs,
            Register::SS => ss,
            Register::DS => ds,
            Register::ES => es,
            Register::FS => fs,
            _ => gs,
        }
    }

    /// The base address of a segment register.
    pub fn segment_base(&self, register: Register) -> u64 {
        match (self.mode, register) {
            (Mode::Long, Register::GS) => self.gs_base,
            (Mode::Long, _) => 0,
            _ => segments::base_address(self.selector(register)),
        }
    }

    /// The linear address of the instruction.
    pub fn code_address(&self) -> u64 {
        self.segment_base(Register::CS) + self.rip
    }

    /// The linear address of the top of the stack, from SS and the stack pointer.
    pub fn stack_top(&self) -> u64 {
        let mask = match self.mode {
            Mode::Long => u64::MAX,
            _ if self.is_stack_short() => 0xffff,
            _ => 0xffff_ffff,
        };
        self.segment_base(Register::SS) + (self.gpr[RSP] & mask)
    }

    /// The two bytes at a linear address in one of the writable pages, otherwise zero.
    pub fn peek(&self, at: u64) -> u16 {
        let pages = [(DATA, &self.data), (STACK, &self.stack)];
        let found = pages.into_iter().find_map(|(page_at, page)| {
            let offset = usize::try_from(at.wrapping_sub(page_at)).ok()?;
            page.get(offset..)?.first_chunk::<2>()
        });
        found.map_or(0, |bytes| u16::from_le_bytes(*bytes))
    }

    /// Whether the stack pointer has 16 bits.
    pub fn is_stack_short(&self) -> bool {
        segments::segment(self.selectors[1]).is_some_and(|segment| !segment.big)
            && self.mode != Mode::Long
    }

    /// Writes `bytes` to a linear address if they are inside one of the writable pages.
    pub fn poke(&mut self, at: u64, bytes: &[u8]) {
        for (page_at, page) in [(DATA, &mut self.data), (STACK, &mut self.stack)] {
            let offset = at.wrapping_sub(page_at);
            if offset <= (PAGE - bytes.len()) as u64 {
                page[offset as usize..][..bytes.len()].copy_from_slice(bytes);
            }
        }
    }
}

/// The page size in bytes.
pub const PAGE: usize = 4096;
/// Linear address of the code page.
pub const CODE: u64 = 0x1000_0000;
/// Linear address of the data page.
pub const DATA: u64 = 0x2000_0000;
/// Linear address of the stack page.
pub const STACK: u64 = 0x3000_0000;

/// CF PF AF ZF SF DF OF AC: the flags that a case can set freely.
pub const FLAGS: u64 = 0x4_0cd5;
/// Set in every case: the reserved bit 1, and IF.
pub const FLAGS_FIXED: u64 = 0x202;

/// Index of RSP in [`State::gpr`].
pub const RSP: usize = 4;

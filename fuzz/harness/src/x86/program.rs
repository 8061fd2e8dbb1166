//! Generates loops of instructions whose operands mostly lie in RAM.

use arbitrary::{Result, Unstructured};
use iced_x86::{Decoder, DecoderOptions, OpKind};

use crate::damage::one_in;
use crate::image::low_bytes;

/// Leaves room for one more sequence, so that the low byte of RIP identifies each instruction.
const BYTES_MAX: usize = 200;

const OPCODE_MAPS: [&[u8]; 16] = [
    b"",
    b"",
    b"",
    b"",
    b"",
    b"",
    b"\x0f",
    b"\x0f",
    b"\x0f",
    b"\x0f\x00",
    b"\x0f\x01",
    b"\x0f\x38",
    b"\x0f\x3a",
    b"\xc5\xfd",
    b"\xc4\xe2",
    b"\xc4\xe3",
];
const PREFIXES: &[u8] = b"\x66\x66\x66\x67\xf0\xf2\xf3\xf3\x26\x2e\x64\x65";

const SELECTOR_USERS: [&[u8]; 10] = [
    b"\x8e\xd8",     // mov ds, ax
    b"\x8e\xd0",     // mov ss, ax
    b"\x8e\xe8",     // mov gs, ax
    b"\x50\x0f\xa1", // push ax; pop fs
    b"\x0f\x00\xd0", // lldt ax
    b"\x0f\x00\xd8", // ltr ax
    b"\x0f\x00\xe0", // verr ax
    b"\x0f\x00\xe8", // verw ax
    b"\x0f\x02\xc8", // lar cx, ax
    b"\x0f\x03\xc8", // lsl cx, ax
];

/// The first numbers of groups of MSRs, and of CPUID leaves.
const MSRS: [u64; 14] = [
    0,
    8,
    0x10,
    0x3a,
    0x174,
    0x200,
    0x277,
    0x2ff,
    0x480,
    0x808,
    0x8000_0000,
    0xc000_0080,
    0xc000_0100,
    0xc001_0114,
];

pub(crate) struct Program {
    bits: u32,
    origin: u64,
    pub(crate) bytes: Vec<u8>,
    /// The address of each instruction or fixed sequence.
    pub(crate) starts: Vec<u64>,
}

impl Program {
    pub(crate) fn new(u: &mut Unstructured<'_>, bits: u32, origin: u64) -> Result<Self> {
        let mut program = Self {
            bits,
            origin,
            bytes: Vec::new(),
            starts: Vec::new(),
        };
        let count = u.int_in_range(1..=32)?;
        while program.starts.len() < count && program.bytes.len() < BYTES_MAX && !u.is_empty() {
            program.starts.push(program.end());
            program.add_sequence(u)?;
        }
        program.starts.push(program.end());
        let distance = origin.wrapping_sub(program.end() + if bits == 16 { 3 } else { 5 });
        program.add_with_immediate(0xe9, distance);
        Ok(program)
    }

    fn end(&self) -> u64 {
        self.origin + self.bytes.len() as u64
    }

    fn add_with_immediate(&mut self, opcode: u8, value: u64) {
        self.bytes.push(opcode);
        self.bytes
            .extend(&value.to_le_bytes()[..if self.bits == 16 { 2 } else { 4 }]);
    }

    fn set_register(&mut self, register: u8, value: u64) {
        self.add_with_immediate(0xb8 + register, value);
    }

    fn add_sequence(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        match u.int_in_range(0..=23_u8)? {
            0..=14 => self.add_instruction(u)?,
            15..=16 => self.set_register(u.int_in_range(0..=7)?, operand(u)?),
            17 => {
                self.set_register(0, u.int_in_range(0..=0x7f)?);
                self.bytes.extend(*u.choose(&SELECTOR_USERS)?);
            }
            18 => self.add_far_transfer(u)?,
            19 => {
                // RDMSR, WRMSR, CPUID, or RDMSR and WRMSR.
                let (register, code) = *u.choose::<(u8, &[u8])>(&[
                    (1, b"\x0f\x32"),
                    (1, b"\x0f\x30"),
                    (0, b"\x0f\xa2"),
                    (1, b"\x0f\x32\x0f\x30"),
                ])?;
                self.set_register(register, u.choose(&MSRS)? + u.int_in_range(0..=7)?);
                self.bytes.extend(code);
            }
            20 => {
                // Flips a bit of a control or debug register.
                let (read, modrm) = (
                    *u.choose(&[0x20, 0x21])?,
                    0xc0 | u.int_in_range(0..=7)? << 3,
                );
                self.bytes
                    .extend([0x0f, read, modrm, 0x0f, 0xba, 0xf8, u.int_in_range(0..=31)?]);
                self.bytes.extend([0x0f, read + 2, modrm]);
            }
            21 => {
                // A repeated string instruction.
                self.set_register(1, u.arbitrary::<u8>()?.into());
                self.bytes
                    .extend([0xf3, *u.choose(b"\xa4\xa5\xa6\xaa\xab\xad\xae\x6c\x6f")?]);
            }
            22 => {
                // FXSAVE, XSAVE and the rest of their group, on an aligned area.
                self.set_register(7, 0x5000);
                self.bytes
                    .extend([0x0f, 0xae, u.int_in_range(0..=7)? << 3 | 7]);
            }
            _ => self.bytes.extend([0xcd, u.int_in_range(0..=0x23)?]),
        }
        Ok(())
    }

    /// A far call, jump or return to an earlier instruction, through any descriptor.
    fn add_far_transfer(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let (selector, target) = (u.int_in_range(0..=0x7f)?, *u.choose(&self.starts)?);
        let opcode = *u.choose(&[0x9a, 0xea, 0xcb, 0xcf])?;
        if self.bits != 64 && matches!(opcode, 0x9a | 0xea) {
            self.add_with_immediate(opcode, target);
            self.bytes.extend(low_bytes::<2>(selector));
            return Ok(());
        }
        // Push the SS of ring 3, the stack pointer and, for IRET, the flags.
        self.bytes
            .extend(&b"\x6a\x2b\x54\x9c"[..3 + usize::from(opcode == 0xcf)]);
        self.add_with_immediate(0x68, selector);
        self.add_with_immediate(0x68, target);
        self.bytes.extend((self.bits == 64).then_some(0x48));
        match opcode {
            0x9a => self.bytes.extend(b"\xff\x1c\x24"), // call far [rsp]
            0xea => self.bytes.extend(b"\xff\x2c\x24"), // jmp far [rsp]
            _ => self.bytes.push(opcode),
        }
        Ok(())
    }

    fn add_instruction(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let mut code = Vec::with_capacity(32);
        code.extend(PREFIXES.get(u.choose_index(3 * PREFIXES.len())?));
        if self.bits == 64 && u.arbitrary()? {
            code.push(u.int_in_range(0x40..=0x4f)?);
        }
        code.extend(*u.choose(&OPCODE_MAPS)?);
        let chosen = code.len();
        code.extend(u.peek_bytes(u.len().min(15)).unwrap_or_default());
        code.resize(15, 0);
        let mut decoder = Decoder::new(self.bits, &code, DecoderOptions::NONE);
        let instruction = decoder.decode();
        let offsets = decoder.get_constant_offsets(&instruction);
        code.truncate(instruction.len());
        u.bytes(code.len().saturating_sub(chosen).min(u.len()))?;
        if !one_in(u, 8)? {
            if instruction.is_invalid() {
                code = vec![0x90];
            } else if matches!(
                instruction.op0_kind(),
                OpKind::NearBranch16 | OpKind::NearBranch32 | OpKind::NearBranch64
            ) {
                let next = self.end() + code.len() as u64;
                let target = *self
                    .starts
                    .get(u.choose_index(2 * self.starts.len())?)
                    .unwrap_or(&next);
                let distance = target.wrapping_sub(next).to_le_bytes();
                let size = offsets.immediate_size();
                code[offsets.immediate_offset()..][..size].copy_from_slice(&distance[..size]);
            } else if offsets.displacement_size() > 2 {
                code[offsets.displacement_offset()..][2..offsets.displacement_size()].fill(0);
            }
        }
        self.bytes.extend(code);
        Ok(())
    }
}

/// An address of data, an address near a page boundary, a small number or any number.
pub(crate) fn operand(u: &mut Unstructured<'_>) -> Result<u64> {
    Ok(match u.arbitrary::<u8>()? {
        line @ 0..160 => 0x4c00 + 16 * u64::from(line),
        page @ 160..200 => (u64::from(page - 159) << 12) - u.int_in_range(0..=15)?,
        small @ 200..240 => u64::from(small).wrapping_sub(208),
        _ => u.arbitrary()?,
    })
}

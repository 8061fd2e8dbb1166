//! Assembler methods for instructions with a memory operand.

use core::mem::offset_of;

use super::emit::*;
use super::site::Site;
use super::template::Patch;
use super::transfer::return_cache;
use super::unit::Mode;
use crate::memory::layout::{Header, ReturnCache};

impl Code {
    /// `opcode reg, [rsp + offset]`, 64-bit.
    fn frame(&mut self, opcode: &[u8], reg: Reg, offset: usize) {
        self.frame_sized(0x48, opcode, reg, offset);
    }

    pub(super) fn frame_sized(&mut self, rex: u8, opcode: &[u8], reg: Reg, offset: usize) {
        let rex = rex | (reg >> 3) << 2;
        if rex != 0 {
            self.put(&[0x40 | rex]);
        }
        self.put(opcode);
        self.modrm_frame(reg, offset);
    }

    fn modrm_frame(&mut self, reg: Reg, offset: usize) {
        if offset == 0 {
            self.put(&[0x04 | (reg & 7) << 3, 0x24]);
        } else if let Ok(short) = i8::try_from(offset) {
            self.put(&[0x44 | (reg & 7) << 3, 0x24, short.cast_unsigned()]);
        } else {
            self.put(&[0x84 | (reg & 7) << 3, 0x24]);
            self.put_i32(distance(offset));
        }
    }

    /// `opcode reg, [rsp + index + offset]`, 64-bit.
    fn indexed(&mut self, opcode: u8, reg: Reg, index: Reg, offset: usize) {
        self.frame_scaled_index(opcode, reg, (index, 0), offset);
    }

    /// `opcode reg, [rsp + (index << shift) + offset]`, 64-bit.
    fn frame_scaled_index(
        &mut self,
        opcode: u8,
        reg: Reg,
        (index, shift): (Reg, u8),
        offset: usize,
    ) {
        self.put(&[
            0x48 | (reg >> 3) << 2 | (index >> 3) << 1,
            opcode,
            0x84 | (reg & 7) << 3,
            shift << 6 | 0x04 | (index & 7) << 3,
        ]);
        self.put_i32(distance(offset));
    }

    pub(super) fn load(&mut self, reg: Reg, offset: usize) {
        self.frame(&[0x8b], reg, offset);
    }

    /// `mov reg, dword [rsp + offset]`.
    pub(super) fn load32(&mut self, reg: Reg, offset: usize) {
        self.frame_sized(0, &[0x8b], reg, offset);
    }

    pub(super) fn store(&mut self, reg: Reg, offset: usize) {
        self.frame(&[0x89], reg, offset);
    }

    /// `imul reg, [rsp + offset]`.
    pub(super) fn multiply_frame(&mut self, reg: Reg, offset: usize) {
        self.frame(&[0x0f, 0xaf], reg, offset);
    }

    /// `movzx reg, byte [rsp + offset]`.
    pub(super) fn load8(&mut self, reg: Reg, offset: usize) {
        self.frame_sized(0, &[0x0f, 0xb6], reg, offset);
    }

    /// `mov dword [rsp + offset], reg`.
    pub(super) fn store32(&mut self, reg: Reg, offset: usize) {
        self.frame_sized(0, &[0x89], reg, offset);
    }

    /// `mov word [rsp + offset], reg`.
    pub(super) fn store16(&mut self, reg: Reg, offset: usize) {
        self.put(&[0x66]);
        self.frame_sized(0, &[0x89], reg, offset);
    }

    /// `op reg, [rsp + offset]`.
    pub(super) fn alu_frame(&mut self, op: Alu, reg: Reg, offset: usize) {
        self.alu_frame_sized(op, true, reg, offset);
    }

    /// `op reg, [rsp + offset]`: 64-bit if `wide`, otherwise 32-bit.
    pub(super) fn alu_frame_sized(&mut self, op: Alu, wide: bool, reg: Reg, offset: usize) {
        self.frame_sized(u8::from(wide) << 3, &[(op as u8) << 3 | 3], reg, offset);
    }

    /// `op qword [rsp + offset], value`.
    pub(super) fn alu_frame_imm(&mut self, op: Alu, offset: usize, value: i32) {
        if let Ok(short) = i8::try_from(value) {
            self.frame(&[0x83], op as u8, offset);
            self.put(&[short.cast_unsigned()]);
        } else {
            self.frame(&[0x81], op as u8, offset);
            self.put_i32(value);
        }
    }

    /// `mov qword [rsp + offset], value`, zero-extended.
    pub(super) fn store_imm(&mut self, offset: usize, value: u32) {
        if let Ok(value) = i32::try_from(value) {
            self.frame(&[0xc7], 0, offset);
            self.put_i32(value);
        } else {
            self.mov_imm(S0, u64::from(value));
            self.store(S0, offset);
        }
    }

    pub(super) fn load_indexed(&mut self, reg: Reg, index: Reg, offset: usize) {
        self.indexed(0x8b, reg, index, offset);
    }

    pub(super) fn alu_indexed(&mut self, op: Alu, reg: Reg, index: Reg, offset: usize) {
        self.indexed((op as u8) << 3 | 3, reg, index, offset);
    }

    /// Increments the byte at `[rsp + index + offset]`, wrapping from 255 to 1.
    pub(super) fn count_byte(&mut self, index: Reg, offset: usize) {
        for (operation, value) in [(Alu::Add, 1), (Alu::Adc, 0)] {
            self.indexed(0x80, operation as u8, index, offset);
            self.put(&[value]);
        }
    }

    /// `jmp [rsp + index + offset]`.
    pub(super) fn jump_indexed(&mut self, index: Reg, offset: usize) {
        self.indexed(0xff, 4, index, offset);
    }

    pub(super) fn jump_frame(&mut self, offset: usize) {
        self.frame_sized(0, &[0xff], 4, offset);
    }

    /// Emits `push [rsp + index + offset]` and `ret`. This is an indirect jump that uses the host's
    /// return predictor.
    pub(super) fn return_indexed(&mut self, index: Reg, offset: usize) {
        self.indexed(0xff, 6, index, offset);
        self.put(&[0xc3]);
    }

    /// Like `return_indexed`, but with the target at `[rsp + index * 8 + offset]`.
    pub(super) fn return_to_word(&mut self, index: Reg, offset: usize) {
        self.frame_scaled_index(0xff, 6, (index, 3), offset);
        self.put(&[0xc3]);
    }

    /// `cmp reg, [rsp + index * 8 + offset]`.
    pub(super) fn compare_word(&mut self, reg: Reg, index: Reg, offset: usize) {
        self.frame_scaled_index((Alu::Cmp as u8) << 3 | 3, reg, (index, 3), offset);
    }

    /// Emits `pop [rsp + offset]`. The address is computed after RSP has been incremented.
    pub(super) fn pop_frame(&mut self, offset: usize) {
        self.frame_sized(0, &[0x8f], 0, offset);
    }

    /// Stores the return address of a host call in `mode`'s return cache, at the slot whose number
    /// is in S1.
    pub(super) fn pop_return_address(&mut self, mode: Mode) {
        // `pop` addresses memory with the value of RSP after the pop.
        let code = return_cache(mode) + offset_of!(ReturnCache, code);
        self.frame_scaled_index(0x8f, 0, (S1, 3), code);
    }

    /// Emits `mov qword [rsp + offset], value` and records a relocation. `value` is an address
    /// derived from the guest's RIP. Clobbers S1.
    pub(super) fn store_address(&mut self, offset: usize, value: u64) {
        if let Ok(short) = i32::try_from(value.cast_signed()) {
            self.frame(&[0xc7], 0, offset);
            self.put_i32(short);
            self.record_short_address(value);
        } else {
            self.mov_address(S1, value);
            self.store(S1, offset);
        }
    }

    /// Stores `site` in the header, to tell the interpreter where it was called from.
    pub(super) fn store_site(&mut self, site: Site) {
        self.frame(&[0xc7], 0, offset_of!(Header, site));
        self.record_patch(Patch::Site, 0);
        self.put(&site.0.to_le_bytes());
    }

    pub(super) fn call_frame(&mut self, offset: usize) {
        self.frame_sized(0, &[0xff], 2, offset);
    }

    /// `mov byte [rsp + offset], value`.
    pub(super) fn store8_imm(&mut self, offset: usize, value: u8) {
        self.frame_sized(0, &[0xc6], 0, offset);
        self.put(&[value]);
    }

    /// `test byte [rsp + offset], value`.
    pub(super) fn test8_frame(&mut self, offset: usize, value: u8) {
        self.frame_sized(0, &[0xf6], 0, offset);
        self.put(&[value]);
    }

    /// Emits a 64-bit `mov [base + S0 + displacement], from`.
    pub(super) fn store_with_addend(&mut self, from: Reg, base: Reg, displacement: i32) {
        self.indexed_by(0x89, from, base, S0, displacement);
    }

    /// `mov [base + S0 + displacement], value`, sign-extended to 8 bytes.
    pub(super) fn store_imm_with_addend(&mut self, base: Reg, displacement: i32, value: i32) {
        self.indexed_by(0xc7, 0, base, S0, displacement);
        self.put_i32(value);
    }

    /// Emits a 64-bit `mov to, [base + S0 + displacement]`.
    pub(super) fn load_with_addend(&mut self, to: Reg, base: Reg, displacement: i32) {
        self.indexed_by(0x8b, to, base, S0, displacement);
    }

    /// `lea to, [base + index + displacement]`.
    pub(super) fn lea_indexed(&mut self, to: Reg, base: Reg, index: Reg, displacement: i32) {
        self.indexed_by(0x8d, to, base, index, displacement);
    }

    /// `opcode reg, [base + index + displacement]`, 64-bit.
    fn indexed_by(&mut self, opcode: u8, reg: Reg, base: Reg, index: Reg, displacement: i32) {
        debug_assert!(index != 4, "RSP is no index");
        let (rex, sib) = (
            0x48 | (reg >> 3) << 2 | (index >> 3) << 1 | base >> 3,
            (index & 7) << 3 | base & 7,
        );
        if let Ok(short) = i8::try_from(displacement) {
            self.put(&[
                rex,
                opcode,
                0x44 | (reg & 7) << 3,
                sib,
                short.cast_unsigned(),
            ]);
        } else {
            self.put(&[rex, opcode, 0x84 | (reg & 7) << 3, sib]);
            self.put_i32(displacement);
        }
    }

    /// Emits a zero-extending load of 1, 2, 4 or 8 bytes from `[base]`. `base` must be S0 or S1.
    pub(super) fn load_at(&mut self, size: u8, to: Reg, base: Reg) {
        let opcode: &[u8] = match size {
            1 => &[0x0f, 0xb6],
            2 => &[0x0f, 0xb7],
            _ => &[0x8b],
        };
        self.at(size, opcode, to, base);
    }

    /// Emits `mov [base], from` with an operand size of `size` bytes.
    pub(super) fn store_at(&mut self, size: u8, from: Reg, base: Reg) {
        if size == 2 {
            self.put(&[0x66]);
        }
        self.at(size, &[0x88 | u8::from(size > 1)], from, base);
    }

    fn at(&mut self, size: u8, opcode: &[u8], reg: Reg, base: Reg) {
        debug_assert!(base == S0 || base == S1);
        self.put(&[0x40 | u8::from(size == 8) << 3 | (reg >> 3) << 2 | base >> 3]);
        self.put(opcode);
        self.put(&[(reg & 7) << 3 | base & 7]);
    }

    /// Emits `mov [base], value` with an operand size of 2, 4 or 8 bytes. An 8-byte store
    /// sign-extends `value`.
    pub(super) fn store_imm_at(&mut self, size: u8, base: Reg, value: i32) {
        if size == 2 {
            self.put(&[0x66]);
        }
        self.at(size, &[0xc7], 0, base);
        let bytes = value.to_le_bytes();
        self.put(&bytes[..usize::from(size.min(4))]);
    }
}

//! Converts x87 and SSE registers between FXSAVE and gdb formats. See Intel SDM volume 1, 10.5.1,
//! and gdb's `i386/64bit-sse.xml`.

use gdbstub_arch::x86::reg::X86_64CoreRegs;

pub(super) fn fxsave_to_gdb(image: &[u8; 512], to: &mut X86_64CoreRegs) {
    let word = |at: usize| u32::from(u16::from_le_bytes([image[at], image[at + 1]]));
    let double = |at: usize| word(at) | word(at + 2) << 16;
    for (register, bytes) in to.st.iter_mut().zip(image[ST].as_chunks::<16>().0) {
        register.copy_from_slice(&bytes[..10]);
    }
    for (register, bytes) in to.xmm.iter_mut().zip(image[XMM].as_chunks::<16>().0) {
        *register = u128::from_le_bytes(*bytes);
    }
    let fpu = &mut to.fpu;
    (fpu.fctrl, fpu.fstat, fpu.fop) = (word(0), word(2), word(6) & 0x7ff);
    (fpu.fioff, fpu.fiseg) = (double(8), word(12));
    (fpu.fooff, fpu.foseg) = (double(16), word(20));
    // Rebuild the full tag word: FXSAVE stores only whether each register is empty.
    let top = fpu.fstat >> 11 & 7;
    fpu.ftag = (0..8).fold(0, |tags, register: u32| {
        let is_used = image[4] >> register & 1 != 0;
        let place = usize::try_from((register + 8 - top) % 8).expect("below 8");
        let tag = if is_used { tag(&to.st[place]) } else { EMPTY };
        tags | tag << (2 * register)
    });
    to.mxcsr = double(24);
}

pub(super) fn gdb_to_fxsave(from: &X86_64CoreRegs, image: &mut [u8; 512]) {
    for (bytes, register) in image[ST].as_chunks_mut::<16>().0.iter_mut().zip(&from.st) {
        bytes[..10].copy_from_slice(register);
    }
    for (bytes, register) in image[XMM].as_chunks_mut::<16>().0.iter_mut().zip(from.xmm) {
        bytes.copy_from_slice(&register.to_le_bytes());
    }
    let fpu = &from.fpu;
    for (at, length, value) in [
        (0, 2, fpu.fctrl),
        (2, 2, fpu.fstat),
        (6, 2, fpu.fop),
        (8, 4, fpu.fioff),
        (12, 2, fpu.fiseg),
        (16, 4, fpu.fooff),
        (20, 2, fpu.foseg),
        (24, 4, from.mxcsr),
    ] {
        image[at..at + length].copy_from_slice(&value.to_le_bytes()[..length]);
    }
    let is_used = |register: u32| fpu.ftag >> (2 * register) & 3 != EMPTY;
    image[4] = (0..8).fold(0, |used, register| {
        used | u8::from(is_used(register)) << register
    });
}

/// The x87 tag of a value: 0 for valid, 1 for zero, 2 for special.
fn tag(register: &[u8; 10]) -> u32 {
    let [mantissa @ .., low, high] = register;
    let mantissa = u64::from_le_bytes(*mantissa);
    let exponent = u16::from_le_bytes([*low, *high]) & 0x7fff;
    match (exponent, mantissa >> 63) {
        (0, _) if mantissa == 0 => 1,
        (1..0x7fff, 1) => 0,
        _ => 2,
    }
}

const EMPTY: u32 = 3;
// Byte ranges in the FXSAVE image.
const ST: std::ops::Range<usize> = 32..160;
const XMM: std::ops::Range<usize> = 160..416;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fxsave_registers_round_trip() {
        let mut image = [0; 512];
        for (at, byte) in (0_u16..).zip(&mut image[..416]) {
            *byte = at.to_le_bytes()[0] | 1;
        }
        // Padding, reserved bits and the opcode's top five bits are not preserved.
        for at in [5, 14, 15, 22, 23, 28, 29, 30, 31] {
            image[at] = 0;
        }
        image[7] &= 7;
        for register in image[ST].as_chunks_mut::<16>().0 {
            register[10..].fill(0);
        }
        let mut registers = X86_64CoreRegs::default();
        fxsave_to_gdb(&image, &mut registers);
        let mut again = [0; 512];
        gdb_to_fxsave(&registers, &mut again);
        assert_eq!(again, image);
    }

    #[test]
    fn tag_word_classifies_values() {
        let mut image = [0; 512];
        // Put 1.0 in register 7, the top of the stack, and 0.0 in register 0. The other registers
        // are empty.
        (image[3], image[4]) = (7 << 3, 0b1000_0001);
        image[39..42].copy_from_slice(&[0x80, 0xff, 0x3f]);
        let mut registers = X86_64CoreRegs::default();
        fxsave_to_gdb(&image, &mut registers);
        assert_eq!(registers.fpu.ftag, 0b00_11_11_11_11_11_11_01);
    }
}

//! Status flags that the manuals leave undefined.
//!
//! Processors differ here: AMD's SHR sets AF, Intel's clears it. Interrupts push these flags to the
//! stack, so the same run would have different results on different hosts. They are therefore
//! cleared wherever they could be read, both here and by translators that run such instructions
//! directly.

use iced_x86::{Instruction, Mnemonic, RflagsBits};

use crate::host::flags::{AF, CF, OF, PF, SF, ZF};

/// Flags that multiplications leave undefined.
pub(crate) const BY_PRODUCTS: u64 = SF | ZF | AF | PF;
/// Flags that BSF and BSR leave undefined.
pub(crate) const BY_SCANS: u64 = CF | OF | SF | AF | PF;
/// Flags that TZCNT and LZCNT leave undefined.
pub(crate) const BY_COUNTS: u64 = OF | SF | AF | PF;

/// Flags that a rotation by `count` leaves undefined.
#[inline]
pub(crate) const fn undefined_by_rotation(count: u8) -> u64 {
    if count > 1 { OF } else { 0 }
}

/// Flags that a shift by `count` leaves undefined; none if the count is 0.
#[inline]
pub(crate) const fn undefined_by_shift(count: u8) -> u64 {
    AF | undefined_by_rotation(count)
}

/// Returns the RFLAGS bits that `instruction` leaves undefined and that differ between processors.
/// For a count in CL, the result assumes a count above 1, because a count of 1 defines OF, and a
/// count of 0 changes no flags.
///
/// AND, OR, XOR, TEST, BT and similar instructions are not included: the flags that they leave
/// undefined are the same on all processors. Neither is the carry flag after a byte or word is
/// shifted by more than its width: by then only zeros are shifted out.
#[must_use]
pub(crate) fn undefined_flags(instruction: &Instruction) -> u64 {
    use Mnemonic as M;
    let is_one = matches!(
        instruction.mnemonic(),
        M::Shl
            | M::Sal
            | M::Shr
            | M::Sar
            | M::Shld
            | M::Shrd
            | M::Rol
            | M::Ror
            | M::Rcl
            | M::Rcr
            | M::Mul
            | M::Imul
            | M::Bsf
            | M::Bsr
            | M::Tzcnt
            | M::Lzcnt
            | M::Andn
            | M::Bextr
            | M::Blsi
            | M::Blsmsk
            | M::Blsr
            | M::Bzhi
    );
    if is_one {
        rflags(instruction.rflags_undefined())
    } else {
        0
    }
}

/// Converts [`RflagsBits`] to status flags as in RFLAGS.
#[must_use]
pub(crate) fn rflags(bits: u32) -> u64 {
    let flags = [
        (RflagsBits::CF, CF),
        (RflagsBits::PF, PF),
        (RflagsBits::AF, AF),
        (RflagsBits::ZF, ZF),
        (RflagsBits::SF, SF),
        (RflagsBits::OF, OF),
    ];
    let named = flags.iter().filter(|(bit, _)| bits & bit != 0);
    named.fold(0, |all, (_, flag)| all | flag)
}

#[cfg(test)]
mod tests {
    use iced_x86::code_asm::{AsmRegister32, CodeAssembler, cl, eax, ecx};

    use super::*;
    use crate::host::alu::Width;

    type Emit = fn(&mut CodeAssembler) -> Result<(), iced_x86::IcedError>;
    type Compute = fn(u32, &mut u64);

    fn undefined_by(emit: Emit) -> u64 {
        let mut a = CodeAssembler::new(64).unwrap();
        emit(&mut a).unwrap();
        undefined_flags(&a.instructions()[0])
    }

    /// Translators clear the same flags after an instruction as the arithmetic here does.
    #[test]
    fn alu_clears_declared_undefined_flags() {
        const FROM: AsmRegister32 = ecx;
        let all: [(Emit, Compute); 14] = [
            (|a| a.shl(eax, 1), |v, f| _ = v.shl(1, f)),
            (|a| a.shl(eax, 7), |v, f| _ = v.shl(7, f)),
            (|a| a.shr(eax, cl), |v, f| _ = v.shr(5, f)),
            (|a| a.sar(eax, 31), |v, f| _ = v.sar(31, f)),
            (|a| a.rol(eax, 1), |v, f| _ = v.rol(1, f)),
            (|a| a.ror(eax, 9), |v, f| _ = v.ror(9, f)),
            (|a| a.rcl(eax, cl), |v, f| _ = v.rcl(3, f)),
            (|a| a.shld(eax, FROM, 4), |v, f| _ = v.shld(77, 4, f)),
            (|a| a.shrd(eax, FROM, 1), |v, f| _ = v.shrd(77, 1, f)),
            (|a| a.mul(FROM), |v, f| _ = v.mul(77, f)),
            (|a| a.imul_2(eax, FROM), |v, f| _ = v.imul(77, f)),
            (|a| a.bsf(eax, FROM), |v, f| _ = v.bsf(0, f)),
            (|a| a.bsr(eax, FROM), |v, f| _ = v.bsr(0, f)),
            (|a| a.tzcnt(eax, FROM), |v, f| _ = v.tzcnt(f)),
        ];
        for (number, (emit, compute)) in all.into_iter().enumerate() {
            let undefined = undefined_by(emit);
            for value in [1, 0x8000_0000, 0xffff_ffff, 0x1234_5678, 0x7fff_fff0] {
                for before in [0, crate::host::flags::STATUS] {
                    let mut flags = before;
                    compute(value, &mut flags);
                    assert_eq!(flags & undefined, 0, "{number} of {value:#x}");
                }
            }
        }
        assert_eq!(undefined_by(|a| a.shl(eax, 1)), AF);
        assert_eq!(undefined_by(|a| a.shl(eax, 7)), AF | OF);
        assert_eq!(undefined_by(|a| a.shl(eax, 32)), 0);
        assert_eq!(undefined_by(|a| a.and(eax, 1)), 0);
    }
}

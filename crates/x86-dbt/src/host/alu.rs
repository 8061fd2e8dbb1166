//! Integer arithmetic with the host's own instructions, so that results and flags are those of the
//! real processor. Flags that the manuals leave undefined are [the same on every
//! host](crate::host::undefined_flags).
//!
//! The only `unsafe` code here is inline assembly on values: it accesses neither memory nor the
//! stack.

use core::arch::asm;

use crate::host::flags::{CF, STATUS};
use crate::host::undefined::{
    BY_COUNTS, BY_PRODUCTS, BY_SCANS, undefined_by_rotation, undefined_by_shift,
};

/// An operand width (`u8`, `u16`, `u32` or `u64`), with its arithmetic.
///
/// `flags` is RFLAGS; operations replace the status flags that they define and keep the others.
pub(crate) trait Width: Copy + Eq + Default + core::fmt::Debug + 'static {
    /// Operand size in bytes.
    const BYTES: usize;
    /// Operand size in bits.
    const BITS: u32;
    /// Mask for shift counts.
    const COUNT_MASK: u8;
    /// Truncates a 64-bit value to this width.
    fn from_u64(value: u64) -> Self;
    /// Zero-extends the value to 64 bits.
    fn to_u64(self) -> u64;
    /// Sign-extends the value to 64 bits.
    fn to_i64(self) -> i64;
    /// Reads the value from the start of `bytes`, least significant byte first. Panics if there are
    /// too few bytes.
    fn from_bytes(bytes: &[u8]) -> Self;
    /// Writes the value to the start of `bytes`. Panics if there are too few bytes.
    fn to_bytes(self, bytes: &mut [u8]);

    /// ADD.
    fn add(self, other: Self, flags: &mut u64) -> Self;
    /// ADC; the carry flag is an input.
    fn adc(self, other: Self, flags: &mut u64) -> Self;
    /// SUB; also CMP, for its flags.
    fn sub(self, other: Self, flags: &mut u64) -> Self;
    /// SBB; the carry flag is an input.
    fn sbb(self, other: Self, flags: &mut u64) -> Self;
    /// AND; also TEST, for its flags.
    fn and(self, other: Self, flags: &mut u64) -> Self;
    /// OR.
    fn or(self, other: Self, flags: &mut u64) -> Self;
    /// XOR.
    fn xor(self, other: Self, flags: &mut u64) -> Self;
    /// INC, which keeps the carry flag.
    fn inc(self, flags: &mut u64) -> Self;
    /// DEC, which keeps the carry flag.
    fn dec(self, flags: &mut u64) -> Self;
    /// NEG.
    fn neg(self, flags: &mut u64) -> Self;
    /// NOT, which changes no flag.
    fn not(self) -> Self;
    /// SHL. Shifts and rotates take the unmasked count and mask it as the processor does.
    fn shl(self, count: u8, flags: &mut u64) -> Self;
    /// SHR.
    fn shr(self, count: u8, flags: &mut u64) -> Self;
    /// SAR.
    fn sar(self, count: u8, flags: &mut u64) -> Self;
    /// ROL.
    fn rol(self, count: u8, flags: &mut u64) -> Self;
    /// ROR.
    fn ror(self, count: u8, flags: &mut u64) -> Self;
    /// RCL.
    fn rcl(self, count: u8, flags: &mut u64) -> Self;
    /// RCR.
    fn rcr(self, count: u8, flags: &mut u64) -> Self;
    /// The unsigned product as (low, high).
    fn mul(self, other: Self, flags: &mut u64) -> (Self, Self);
    /// The signed product as (low, high).
    fn imul(self, other: Self, flags: &mut u64) -> (Self, Self);
    /// Returns (quotient, remainder) of `high:self / divisor`; `None` is #DE.
    fn div(self, high: Self, divisor: Self) -> Option<(Self, Self)>;
    /// Like [`div`](Self::div), but signed.
    fn idiv(self, high: Self, divisor: Self) -> Option<(Self, Self)>;
    /// BSF; `old` is the value of the destination, which does not change if the source is zero.
    fn bsf(self, old: Self, flags: &mut u64) -> Self;
    /// BSR; `old` is the value of the destination, which does not change if the source is zero.
    fn bsr(self, old: Self, flags: &mut u64) -> Self;
    /// TZCNT.
    fn tzcnt(self, flags: &mut u64) -> Self;
    /// LZCNT.
    fn lzcnt(self, flags: &mut u64) -> Self;
    /// POPCNT.
    fn popcnt(self, flags: &mut u64) -> Self;
    /// SHLD.
    fn shld(self, other: Self, count: u8, flags: &mut u64) -> Self;
    /// SHRD.
    fn shrd(self, other: Self, count: u8, flags: &mut u64) -> Self;
    /// BSWAP.
    fn swap_bytes(self) -> Self;
}

/// Converts the status flags of RFLAGS to an AX value from which `add al, 127; sahf` can restore
/// them. AH holds the flags in LAHF format, and AL holds OF.
#[inline(always)]
pub(crate) fn image(flags: u64) -> u64 {
    ((flags & 0xd5) << 8) | ((flags >> 11) & 1)
}

/// Converts AX after `lahf; seto al` to the status bits of RFLAGS.
#[inline(always)]
pub(crate) fn status(ax: u64) -> u64 {
    ((ax >> 8) & 0xd5) | ((ax & 1) << 11)
}

/// Returns whether the host has TZCNT and LZCNT. On older processors the same encodings are other
/// instructions.
pub(crate) fn has_counts() -> bool {
    is_x86_feature_detected!("bmi1") && is_x86_feature_detected!("lzcnt")
}

#[inline(always)]
fn merge_status_flags(flags: &mut u64, ax: u64, mask: u64) {
    *flags = (*flags & !mask) | (status(ax) & mask);
}

/// Sets all status flags from `ax`, and clears those that are undefined.
#[inline(always)]
fn set_status_flags(flags: &mut u64, ax: u64, undefined: u64) {
    *flags = (*flags & !STATUS) | (status(ax) & STATUS & !undefined);
}

macro_rules! binary {
    ($name:ident, $class:ident, $op:expr) => {
        #[inline(always)]
        fn $name(mut self, other: Self, flags: &mut u64) -> Self {
            let ax: u64;
            // SAFETY: touches only its operand registers, RAX and the flags.
            unsafe {
                asm!($op, "lahf", "seto al", a = inout($class) self, b = in($class) other,
                     out("rax") ax, options(pure, nomem, nostack));
            }
            merge_status_flags(flags, ax, STATUS);
            self
        }
    };
}

/// Like `binary`, with the carry flag as an input.
macro_rules! with_carry {
    ($name:ident, $class:ident, $op:expr) => {
        #[inline(always)]
        fn $name(mut self, other: Self, flags: &mut u64) -> Self {
            let ax: u64;
            // SAFETY: touches only its operand registers, RAX and the flags.
            unsafe {
                asm!("bt {f:e}, 0", $op, "lahf", "seto al", a = inout($class) self,
                     b = in($class) other, f = in(reg) *flags, out("rax") ax,
                     options(pure, nomem, nostack));
            }
            merge_status_flags(flags, ax, STATUS);
            self
        }
    };
}

macro_rules! unary {
    ($name:ident, $class:ident, $op:expr, $mask:expr) => {
        #[inline(always)]
        fn $name(mut self, flags: &mut u64) -> Self {
            let ax: u64;
            // SAFETY: touches only its operand register, RAX and the flags.
            unsafe {
                asm!($op, "lahf", "seto al", a = inout($class) self, out("rax") ax,
                     options(pure, nomem, nostack));
            }
            merge_status_flags(flags, ax, $mask);
            self
        }
    };
}

/// Shifts and rotates by CL. If the masked count is zero, no flag changes.
macro_rules! shift {
    ($name:ident, $class:ident, $op:expr, $undefined:expr) => {
        #[inline(always)]
        fn $name(mut self, count: u8, flags: &mut u64) -> Self {
            if count & Self::COUNT_MASK == 0 {
                return self;
            }
            let ax: u64;
            // SAFETY: touches only its operand registers, RAX and the flags.
            unsafe {
                asm!("add al, 127", "sahf", $op, "lahf", "seto al", a = inout($class) self,
                     in("cl") count, inout("rax") image(*flags) => ax, options(pure, nomem, nostack));
            }
            set_status_flags(flags, ax, ($undefined)(count & Self::COUNT_MASK));
            self
        }
    };
}

/// Returns the flags that RCL and RCR leave undefined. They rotate through the carry flag, so their
/// period is the operand width plus one.
fn undefined_by_carry_rotation<T: Width>(count: u8) -> u64 {
    undefined_by_rotation(count % (T::BITS as u8 + 1))
}

macro_rules! double_shift {
    ($name:ident, $op:expr) => {
        #[inline(always)]
        fn $name(mut self, other: Self, count: u8, flags: &mut u64) -> Self {
            if count & Self::COUNT_MASK == 0 {
                return self;
            }
            let ax: u64;
            // SAFETY: touches only its operand registers, RAX and the flags.
            unsafe {
                asm!($op, "lahf", "seto al", a = inout(reg) self, b = in(reg) other,
                     in("cl") count, out("rax") ax, options(pure, nomem, nostack));
            }
            set_status_flags(flags, ax, undefined_by_shift(count & Self::COUNT_MASK));
            self
        }
    };
}

macro_rules! multiply {
    ($name:ident, $class:ident, $op:expr, $lo:tt, $hi:tt) => {
        #[inline(always)]
        fn $name(self, other: Self, flags: &mut u64) -> (Self, Self) {
            let mut low = self;
            let (high, f): (Self, u64);
            // SAFETY: touches only its operand registers and the flags.
            unsafe {
                asm!($op, "mov {save}, rax", "lahf", "seto al", "mov {f}, rax", "mov rax, {save}",
                     b = in($class) other, f = out(reg) f, save = out(reg) _,
                     inout($lo) low, out($hi) high, options(pure, nomem, nostack));
            }
            set_status_flags(flags, f, BY_PRODUCTS);
            (low, high)
        }
    };
}

macro_rules! scan {
    ($name:ident, $op:expr) => {
        #[inline(always)]
        fn $name(self, mut old: Self, flags: &mut u64) -> Self {
            let ax: u64;
            // SAFETY: touches only its operand registers, RAX and the flags.
            unsafe {
                asm!($op, "lahf", "seto al", a = inout(reg) old, b = in(reg) self, out("rax") ax,
                     options(pure, nomem, nostack));
            }
            set_status_flags(flags, ax, BY_SCANS);
            // If the source is zero, the destination does not change (AMD APM 3; Intel processors
            // do the same).
            old
        }
    };
}

/// Implements the methods that are the same for every width. The literals are the operand forms of
/// one width.
macro_rules! common {
    ($t:ty, $signed:ty, $wide:ty, $iwide:ty, $class:ident, $a:literal, $b:literal, $mask:literal) => {
        const BYTES: usize = size_of::<$t>();
        const BITS: u32 = <$t>::BITS;
        const COUNT_MASK: u8 = $mask;
        #[inline(always)]
        fn from_u64(value: u64) -> Self {
            value as $t
        }
        #[inline(always)]
        fn to_u64(self) -> u64 {
            u64::from(self)
        }
        #[inline(always)]
        fn to_i64(self) -> i64 {
            i64::from(self.cast_signed())
        }
        #[inline]
        fn from_bytes(bytes: &[u8]) -> Self {
            let mut own = [0; size_of::<$t>()];
            own.copy_from_slice(&bytes[..size_of::<$t>()]);
            <$t>::from_le_bytes(own)
        }
        #[inline]
        fn to_bytes(self, bytes: &mut [u8]) {
            bytes[..size_of::<$t>()].copy_from_slice(&self.to_le_bytes());
        }
        binary!(add, $class, concat!("add ", $a, ", ", $b));
        binary!(sub, $class, concat!("sub ", $a, ", ", $b));
        binary!(and, $class, concat!("and ", $a, ", ", $b));
        binary!(or, $class, concat!("or ", $a, ", ", $b));
        binary!(xor, $class, concat!("xor ", $a, ", ", $b));
        with_carry!(adc, $class, concat!("adc ", $a, ", ", $b));
        with_carry!(sbb, $class, concat!("sbb ", $a, ", ", $b));
        unary!(inc, $class, concat!("inc ", $a), STATUS & !CF);
        unary!(dec, $class, concat!("dec ", $a), STATUS & !CF);
        unary!(neg, $class, concat!("neg ", $a), STATUS);
        shift!(shl, $class, concat!("shl ", $a, ", cl"), undefined_by_shift);
        shift!(shr, $class, concat!("shr ", $a, ", cl"), undefined_by_shift);
        shift!(sar, $class, concat!("sar ", $a, ", cl"), undefined_by_shift);
        shift!(
            rol,
            $class,
            concat!("rol ", $a, ", cl"),
            undefined_by_rotation
        );
        shift!(
            ror,
            $class,
            concat!("ror ", $a, ", cl"),
            undefined_by_rotation
        );
        shift!(
            rcl,
            $class,
            concat!("rcl ", $a, ", cl"),
            undefined_by_carry_rotation::<$t>
        );
        shift!(
            rcr,
            $class,
            concat!("rcr ", $a, ", cl"),
            undefined_by_carry_rotation::<$t>
        );
        #[inline(always)]
        fn not(self) -> Self {
            !self
        }
        #[inline]
        fn div(self, high: Self, divisor: Self) -> Option<(Self, Self)> {
            // `high < divisor` is exactly the condition under which the quotient fits.
            if high >= divisor {
                return None;
            }
            let dividend = (<$wide>::from(high) << Self::BITS) | <$wide>::from(self);
            let divisor = <$wide>::from(divisor);
            Some(((dividend / divisor) as $t, (dividend % divisor) as $t))
        }
        #[inline]
        fn idiv(self, high: Self, divisor: Self) -> Option<(Self, Self)> {
            let dividend = (<$wide>::from(high) << Self::BITS | <$wide>::from(self)).cast_signed();
            let divisor = <$iwide>::from(divisor.cast_signed());
            let quotient = <$signed>::try_from(dividend.checked_div(divisor)?).ok()?;
            Some((
                quotient.cast_unsigned(),
                (dividend % divisor).cast_unsigned() as $t,
            ))
        }
        #[inline(always)]
        fn swap_bytes(self) -> Self {
            <$t>::swap_bytes(self)
        }
        #[inline]
        fn popcnt(self, flags: &mut u64) -> Self {
            *flags &= !STATUS;
            if self == 0 {
                *flags |= crate::host::flags::ZF;
            }
            self.count_ones() as $t
        }
    };
}

/// TZCNT and LZCNT.
macro_rules! count {
    ($name:ident, $op:expr, $count:ident) => {
        #[inline]
        fn $name(self, flags: &mut u64) -> Self {
            if !has_counts() {
                let count = self.$count() as Self;
                set_zero_count_flags(flags, self == 0, count == 0);
                return count;
            }
            let mut count: Self = 0;
            let ax: u64;
            // SAFETY: touches only its operand registers, RAX and the flags, by an instruction that
            // the host has.
            unsafe {
                asm!($op, "lahf", "seto al", a = inout(reg) count, b = in(reg) self, out("rax") ax,
                     options(pure, nomem, nostack));
            }
            set_status_flags(flags, ax, BY_COUNTS);
            count
        }
    };
}

/// Sets the flags of TZCNT or LZCNT on a host that lacks those instructions: CF if the source is
/// zero, and ZF if the result is zero.
fn set_zero_count_flags(flags: &mut u64, source_zero: bool, result_zero: bool) {
    *flags &= !STATUS;
    *flags |= u64::from(source_zero) | (u64::from(result_zero) << 6);
}

macro_rules! wide_only {
    ($a:literal, $b:literal) => {
        double_shift!(shld, concat!("shld ", $a, ", ", $b, ", cl"));
        double_shift!(shrd, concat!("shrd ", $a, ", ", $b, ", cl"));
        scan!(bsf, concat!("bsf ", $a, ", ", $b));
        scan!(bsr, concat!("bsr ", $a, ", ", $b));
        count!(tzcnt, concat!("tzcnt ", $a, ", ", $b), trailing_zeros);
        count!(lzcnt, concat!("lzcnt ", $a, ", ", $b), leading_zeros);
    };
}

impl Width for u8 {
    common!(u8, i8, u16, i16, reg_byte, "{a}", "{b}", 31);

    #[inline]
    fn mul(self, other: Self, flags: &mut u64) -> (Self, Self) {
        let product = multiply_bytes(u16::from(self), other, flags, false);
        (product as u8, (product >> 8) as u8)
    }
    #[inline]
    fn imul(self, other: Self, flags: &mut u64) -> (Self, Self) {
        let product = multiply_bytes(u16::from(self), other, flags, true);
        (product as u8, (product >> 8) as u8)
    }
    // These instructions have no encoding with byte operands.
    #[inline]
    fn shld(self, _: Self, _: u8, _: &mut u64) -> Self {
        self
    }
    #[inline]
    fn shrd(self, _: Self, _: u8, _: &mut u64) -> Self {
        self
    }
    #[inline]
    fn bsf(self, old: Self, _: &mut u64) -> Self {
        old
    }
    #[inline]
    fn bsr(self, old: Self, _: &mut u64) -> Self {
        old
    }
    #[inline]
    fn tzcnt(self, _: &mut u64) -> Self {
        self
    }
    #[inline]
    fn lzcnt(self, _: &mut u64) -> Self {
        self
    }
}

impl Width for u16 {
    common!(u16, i16, u32, i32, reg, "{a:x}", "{b:x}", 31);
    wide_only!("{a:x}", "{b:x}");
    multiply!(mul, reg, "mul {b:x}", "ax", "dx");
    multiply!(imul, reg, "imul {b:x}", "ax", "dx");
}

impl Width for u32 {
    common!(u32, i32, u64, i64, reg, "{a:e}", "{b:e}", 31);
    wide_only!("{a:e}", "{b:e}");
    multiply!(mul, reg, "mul {b:e}", "eax", "edx");
    multiply!(imul, reg, "imul {b:e}", "eax", "edx");
}

impl Width for u64 {
    common!(u64, i64, u128, i128, reg, "{a:r}", "{b:r}", 63);
    wide_only!("{a:r}", "{b:r}");
    multiply!(mul, reg, "mul {b:r}", "rax", "rdx");
    multiply!(imul, reg, "imul {b:r}", "rax", "rdx");
}

/// Multiplies AL by a byte; the product is in AX.
fn multiply_bytes(al: u16, other: u8, flags: &mut u64, signed: bool) -> u16 {
    let mut product = al;
    let f: u64;
    if signed {
        // SAFETY: touches only its operand registers and the flags.
        unsafe {
            asm!("imul {b}", "mov {save}, rax", "lahf", "seto al", "mov {f}, rax", "mov rax, {save}",
                 b = in(reg_byte) other, f = out(reg) f, save = out(reg) _, inout("ax") product,
                 options(pure, nomem, nostack));
        }
    } else {
        // SAFETY: touches only its operand registers and the flags.
        unsafe {
            asm!("mul {b}", "mov {save}, rax", "lahf", "seto al", "mov {f}, rax", "mov rax, {save}",
                 b = in(reg_byte) other, f = out(reg) f, save = out(reg) _, inout("ax") product,
                 options(pure, nomem, nostack));
        }
    }
    set_status_flags(flags, f, BY_PRODUCTS);
    product
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::flags::{AF, OF, PF, SF, ZF};

    #[test]
    fn add_sets_status_flags_as_specified() {
        let mut flags = 2;
        assert_eq!(0x7fu8.add(1, &mut flags), 0x80);
        assert_eq!(flags & STATUS, SF | OF | AF);
        assert_eq!(0xffff_ffffu32.add(1, &mut flags), 0);
        assert_eq!(flags & STATUS, CF | PF | AF | ZF);
    }

    #[test]
    fn adc_sbb_and_rcl_propagate_carry() {
        let mut flags = CF;
        assert_eq!(u64::MAX.adc(0, &mut flags), 0);
        assert_eq!(flags & CF, CF);
        assert_eq!(0u16.sbb(0, &mut flags), 0xffff);
        assert_eq!(0x81u8.rcl(1, &mut flags), 0x03);
    }

    #[test]
    fn a_zero_shift_count_leaves_the_flags_unchanged() {
        let mut flags = STATUS;
        assert_eq!(5u32.shl(32, &mut flags), 5);
        assert_eq!(flags, STATUS);
    }

    #[test]
    fn multiplication_returns_low_and_high_halves() {
        let mut flags = 0;
        assert_eq!(0xffu8.mul(0xff, &mut flags), (0x01, 0xfe));
        assert_eq!(u64::MAX.mul(2, &mut flags), (u64::MAX - 1, 1));
        assert_eq!(u64::MAX.imul(2, &mut flags), (u64::MAX - 1, u64::MAX));
    }

    #[test]
    fn quotients_that_do_not_fit_are_divide_errors() {
        assert_eq!(0u8.div(1, 1), None);
        assert_eq!(7u8.div(0, 0), None);
        assert_eq!(0x80u8.idiv(0xff, 0xff), None);
        assert_eq!(0xf9u8.idiv(0xff, 2), Some((0xfd, 0xff)));
        assert_eq!(0u64.idiv(0x8000_0000_0000_0000, u64::MAX), None);
    }
}

//! RFLAGS bits. Intel SDM volume 1, 3.4.3.

/// Carry flag.
pub(crate) const CF: u64 = 1 << 0;
/// Bit 1, which is always set.
pub(crate) const FIXED: u64 = 1 << 1;
/// Parity flag.
pub(crate) const PF: u64 = 1 << 2;
/// Auxiliary carry flag.
pub(crate) const AF: u64 = 1 << 4;
/// Zero flag.
pub(crate) const ZF: u64 = 1 << 6;
/// Sign flag.
pub(crate) const SF: u64 = 1 << 7;
/// Trap: single-step.
pub(crate) const TF: u64 = 1 << 8;
/// Interrupts are enabled.
pub(crate) const IF: u64 = 1 << 9;
/// Direction of string instructions.
pub(crate) const DF: u64 = 1 << 10;
/// Overflow flag.
pub(crate) const OF: u64 = 1 << 11;
/// I/O privilege level, two bits.
pub(crate) const IOPL: u64 = 3 << 12;
/// Where [`IOPL`] starts.
pub(crate) const IOPL_SHIFT: u32 = 12;
/// Nested task flag.
pub(crate) const NT: u64 = 1 << 14;
/// Resume: instruction breakpoints are ignored.
pub(crate) const RF: u64 = 1 << 16;
/// Virtual-8086 mode.
pub(crate) const VM: u64 = 1 << 17;
/// Alignment check, and access to user pages under SMAP.
pub(crate) const AC: u64 = 1 << 18;
/// Virtual interrupt flag.
pub(crate) const VIF: u64 = 1 << 19;
/// Virtual interrupt pending.
pub(crate) const VIP: u64 = 1 << 20;
/// Processors on which this bit can be changed support CPUID.
pub(crate) const ID: u64 = 1 << 21;

/// The six status flags, which arithmetic instructions write.
pub(crate) const STATUS: u64 = CF | PF | AF | ZF | SF | OF;
/// All defined bits.
pub(crate) const DEFINED: u64 = STATUS | TF | IF | DF | IOPL | NT | RF | VM | AC | VIF | VIP | ID;

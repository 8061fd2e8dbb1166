//! Units, the pieces of translated code: their numbers, and their dependencies in addition to the
//! guest's bytes.

use crate::memory::layout::{Bank, MODES};

/// The number of a unit, valid until all translations are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct UnitId(pub(crate) u32);

/// Iterations of a REP instruction between two checks for interrupts, in the interpreter and in
/// translated code.
pub(crate) const SLICE: u64 = 4096;

/// The TLB bank, whether x87 and SSE instructions need no check, and the [`Shape`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Mode(u8);

/// The size of code and the kind of its segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Shape {
    /// 64-bit code.
    Long,
    /// 32-bit code whose code, data and stack are all in flat segments from 0.
    Flat,
    /// 32-bit code and a 32-bit stack in any segments, but for the code segment's limit, which is 4
    /// GiB.
    Based,
    /// 16-bit code and a 16-bit stack in any segments; the code segment's limit is 64 KiB or more.
    Word,
}

/// Number of translation modes for each code size.
pub(crate) const VARIANTS: usize = 16;
const FLOATS: u8 = 1 << 2;
const SHAPE: u32 = 3;

impl Mode {
    pub(crate) fn new(bank: Bank, floats: bool, shape: Shape) -> Self {
        let floats = if floats { FLOATS } else { 0 };
        Self(bank as u8 | floats | (shape as u8) << SHAPE)
    }

    /// The translation mode with this [number](Self::number).
    pub(crate) fn numbered(number: u64) -> Option<Self> {
        let number = u8::try_from(number).ok()?;
        (usize::from(number) < MODES).then_some(Self(number))
    }

    pub(crate) fn number(self) -> u8 {
        self.0
    }

    /// The mode that SYSCALL enters from 64-bit user code, or SYSRET from the kernel's; `None`
    /// where neither is translated.
    pub(crate) fn other_ring(self) -> Option<Self> {
        const USER: u8 = Bank::User as u8;
        const SUPERVISOR: u8 = Bank::Supervisor as u8;
        let bank = match (self.shape(), self.bank()) {
            (Shape::Long, USER) => Bank::Supervisor,
            (Shape::Long, SUPERVISOR) => Bank::User,
            _ => return None,
        };
        Some(Self::new(bank, self.floats(), Shape::Long))
    }

    pub(crate) fn index(self) -> usize {
        usize::from(self.0) & (MODES - 1)
    }

    /// Index of this mode among the modes of its code size.
    pub(crate) fn variant(self) -> usize {
        self.index() & (VARIANTS - 1)
    }

    pub(crate) fn shape(self) -> Shape {
        match self.0 >> SHAPE {
            0 => Shape::Long,
            1 => Shape::Flat,
            2 => Shape::Based,
            _ => Shape::Word,
        }
    }

    /// Whether this is 16- or 32-bit code.
    pub(crate) fn is_narrow(self) -> bool {
        self.shape() != Shape::Long
    }

    /// Bits of an address in the code.
    pub(crate) fn bits(self) -> u32 {
        match self.shape() {
            Shape::Long => 64,
            Shape::Flat | Shape::Based => 32,
            Shape::Word => 16,
        }
    }

    /// The significant bits of an instruction pointer.
    pub(crate) fn ip_mask(self) -> u64 {
        if self.is_narrow() {
            u32::MAX.into()
        } else {
            u64::MAX
        }
    }

    /// The highest instruction pointer that is certainly inside the code segment.
    pub(crate) fn last_ip(self) -> u64 {
        u64::MAX >> (64 - self.bits())
    }

    pub(crate) fn bank(self) -> u8 {
        self.0 & 3
    }

    pub(crate) fn floats(self) -> bool {
        self.0 & FLOATS != 0
    }
}

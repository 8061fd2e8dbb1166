//! The part of a processor's state that a program's instructions depend on.

use x86_dbt::{Registers, Segment};

/// The processor state that a single application-level instruction depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct State {
    /// The general registers, RIP and RFLAGS. Instructions change only these and
    /// [`vectors`](Self::vectors).
    pub registers: Registers,
    /// ES, CS, SS, DS, FS, GS. The privilege level is that of SS.
    pub segments: [Segment; 6],
    /// CR0.
    pub cr0: u64,
    /// CR4. Only LA57 is used, which determines the canonical addresses.
    pub cr4: u64,
    /// `IA32_EFER`, including its LMA (long mode active) bit.
    pub efer: u64,
    /// The x87, MMX and SSE registers as FXSAVE64 stores them. They are optional, because many
    /// hypervisors need an extra call to read them and most exits do not use them. If they are
    /// missing, an instruction that needs them fails with
    /// [`NeedsVectors`](crate::Error::NeedsVectors), and can be retried with them.
    pub vectors: Option<[u8; 512]>,
}

impl State {
    /// A value for [`vectors`](Self::vectors): all registers zero, and all exceptions masked.
    pub const INITIAL_VECTORS: [u8; 512] = {
        let mut area = [0; 512];
        // FCW is 0x037f, and MXCSR is 0x1f80 (SDM volume 1, 10.5.1).
        (area[0], area[1], area[24], area[25]) = (0x7f, 0x03, 0x80, 0x1f);
        area
    };

    /// A state with 48-bit linear addresses and without vector registers.
    #[must_use]
    pub fn new(registers: Registers, segments: [Segment; 6], cr0: u64, efer: u64) -> Self {
        Self {
            registers,
            segments,
            cr0,
            cr4: 0,
            efer,
            vectors: None,
        }
    }

    /// The state of flat 64-bit code at privilege level 0.
    #[must_use]
    pub fn long_mode(registers: Registers) -> Self {
        const PE_PG: u64 = 1 << 31 | 1;
        const LMA_LME: u64 = 1 << 10 | 1 << 8;
        const CODE_LONG: u16 = 1 << 13 | 1 << 3;
        let mut segments = [Segment::flat(0x10, 1 << 14); 6];
        segments[1] = Segment::flat(8, CODE_LONG);
        Self::new(registers, segments, PE_PG, LMA_LME)
    }
}

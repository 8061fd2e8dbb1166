//! The registers of guest code, and why it stopped.

/// All registers of user code. The host's other registers, such as those of AVX-512, are cleared
/// whenever guest code is entered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Context {
    /// RAX, RCX, RDX, RBX, RSP, RBP, RSI, RDI, R8 to R15: in encoding order.
    pub gpr: [u64; 16],
    /// The instruction pointer.
    pub rip: u64,
    /// RFLAGS. System flags are not changed.
    pub rflags: u64,
    /// The base of FS.
    pub fs_base: u64,
    /// The base of GS.
    pub gs_base: u64,
    /// The x87, MMX and SSE state in the format of FXSAVE64.
    pub fx: [u8; 512],
    /// Bits 128 to 255 of YMM0 to YMM15, if the host has these registers. The less significant word
    /// of each register comes first.
    pub ymm_upper: [[u64; 2]; 16],
}

impl Default for Context {
    /// Returns zeroed registers, with RFLAGS and the x87 and SSE control words set as for a new
    /// program.
    fn default() -> Self {
        let mut fx = [0; 512];
        fx[..2].copy_from_slice(&0x37f_u16.to_le_bytes());
        fx[24..28].copy_from_slice(&0x1f80_u32.to_le_bytes());
        Self {
            gpr: [0; 16],
            rip: 0,
            rflags: 0x202,
            fs_base: 0,
            gs_base: 0,
            fx,
            ymm_upper: [[0; 2]; 16],
        }
    }
}

/// Why guest code stopped. Unless noted otherwise, RIP is at the instruction that could not be
/// executed, so that the caller can emulate it with the exact result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// A system call, made with any of the two-byte system call instructions. RCX and R11 have the
    /// values that they would have after SYSCALL.
    SystemCall,
    /// There is no page at the address, or it does not permit the access.
    PageFault {
        /// The faulting linear address.
        address: u64,
        /// The processor's error code. Intel SDM volume 3, 4.7.
        error: u32,
    },
    /// Any other exception. For #DB, RIP points past the instruction. INT1 is reported as a
    /// breakpoint (vector 3), with RIP pointing at the instruction.
    Exception {
        /// The exception vector.
        vector: u8,
    },
    /// The time limit was reached.
    Time,
}

/// What guest code may do with a page, besides reading it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Rights {
    /// Guest code may write to the page.
    pub write: bool,
    /// Guest code may execute the page.
    pub execute: bool,
}

/// Segment selectors of guest code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Selectors {
    /// The CS selector, which determines the execution mode. A 64-bit Linux program can switch to
    /// 32-bit mode by loading 0x23.
    pub cs: u16,
    /// The SS selector.
    pub ss: u16,
    /// The DS selector.
    pub ds: u16,
    /// The ES selector.
    pub es: u16,
    /// The FS selector.
    pub fs: u16,
    /// The GS selector.
    pub gs: u16,
}

impl Default for Selectors {
    /// Returns the selectors that are loaded at each entry into guest code. They are those of a
    /// 64-bit Linux program.
    fn default() -> Self {
        Self {
            cs: 0x33,
            ss: 0x2b,
            ds: 0,
            es: 0,
            fs: 0,
            gs: 0,
        }
    }
}

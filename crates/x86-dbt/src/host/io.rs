//! The data that an instruction exchanges with the interpreter, apart from the floating-point
//! state.

use iced_x86::{Code, CpuidFeature, Register};

use super::soft::Soft;
use super::vex::Vex;
use crate::host::check::{FxArgs, Stub, VexArgs, XmmArgs};

/// The operands of one execution. The interpreter sets the inputs that [`NativeOp`] lists, and
/// reads the outputs.
#[derive(Clone, Debug)]
#[repr(C, align(64))]
pub struct NativeIo {
    /// The memory operand, starting at byte 0. It is read before execution, written after it, or
    /// both.
    pub memory: [u8; 512],
    /// The values of [`NativeOp::gpr_in`]; bits above the register's size are ignored.
    pub gpr: [u64; 2],
    /// The new value of [`NativeOp::gpr_out`]; bits above the register's size are zero.
    pub gpr_out: u64,
    /// EFLAGS: read by `FCMOVcc`; comparisons change CF, PF, AF, ZF, SF and OF.
    pub eflags: u64,
    /// The offset of the instruction, for FIP. Outside 64-bit code, bits 47:32 are CS.
    pub fip: u64,
    /// The offset of the memory operand, for FDP. Outside 64-bit code, bits 47:32 are its selector.
    pub fdp: u64,
    /// The x87 opcode, see [`x87_opcode`](super::x87_opcode).
    pub fop: u16,
    /// Whether FNSTENV, FLDENV, FNSAVE and FRSTOR use their real-address-mode formats (also in
    /// virtual-8086 mode).
    pub real_mode: bool,
    /// After MASKMOVQ or MASKMOVDQU: bit `i` is set if byte `i` of [`Self::memory`] must be
    /// written.
    pub byte_mask: u16,
    /// The new value of [`NativeOp::second_out`].
    pub second_out: u64,
    pub(super) flags: u64,
    pub(super) mxcsr: u32,
    pub(super) host_mxcsr: u32,
    pub(super) host_fcw: u16,
}

impl NativeIo {
    /// Creates operands that are all zero.
    #[must_use]
    pub fn new() -> Self {
        Self {
            memory: [0; 512],
            gpr: [0; 2],
            gpr_out: 0,
            eflags: 0,
            fip: 0,
            fdp: 0,
            fop: 0,
            real_mode: false,
            byte_mask: 0,
            second_out: 0,
            flags: 0,
            mxcsr: 0,
            host_mxcsr: 0,
            host_fcw: 0,
        }
    }
}

impl Default for NativeIo {
    fn default() -> Self {
        Self::new()
    }
}

/// The rules that determine whether an instruction is available (#UD, #NM).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NativeClass {
    /// x87: #NM if CR0.EM or CR0.TS.
    X87,
    /// WAIT: #NM if CR0.MP and CR0.TS.
    Wait,
    /// FXSAVE and FXRSTOR: #NM if CR0.EM or CR0.TS.
    Fxsr,
    /// MMX registers only: #UD if CR0.EM, #NM if CR0.TS.
    Mmx,
    /// XMM registers or MXCSR: #UD if CR0.EM or not CR4.OSFXSR, #NM if CR0.TS.
    Sse,
    /// Fences, prefetches and cache-line write-backs: always available.
    Plain,
}

/// The memory operand: direction and size in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NativeMemory {
    /// The instruction has no memory operand.
    None,
    /// The memory operand is read before execution.
    Read(u16),
    /// The memory operand is written after execution, if the outcome says so.
    Write(u16),
    /// A masked store to DS:rDI, or to the override segment. Only the bytes that
    /// [`NativeIo::byte_mask`] selects are written.
    Masked(u16),
    /// One byte that is checked like a read, but whose value is not used (CLFLUSH, CLWB).
    Touch,
}

impl NativeMemory {
    /// Number of bytes that the operation reads or writes; 1 for [`Self::Touch`].
    #[must_use]
    pub(crate) fn size(self) -> u16 {
        match self {
            Self::None => 0,
            Self::Touch => 1,
            Self::Read(size) | Self::Write(size) | Self::Masked(size) => size,
        }
    }
}

/// An instruction that is ready to run, with what the interpreter needs to know about it.
#[derive(Clone, Copy, Debug)]
pub struct NativeOp {
    /// The availability rules.
    pub class: NativeClass,
    /// The memory operand.
    pub memory: NativeMemory,
    /// How many bytes at the operand's address must be accessible before any is read or written:
    /// the size of [`Self::memory`], but 512 for FXSAVE and FXRSTOR, which use fewer.
    pub span: u16,
    /// Required alignment of the memory operand in bytes, else #GP(0): 1, 16 or 32.
    pub alignment: u8,
    /// The registers whose values must be in [`NativeIo::gpr`], in order.
    pub gpr_in: [Option<Register>; 2],
    /// The register that receives [`NativeIo::gpr_out`]. A 32-bit register clears the upper half in
    /// 64-bit mode.
    pub gpr_out: Option<Register>,
    /// The register that receives [`NativeIo::second_out`], which is the low half of a MULX result.
    /// It is written before `gpr_out`.
    pub second_out: Option<Register>,
    /// Whether the instruction reads a condition from [`NativeIo::eflags`].
    pub reads_flags: bool,
    /// Whether the instruction changes [`NativeIo::eflags`].
    pub writes_flags: bool,
    /// Whether a pending x87 exception is raised first (#MF, or FERR# without CR0.NE).
    pub waits: bool,
    /// The CPUID features that the guest must have, else #UD.
    pub features: &'static [CpuidFeature],
    /// The rules of a VEX-encoded instruction. They replace those of its class.
    pub(crate) vex: Option<Vex>,
    pub(super) run: Run,
    /// The opcode and its immediate, which are needed to compute the flags of an unmasked
    /// exception.
    pub(super) code: (Code, u8),
}

impl NativeOp {
    /// Returns whether the instruction accesses only the registers that it names and possibly
    /// MXCSR.
    pub(crate) fn is_xmm(&self) -> bool {
        matches!(self.run, Run::Xmm { .. })
    }

    /// Returns whether this is a VEX-encoded instruction whose result does not depend on the host.
    pub(crate) fn is_kept_with_vex(&self) -> bool {
        matches!(
            self.run,
            Run::Vex { .. } | Run::Soft(Soft::ZeroUpper(_) | Soft::ZeroAll(_))
        )
    }

    /// Returns whether this is an instruction on MMX registers that the host runs on the whole
    /// state.
    pub(crate) fn is_mmx(&self) -> bool {
        matches!(
            self.run,
            Run::Fx {
                kind: FxKind::Mmx | FxKind::MmxSimd,
                ..
            }
        )
    }

    /// Returns whether this is an x87 instruction that the host runs on the whole state.
    pub(crate) fn is_x87(&self) -> bool {
        matches!(
            self.run,
            Run::Fx {
                kind: FxKind::X87,
                ..
            }
        )
    }
}

/// How an operation runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Run {
    /// Runs in a stub, with the XMM registers that the instruction names.
    Xmm {
        stub: Stub<XmmArgs>,
        first: u8,
        second: u8,
        mxcsr: bool,
    },
    /// Runs in a stub, with the vector registers that the VEX-encoded instruction names.
    Vex {
        stub: Stub<VexArgs>,
        vectors: [u8; 4],
        mxcsr: bool,
    },
    /// Runs in a stub, with the whole FXSAVE state loaded.
    Fx { stub: Stub<FxArgs>, kind: FxKind },
    /// Emulated in Rust, without a stub.
    Soft(Soft),
}

/// Selects the rules for an instruction that runs with the whole FXSAVE state loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FxKind {
    /// Updates FIP, FOP and (with a memory operand) FDP; stores are suppressed by unmasked
    /// exceptions.
    X87,
    /// Preserves the x87 instruction and data pointers.
    Mmx,
    /// Like `Mmx`, but may also raise SIMD floating-point exceptions.
    MmxSimd,
}

/// The result of an execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NativeOutcome {
    /// The instruction completed. If the memory operand is an output, write it now, except for
    /// `store: false`, which leaves it unchanged (an unmasked x87 exception suppressed the store).
    Done {
        /// Whether [`NativeMemory::Write`] or [`NativeMemory::Masked`] must be carried out.
        store: bool,
    },
    /// Nothing was changed: an unmasked x87 exception is pending. Raise #MF (or assert FERR# if
    /// CR0.NE is clear).
    Pending,
    /// Only the MXCSR flags changed: raise #XM, or #UD if CR4.OSXMMEXCPT is clear.
    SimdException,
    /// Nothing was changed: a reserved bit of MXCSR would be set. Raise #GP(0).
    ReservedMxcsr,
    /// Nothing was changed: the stub no longer exists. Prepare the instruction again.
    Stale,
}

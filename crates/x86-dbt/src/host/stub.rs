//! Assembles the host code around one guest instruction.
//!
//! Inside a stub, RDI points to the [`NativeIo`], so `[rdi]` is the memory operand. In an XMM stub,
//! RSI and RDX point to the instruction's first and second XMM operands, which are loaded into XMM1
//! and XMM2, and RCX points to the guest's XMM0. In an FX stub, RSI points to the whole state.

use core::mem::offset_of;

use iced_x86::{Code, IcedError, Instruction, OpKind, Register};

use super::assembler::{Assembler, MemoryLocation};
use super::io::NativeIo;

/// The parts of a stub that depend on the instruction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    /// The instruction with the operands that the stub uses.
    pub(super) moved: Instruction,
    /// Number of XMM operands.
    pub(super) xmm_count: usize,
    /// Whether the first XMM operand is written.
    pub(super) writes_first: bool,
    /// How XMM0 is accessed, if it is an implicit operand.
    pub(super) implicit_xmm0: Option<Access>,
    /// Number of general registers that are read.
    pub(super) gpr_in: usize,
    /// The general register that is written, as the stub uses it.
    pub(super) gpr_out: Option<Register>,
    pub(super) reads_flags: bool,
    pub(super) writes_flags: bool,
    pub(super) mxcsr: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// Assembles a stub that accesses only the XMM registers that the instruction names.
pub(super) fn xmm_stub(plan: &Plan) -> Result<Vec<u8>, IcedError> {
    use Code::{Movups_xmm_xmmm128 as LOAD, Movups_xmmm128_xmm as STORE};
    let mut a = Assembler::new();
    if plan.xmm_count > 0 {
        a.load(LOAD, Register::XMM1, memory_at_register(Register::RSI))?;
    }
    if plan.xmm_count > 1 {
        a.load(LOAD, Register::XMM2, memory_at_register(Register::RDX))?;
    }
    if plan.implicit_xmm0 == Some(Access::Read) {
        a.load(LOAD, Register::XMM0, memory_at_register(Register::RCX))?;
    }
    load_gprs(&mut a, plan)?;
    let (guest, host) = (
        native_io_field(offset_of!(NativeIo, mxcsr)),
        native_io_field(offset_of!(NativeIo, host_mxcsr)),
    );
    if plan.mxcsr {
        swap_mxcsr(&mut a, host, guest)?;
    }
    a.add(&plan.moved)?;
    if plan.mxcsr {
        swap_mxcsr(&mut a, guest, host)?;
    }
    store_flags(&mut a, plan)?;
    store_gpr(&mut a, plan)?;
    if plan.implicit_xmm0 == Some(Access::Write) {
        a.store(STORE, memory_at_register(Register::RCX), Register::XMM0)?;
    }
    if plan.writes_first {
        a.store(STORE, memory_at_register(Register::RSI), Register::XMM1)?;
    }
    a.finish()
}

/// Assembles a stub that runs the instruction on the guest's whole x87, MMX and SSE state.
pub(super) fn fx_stub(plan: &Plan) -> Result<Vec<u8>, IcedError> {
    let host_fcw = native_io_field(offset_of!(NativeIo, host_fcw));
    let host_mxcsr = native_io_field(offset_of!(NativeIo, host_mxcsr));
    let mut a = Assembler::new();
    a.add_with_memory_operand(Code::Fnstcw_m2byte, host_fcw)?;
    a.add_with_memory_operand(Code::Stmxcsr_m32, host_mxcsr)?;
    load_gprs(&mut a, plan)?;
    a.add_with_memory_operand(Code::Fxrstor64_m512byte, memory_at_register(Register::RSI))?;
    if plan.reads_flags || plan.writes_flags {
        a.add_with_memory_operand(
            Code::Push_rm64,
            native_io_field(offset_of!(NativeIo, flags)),
        )?;
        a.add_without_operands(Code::Popfq)?;
    }
    a.add(&plan.moved)?;
    store_flags(&mut a, plan)?;
    a.add_with_memory_operand(Code::Fxsave64_m512byte, memory_at_register(Register::RSI))?;
    store_gpr(&mut a, plan)?;
    // FNINIT first: it clears a pending exception, which FLDCW would otherwise raise on the host.
    a.add_without_operands(Code::Fninit)?;
    a.add_with_memory_operand(Code::Fldcw_m2byte, host_fcw)?;
    a.add_with_memory_operand(Code::Ldmxcsr_m32, host_mxcsr)?;
    a.finish()
}

/// Rewrites the memory operand to `[rdi]`, and removes the prefixes and addressing fields that
/// affect only the guest's address.
pub(super) fn move_memory(instruction: &mut Instruction) {
    if (0..instruction.op_count()).any(|op| instruction.op_kind(op) == OpKind::Memory) {
        instruction.set_memory_base(Register::RDI);
        instruction.set_memory_index(Register::None);
        instruction.set_memory_index_scale(1);
        instruction.set_memory_displacement64(0);
        instruction.set_memory_displ_size(0);
    }
    instruction.set_segment_prefix(Register::None);
    instruction.set_has_rep_prefix(false);
    instruction.set_has_repne_prefix(false);
}

fn load_gprs(a: &mut Assembler, plan: &Plan) -> Result<(), IcedError> {
    let first = offset_of!(NativeIo, gpr);
    for (n, register) in [Register::RAX, Register::RDX].into_iter().enumerate() {
        if n < plan.gpr_in {
            a.load(Code::Mov_r64_rm64, register, native_io_field(first + 8 * n))?;
        }
    }
    Ok(())
}

fn store_gpr(a: &mut Assembler, plan: &Plan) -> Result<(), IcedError> {
    let register = match plan.gpr_out {
        Some(Register::RCX | Register::ECX) => Register::RCX,
        Some(_) => Register::RAX,
        None => return Ok(()),
    };
    let out = native_io_field(offset_of!(NativeIo, gpr_out));
    a.store(Code::Mov_rm64_r64, out, register)
}

fn store_flags(a: &mut Assembler, plan: &Plan) -> Result<(), IcedError> {
    if plan.writes_flags {
        a.add_without_operands(Code::Pushfq)?;
        a.add_with_memory_operand(Code::Pop_rm64, native_io_field(offset_of!(NativeIo, flags)))?;
    }
    Ok(())
}

/// Stores MXCSR at one address, and loads it from another.
pub(super) fn swap_mxcsr(
    a: &mut Assembler,
    kept: MemoryLocation,
    taken: MemoryLocation,
) -> Result<(), IcedError> {
    a.add_with_memory_operand(Code::Stmxcsr_m32, kept)?;
    a.add_with_memory_operand(Code::Ldmxcsr_m32, taken)
}

/// A field of the [`NativeIo`].
pub(super) fn native_io_field(offset: usize) -> MemoryLocation {
    MemoryLocation {
        base: Register::RDI,
        offset,
    }
}

pub(super) fn memory_at_register(base: Register) -> MemoryLocation {
    MemoryLocation { base, offset: 0 }
}

//! VEX-encoded instructions, executed by the host's own: AVX, AVX2, FMA, F16C, BMI1 and BMI2.
//!
//! Register convention inside a stub: RDI is the [`NativeIo`], so `[rdi]` is the memory operand.
//! The vector operands, in the order in which the instruction names them, are at RSI, RDX, RCX and
//! R8, and are held in YMM1 to YMM4. Instructions that write XMM0 implicitly have it at R8; they
//! name at most two operands. General registers that are read are in R10 and R11, those that are
//! written in RAX and R9.

use core::mem::offset_of;

use iced_x86::{
    Code, CpuidFeature, EncodingKind, IcedError, Instruction, InstructionInfoFactory,
    MemoryOperand, Mnemonic, OpAccess, OpKind, Register,
};

use super::assembler::{Assembler, MemoryLocation};
use super::describe::{Shape, register_number};
use super::fx_state::FxState;
use super::io::{NativeClass, NativeIo, NativeMemory, NativeOp, Run};
use super::soft::Soft;
use super::stub::{memory_at_register, move_memory, native_io_field, swap_mxcsr};
use super::{NativeUnit, host_supports, soft_op, undefined_flags};

/// The kind of registers that a VEX-encoded instruction uses, which determines its rules (#UD,
/// #NM).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Vex {
    /// General registers: #UD in real-address and virtual-8086 mode.
    General,
    /// YMM registers or MXCSR: as for `General`, plus #UD unless CR4.OSXSAVE and XCR0 allow it, and
    /// #NM if CR0.TS.
    Vector,
}

impl NativeUnit {
    /// Enables [`prepare_vex`](Self::prepare_vex).
    pub(crate) fn offer_vex(&mut self) {
        self.offers_vex = true;
    }

    /// Prepares a VEX-encoded instruction, as [`prepare`](Self::prepare) does for others; `None` if
    /// it is not supported. Masked moves and gathers access memory in their own way, so the
    /// interpreter emulates them.
    pub(crate) fn prepare_vex(&mut self, instruction: &Instruction) -> Option<NativeOp> {
        if !self.offers_vex || !is_offered(instruction) {
            return None;
        }
        if let Some(soft) = Soft::from_vex_instruction(instruction) {
            let vex = Some(Vex::Vector);
            let op = soft_op(soft, instruction);
            return Some(NativeOp { vex, ..op });
        }
        let plan = Plan::from_instruction(&mut self.factory, instruction);
        let shape = Shape::from_instruction(&plan.moved);
        let known = self.prepared.get(&shape).copied();
        let op = known.or_else(|| self.assemble_vex(instruction, &plan, shape))?;
        Some(plan.with_operands(op))
    }

    fn assemble_vex(
        &mut self,
        instruction: &Instruction,
        plan: &Plan,
        shape: Shape,
    ) -> Option<NativeOp> {
        let code = plan
            .stub()
            .expect("a decoded instruction with moved operands can be encoded");
        let stub = self.check_and_install_stub(&code)?;
        let op = NativeOp {
            class: NativeClass::Plain,
            code: (instruction.code(), instruction.immediate8()),
            memory: plan.memory,
            span: plan.memory.size(),
            alignment: alignment(instruction, plan.memory),
            gpr_in: [None; 2],
            gpr_out: None,
            second_out: None,
            reads_flags: false,
            writes_flags: plan.writes_flags,
            waits: false,
            features: instruction.cpuid_features(),
            vex: Some(plan.vex),
            run: Run::Vex {
                stub,
                vectors: [0; 4],
                mxcsr: plan.mxcsr,
            },
        };
        self.prepared.insert(shape, op);
        Some(op)
    }
}

/// An instruction with the operands that a stub uses.
struct Plan {
    moved: Instruction,
    vex: Vex,
    /// Numbers of the guest's vector registers that the instruction names.
    vectors: Vec<u8>,
    writes_first: bool,
    /// XMM0 is written implicitly.
    writes_xmm0: bool,
    memory: NativeMemory,
    /// General registers: the guest's register, and the one that the stub uses for it.
    reads: Vec<(Register, Register)>,
    writes: Vec<(Register, Register)>,
    writes_flags: bool,
    /// Undefined flags, which differ between processors.
    undefined: u64,
    mxcsr: bool,
}

impl Plan {
    fn from_instruction(factory: &mut InstructionInfoFactory, instruction: &Instruction) -> Self {
        let mut moved = *instruction;
        move_memory(&mut moved);
        let info = factory.info(instruction);
        let writes = |op| {
            matches!(
                info.op_access(op),
                OpAccess::Write | OpAccess::ReadWrite | OpAccess::CondWrite
            )
        };
        let is_general = |&feature| matches!(feature, CpuidFeature::BMI1 | CpuidFeature::BMI2);
        let features = instruction.cpuid_features();
        let vex = if features.iter().all(is_general) {
            Vex::General
        } else {
            Vex::Vector
        };
        let mut plan = Self {
            moved,
            vex,
            vectors: Vec::new(),
            writes_first: writes(0) && is_vector(instruction, 0),
            writes_xmm0: matches!(
                instruction.mnemonic(),
                Mnemonic::Vpcmpestrm | Mnemonic::Vpcmpestrm64 | Mnemonic::Vpcmpistrm
            ),
            memory: NativeMemory::None,
            reads: Vec::new(),
            writes: Vec::new(),
            writes_flags: instruction.rflags_modified() != 0,
            undefined: undefined_flags(instruction),
            // Load MXCSR for all vector instructions except AVX2, which has only integer
            // instructions. Some others do not need it either, but the cost is small.
            mxcsr: vex == Vex::Vector && !features.contains(&CpuidFeature::AVX2),
        };
        for op in 0..instruction.op_count() {
            match instruction.op_kind(op) {
                OpKind::Memory => {
                    let size = u16::try_from(instruction.memory_size().size()).expect("32 at most");
                    plan.memory = if writes(op) {
                        NativeMemory::Write(size)
                    } else {
                        NativeMemory::Read(size)
                    };
                }
                OpKind::Register => {
                    plan.assign_host_register(op, instruction.op_register(op), writes(op));
                }
                _ => {}
            }
        }
        plan.add_implicit_registers(instruction.mnemonic());
        plan
    }

    fn assign_host_register(&mut self, op: u32, register: Register, is_written: bool) {
        if register.is_gpr() {
            let (list, hosts) = if is_written {
                (&mut self.writes, [Register::RAX, Register::R9])
            } else {
                (&mut self.reads, [Register::R10, Register::R11])
            };
            let host = hosts[list.len()];
            list.push((register, host));
            self.moved
                .set_op_register(op, gpr_with_size(host, register.size()));
        } else {
            let first = if register.is_ymm() {
                Register::YMM1
            } else {
                Register::XMM1
            };
            let place = u32::try_from(self.vectors.len()).expect("four at most");
            self.moved.set_op_register(op, first + place);
            self.vectors.push(register_number(register));
        }
    }

    /// Adds the general registers that an instruction uses implicitly.
    fn add_implicit_registers(&mut self, mnemonic: Mnemonic) {
        use Mnemonic as M;
        match mnemonic {
            M::Vpcmpestri | M::Vpcmpestrm => {
                self.reads = vec![
                    (Register::EAX, Register::RAX),
                    (Register::EDX, Register::RDX),
                ];
            }
            M::Vpcmpestri64 | M::Vpcmpestrm64 => {
                self.reads = vec![
                    (Register::RAX, Register::RAX),
                    (Register::RDX, Register::RDX),
                ];
            }
            M::Mulx => self.reads.push((Register::RDX, Register::RDX)),
            _ => {}
        }
        if matches!(mnemonic, M::Vpcmpestri | M::Vpcmpestri64 | M::Vpcmpistri) {
            self.writes.push((Register::ECX, Register::RCX));
        }
    }

    /// Returns `op` with its register operands replaced by this instruction's. `op` must have been
    /// prepared for an instruction of the same shape.
    fn with_operands(&self, mut op: NativeOp) -> NativeOp {
        let guest = |list: &[(Register, Register)], n: usize| list.get(n).map(|pair| pair.0);
        op.gpr_in = [guest(&self.reads, 0), guest(&self.reads, 1)];
        (op.gpr_out, op.second_out) = (guest(&self.writes, 0), guest(&self.writes, 1));
        if let Run::Vex { vectors, .. } = &mut op.run {
            vectors[..self.vectors.len()].copy_from_slice(&self.vectors);
        }
        op
    }

    fn stub(&self) -> Result<Vec<u8>, IcedError> {
        const PLACES: [Register; 4] = [Register::RSI, Register::RDX, Register::RCX, Register::R8];
        let [flags, mxcsr, host_mxcsr] = [
            offset_of!(NativeIo, flags),
            offset_of!(NativeIo, mxcsr),
            offset_of!(NativeIo, host_mxcsr),
        ]
        .map(native_io_field);
        let mut a = Assembler::new();
        for (n, place) in (1..).zip(PLACES).take(self.vectors.len()) {
            load_ymm(&mut a, n, place)?;
        }
        for (n, &(_, host)) in self.reads.iter().enumerate() {
            let from = native_io_field(offset_of!(NativeIo, gpr) + 8 * n);
            a.load(Code::Mov_r64_rm64, host, from)?;
        }
        if self.mxcsr {
            swap_mxcsr(&mut a, host_mxcsr, mxcsr)?;
        }
        a.add(&self.moved)?;
        if self.mxcsr {
            swap_mxcsr(&mut a, mxcsr, host_mxcsr)?;
        }
        if self.writes_flags {
            a.add_without_operands(Code::Pushfq)?;
            a.add_with_memory_operand(Code::Pop_rm64, flags)?;
        }
        if self.undefined != 0 {
            let undefined = i32::try_from(self.undefined).expect("status flags");
            a.and_memory_with_mask(flags, !undefined)?;
        }
        let outs = [
            offset_of!(NativeIo, gpr_out),
            offset_of!(NativeIo, second_out),
        ];
        for (&(_, host), out) in self.writes.iter().zip(outs) {
            a.store(Code::Mov_rm64_r64, native_io_field(out), host)?;
        }
        if self.writes_xmm0 {
            store_ymm(&mut a, Register::R8, 0)?;
        }
        if self.writes_first {
            store_ymm(&mut a, Register::RSI, 1)?;
        }
        if !self.vectors.is_empty() {
            // Without VZEROUPPER, the host's SSE code would be slow from here on.
            a.add_without_operands(Code::VEX_Vzeroupper)?;
        }
        a.finish()
    }
}

/// Loads YMM`n` from the two halves of a register, which are stored separately.
fn load_ymm(a: &mut Assembler, n: u32, base: Register) -> Result<(), IcedError> {
    let (xmm, ymm) = (Register::XMM0 + n, Register::YMM0 + n);
    a.load(Code::VEX_Vmovups_xmm_xmmm128, xmm, memory_at_register(base))?;
    let upper = MemoryOperand::from(upper_half_location(base));
    let insert = Code::VEX_Vinsertf128_ymm_ymm_xmmm128_imm8;
    a.add(&Instruction::with4(insert, ymm, ymm, upper, 1)?)
}

fn store_ymm(a: &mut Assembler, base: Register, n: u32) -> Result<(), IcedError> {
    let (xmm, ymm) = (Register::XMM0 + n, Register::YMM0 + n);
    a.store(Code::VEX_Vmovups_xmmm128_xmm, memory_at_register(base), xmm)?;
    let upper = MemoryOperand::from(upper_half_location(base));
    let extract = Code::VEX_Vextractf128_xmmm128_ymm_imm8;
    a.add(&Instruction::with3(extract, upper, ymm, 1)?)
}

fn upper_half_location(base: Register) -> MemoryLocation {
    MemoryLocation {
        base,
        offset: UPPER,
    }
}

fn is_offered(instruction: &Instruction) -> bool {
    use CpuidFeature as F;
    instruction.encoding() == EncodingKind::VEX
        && instruction
            .cpuid_features()
            .iter()
            .all(|&feature| match feature {
                F::AVX | F::AVX2 | F::FMA | F::F16C | F::BMI1 | F::BMI2 => true,
                F::AES | F::PCLMULQDQ => host_supports(feature),
                _ => false,
            })
}

fn is_vector(instruction: &Instruction, op: u32) -> bool {
    instruction.op_kind(op) == OpKind::Register && !instruction.op_register(op).is_gpr()
}

/// Only the moves with "aligned" in their name require an aligned operand. Intel SDM volume 1,
/// 14.9.
fn alignment(instruction: &Instruction, memory: NativeMemory) -> u8 {
    use Mnemonic as M;
    match instruction.mnemonic() {
        M::Vmovaps
        | M::Vmovapd
        | M::Vmovdqa
        | M::Vmovntps
        | M::Vmovntpd
        | M::Vmovntdq
        | M::Vmovntdqa => u8::try_from(memory.size().max(1)).expect("32 at most"),
        _ => 1,
    }
}

/// The low part of the 64-bit `register` with `size` bytes, 4 or 8.
fn gpr_with_size(register: Register, size: usize) -> Register {
    let number = u32::from(register_number(register));
    match size {
        4 => Register::EAX + number,
        _ => Register::RAX + number,
    }
}

/// Offset from the lower half of a YMM register to its upper half.
const UPPER: usize = FxState::UPPER_OFFSET - FxState::XMM0;

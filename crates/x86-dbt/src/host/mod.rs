//! Executes guest instructions on the host's own units: integer arithmetic with the processor's
//! flags, and x87, MMX, SSE and AVX. The caller translates and checks addresses, copies operands to
//! and from [`NativeIo`], and raises #UD and #NM.
//!
//! The guest cannot choose the host's code. Only listed instructions are accepted, and they are
//! encoded again without guest addresses or general registers. An independent checker decodes each
//! stub, and no mapping is both writable and executable. Stubs cannot fault, because exceptions are
//! masked and evaluated afterwards. Each one restores the host's control words.
#![deny(unsafe_code)]

pub(crate) mod allow_list;
#[expect(unsafe_code, reason = "assembly on values, without memory or stack")]
pub(crate) mod alu;
#[expect(unsafe_code, reason = "maps executable memory")]
pub(crate) mod arena;
mod assembler;
#[expect(unsafe_code, reason = "calls assembled code")]
mod call;
mod check;
mod describe;
mod features;
pub(crate) mod flags;
#[expect(unsafe_code, reason = "registers fork handlers")]
pub(crate) mod fork;
mod fx_image;
mod fx_state;
mod io;
mod simd;
mod soft;
mod stub;
mod undefined;
mod vex;

use std::collections::HashMap;
use std::io::Error;

use iced_x86::{CpuidFeature, Instruction, InstructionInfoFactory};

use arena::Arena;
use call::Call;
use check::{FxArgs, Stub};
use describe::{Description, Operands, Shape};
use io::{FxKind, Run};
use soft::Soft;

pub(crate) use features::host_supports;
pub(crate) use fx_image::FxFormat;
pub(crate) use fx_state::{FCW_DEFAULT, MXCSR_DEFAULT, MXCSR_FLAGS, X87_EXCEPTIONS};
pub use fx_state::{FSW_B, FSW_ES, FxState, MXCSR_MASK};
pub use io::{NativeClass, NativeIo, NativeMemory, NativeOp, NativeOutcome};
pub(crate) use undefined::{rflags, undefined_flags};
pub(crate) use vex::Vex;

/// Why an instruction cannot run natively.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotNative {
    /// The instruction is not in the x87, MMX, SSE to SSE4.2, AES, PCLMULQDQ, SHA or GFNI families,
    /// or it is an integer instruction.
    #[error("not an x87, MMX or SSE instruction")]
    OtherFamily,
    /// The host's processor does not support this feature.
    #[error("the host lacks {0:?}")]
    HostLacks(CpuidFeature),
}

/// Prepares and executes instructions. Contains the stubs, but no guest state.
#[derive(Debug)]
pub struct NativeUnit {
    arena: Arena,
    prepared: HashMap<Shape, NativeOp>,
    factory: InstructionInfoFactory,
    /// Number of stubs that the checker has rejected.
    rejected: u64,
    offers_vex: bool,
}

impl NativeUnit {
    /// Creates a unit whose stubs use at most [`ARENA_BYTES`].
    ///
    /// # Errors
    ///
    /// If the host does not allow executable memory.
    pub fn new() -> Result<Self, Error> {
        Self::with_budget(ARENA_BYTES)
    }

    /// Creates a unit whose stubs use at most `bytes`, rounded up to whole pages.
    ///
    /// # Errors
    ///
    /// If the host does not allow executable memory.
    ///
    /// # Panics
    ///
    /// If `bytes` does not fit into 32 bits.
    pub fn with_budget(bytes: usize) -> Result<Self, Error> {
        Ok(Self {
            arena: Arena::new(bytes)?,
            prepared: HashMap::new(),
            factory: InstructionInfoFactory::new(),
            rejected: 0,
            offers_vex: false,
        })
    }

    /// Prepares `instruction`, decoded from 16-, 32- or 64-bit code, and describes it.
    ///
    /// This costs a hash lookup if a similar instruction was prepared before, else about 5 us. When
    /// the budget is used up, all earlier operations become [`NativeOutcome::Stale`].
    ///
    /// # Errors
    ///
    /// [`NotNative`] if the interpreter must emulate the instruction itself, or raise #UD.
    pub fn prepare(&mut self, instruction: &Instruction) -> Result<NativeOp, NotNative> {
        if let Some(soft) = Soft::from_instruction(instruction) {
            return Ok(soft_op(soft, instruction));
        }
        if !describe::is_native(instruction) {
            return Err(NotNative::OtherFamily);
        }
        let (moved, operands) = describe::move_operands(instruction);
        let shape = Shape::from_instruction(&moved);
        if let Some(op) = self.prepared.get(&shape) {
            return Ok(with_operands(*op, operands));
        }
        let features = instruction.cpuid_features();
        if let Some(&lacking) = features.iter().find(|&&feature| !host_supports(feature)) {
            return Err(NotNative::HostLacks(lacking));
        }
        let description = describe::describe(&mut self.factory, instruction, moved, operands);
        let op = self
            .assemble(&description, features)
            .ok_or(NotNative::OtherFamily)?;
        self.prepared.insert(shape, op);
        Ok(with_operands(op, operands))
    }

    /// Runs `op` on `state`, with the operands in `io`.
    ///
    /// The caller accesses memory and registers. It must check before the call that the memory
    /// operand can be read or written, because the call changes the state.
    #[inline]
    pub fn execute(&self, op: &NativeOp, state: &mut FxState, io: &mut NativeIo) -> NativeOutcome {
        if op.waits && state.x87_pending() {
            return NativeOutcome::Pending;
        }
        match op.run {
            Run::Xmm {
                stub,
                first,
                second,
                mxcsr,
            } => {
                let call = Call::Xmm(stub, (first, second));
                self.execute_call(op, call, mxcsr, state, io)
            }
            Run::Vex {
                stub,
                vectors,
                mxcsr,
            } => {
                io.flags = io.eflags & EFLAGS_ARITHMETIC;
                self.execute_call(op, Call::Vex(stub, vectors), mxcsr, state, io)
            }
            Run::Fx { stub, kind } => self.execute_fx(op, stub, kind, state, io),
            Run::Soft(soft) => soft.run(state, io),
        }
    }

    /// How many times the budget was used up. Operations prepared in an earlier generation are
    /// stale.
    #[must_use]
    pub(crate) fn generation(&self) -> u32 {
        self.arena.generation()
    }

    #[inline]
    fn execute_call(
        &self,
        op: &NativeOp,
        call: Call,
        mxcsr: bool,
        state: &mut FxState,
        io: &mut NativeIo,
    ) -> NativeOutcome {
        if mxcsr {
            self.execute_simd(op, call, state, io)
        } else {
            merge_flags_unless_stale(self.arena.call(call, io, state), op, io)
        }
    }

    fn execute_fx(
        &self,
        op: &NativeOp,
        stub: Stub<FxArgs>,
        kind: FxKind,
        state: &mut FxState,
        io: &mut NativeIo,
    ) -> NativeOutcome {
        if kind == FxKind::MmxSimd {
            return self.execute_mmx_simd(op, stub, state, io);
        }
        let (fop, fip, fdp) = (state.fop(), state.fip(), state.fdp());
        io.flags = io.eflags & EFLAGS_ARITHMETIC;
        if !self.arena.call_fx(stub, io, state) {
            return NativeOutcome::Stale;
        }
        if kind == FxKind::X87 {
            let fdp = if op.memory == NativeMemory::None {
                fdp
            } else {
                io.fdp
            };
            state.adopt_host_image(io.fop, io.fip, fdp);
        } else {
            state.adopt_host_image(fop, fip, fdp);
        }
        merge_eflags(op, io);
        let writes = matches!(op.memory, NativeMemory::Write(_));
        NativeOutcome::Done {
            store: !(writes && store_suppressed(state)),
        }
    }

    fn assemble(&mut self, d: &Description, features: &'static [CpuidFeature]) -> Option<NativeOp> {
        let code = match d.fx {
            Some(_) => stub::fx_stub(&d.plan),
            None => stub::xmm_stub(&d.plan),
        };
        let code = code.expect("a decoded instruction with moved operands can be encoded");
        Some(NativeOp {
            class: d.class,
            code: (d.plan.moved.code(), d.plan.moved.immediate8()),
            memory: d.memory,
            span: d.memory.size(),
            alignment: d.alignment,
            gpr_in: d.gpr_in,
            gpr_out: d.gpr_out,
            reads_flags: d.plan.reads_flags,
            writes_flags: d.plan.writes_flags,
            waits: d.waits,
            features,
            second_out: None,
            vex: None,
            run: match d.fx {
                Some(kind) => Run::Fx {
                    stub: self.check_and_install_stub(&code)?,
                    kind,
                },
                None => Run::Xmm {
                    stub: self.check_and_install_stub(&code)?,
                    first: 0,
                    second: 0,
                    mxcsr: d.plan.mxcsr,
                },
            },
        })
    }
}

/// The value of FOP for the x87 instruction in `bytes`: bits 2:0 of the escape byte (D8 to DF) and
/// the `ModRM` byte after it. Zero if there is no escape byte.
#[must_use]
pub fn x87_opcode(bytes: &[u8]) -> u16 {
    bytes
        .windows(2)
        .find(|pair| pair[0] & 0xf8 == 0xd8)
        .map_or(0, |pair| u16::from(pair[0] & 7) << 8 | u16::from(pair[1]))
}

fn soft_op(soft: Soft, instruction: &Instruction) -> NativeOp {
    let memory = soft.memory(instruction);
    let is_image = matches!(soft, Soft::Fxsave(_) | Soft::Fxrstor(_));
    NativeOp {
        code: (instruction.code(), 0),
        class: Soft::class(instruction),
        memory,
        span: if is_image { 512 } else { memory.size() },
        alignment: if is_image { 16 } else { 1 },
        gpr_in: [None; 2],
        gpr_out: (soft == Soft::FnstswAx).then_some(iced_x86::Register::AX),
        reads_flags: false,
        writes_flags: false,
        waits: soft.is_waiting_instruction(instruction),
        features: instruction.cpuid_features(),
        second_out: None,
        vex: None,
        run: Run::Soft(soft),
    }
}

/// Returns `op` with its register operands replaced by `operands`, so that another instruction can
/// reuse the same stub.
fn with_operands(mut op: NativeOp, operands: Operands) -> NativeOp {
    if let Some(gpr) = operands.gpr {
        op.gpr_in = op.gpr_in.map(|register| register.map(|_| gpr));
        op.gpr_out = op.gpr_out.map(|_| gpr);
    }
    if let Run::Xmm { first, second, .. } = &mut op.run {
        [*first, *second] = operands.xmm;
    }
    op
}

#[inline]
fn merge_flags_unless_stale(ran: bool, op: &NativeOp, io: &mut NativeIo) -> NativeOutcome {
    if !ran {
        return NativeOutcome::Stale;
    }
    merge_eflags(op, io);
    NativeOutcome::Done { store: true }
}

#[inline]
fn merge_eflags(op: &NativeOp, io: &mut NativeIo) {
    if op.writes_flags {
        io.eflags = io.eflags & !EFLAGS_ARITHMETIC | io.flags & EFLAGS_ARITHMETIC;
    }
}

/// Returns whether an unmasked exception raised by the instruction suppresses its store. Precision
/// exceptions do not, because they are reported after the result is stored (SDM volume 1, 8.5).
fn store_suppressed(state: &FxState) -> bool {
    const PRECISION: u16 = 1 << 5;
    state.fsw() & !state.fcw() & X87_EXCEPTIONS & !PRECISION != 0
}

/// The default size of a unit's stubs: 4 MiB, about 40,000 stubs.
pub(crate) const ARENA_BYTES: usize = 4 << 20;

/// CF, PF, AF, ZF, SF and OF.
const EFLAGS_ARITHMETIC: u64 = 0x8d5;

#[cfg(test)]
mod tests;

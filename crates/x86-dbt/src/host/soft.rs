//! The control instructions of x87, MMX and SSE, emulated in Rust.
//!
//! The environment formats are those of Intel SDM volume 1, figures 8-9 to 8-12; the FXSAVE image
//! is table 10-2.

use std::sync::atomic::{Ordering, fence};

use iced_x86::{Code, CodeSize, Instruction, Mnemonic, OpKind};

use super::describe::register_number;
use super::fx_image::FxFormat;
use super::fx_state::{FxState, MXCSR, X87_EXCEPTIONS};
use super::io::{NativeClass, NativeIo, NativeMemory, NativeOutcome};

/// A control instruction, which is emulated in Rust instead of running in a stub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Soft {
    /// WAIT, prefetches, FNENI and similar instructions, which do nothing apart from the checks for
    /// every instruction. This includes LFENCE and SFENCE, because the host already orders loads
    /// with loads and stores with stores.
    Nothing,
    /// MFENCE, which needs a real fence, because the host can also reorder a load before an earlier
    /// store.
    Fence,
    Fninit,
    Fnclex,
    Fldcw,
    Fnstcw,
    Fnstsw,
    FnstswAx,
    Fldenv(Environment),
    Fnstenv(Environment),
    Frstor(Environment),
    Fnsave(Environment),
    Fxsave(FxFormat),
    Fxrstor(FxFormat),
    Ldmxcsr,
    Stmxcsr,
    /// Numbers of the data and mask registers.
    Maskmovq(u8, u8),
    Maskmovdqu(u8, u8),
    /// VZEROUPPER, and the number of registers.
    ZeroUpper(usize),
    /// VZEROALL.
    ZeroAll(usize),
}

/// The parameters, besides the mode, that determine the layout of an x87 environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Environment {
    /// 32-bit operand size; otherwise 16-bit.
    wide: bool,
    /// Whether selectors are stored, which they are not in 64-bit code.
    selectors: bool,
}

impl Environment {
    fn from_instruction(instruction: &Instruction) -> Self {
        let wide = matches!(
            instruction.code(),
            Code::Fldenv_m28byte
                | Code::Fnstenv_m28byte
                | Code::Frstor_m108byte
                | Code::Fnsave_m108byte
        );
        Self {
            wide,
            selectors: instruction.code_size() != CodeSize::Code64,
        }
    }

    fn len(self) -> u16 {
        if self.wide { 28 } else { 14 }
    }

    /// Splits FIP or FDP into offset and selector. The selector is zero if this format does not
    /// store selectors.
    fn pointer(self, value: u64) -> Pointer {
        Pointer {
            offset: low32(value),
            selector: if self.selectors { selector(value) } else { 0 },
        }
    }
}

/// FIP or FDP outside 64-bit code.
#[derive(Clone, Copy)]
struct Pointer {
    offset: u32,
    selector: u16,
}

impl Pointer {
    /// Returns the linear address (selector * 16 + offset), which the real-mode x87 environment
    /// format stores.
    fn linear_address(self) -> u32 {
        (u32::from(self.selector) << 4).wrapping_add(self.offset)
    }

    fn from_parts(offset: u32, selector: u16) -> u64 {
        u64::from(selector) << 32 | u64::from(offset)
    }
}

impl Soft {
    /// The operation of `instruction`; `None` if it is not a control instruction.
    pub(super) fn from_instruction(instruction: &Instruction) -> Option<Self> {
        Some(match instruction.code() {
            Code::Wait | Code::Fneni | Code::Fndisi | Code::Fnsetpm => Self::Nothing,
            Code::Fninit => Self::Fninit,
            Code::Fnclex => Self::Fnclex,
            Code::Fldcw_m2byte => Self::Fldcw,
            Code::Fnstcw_m2byte => Self::Fnstcw,
            Code::Fnstsw_m2byte => Self::Fnstsw,
            Code::Fnstsw_AX => Self::FnstswAx,
            Code::Fldenv_m14byte | Code::Fldenv_m28byte => {
                Self::Fldenv(Environment::from_instruction(instruction))
            }
            Code::Fnstenv_m14byte | Code::Fnstenv_m28byte => {
                Self::Fnstenv(Environment::from_instruction(instruction))
            }
            Code::Frstor_m94byte | Code::Frstor_m108byte => {
                Self::Frstor(Environment::from_instruction(instruction))
            }
            Code::Fnsave_m94byte | Code::Fnsave_m108byte => {
                Self::Fnsave(Environment::from_instruction(instruction))
            }
            Code::Fxsave_m512byte | Code::Fxsave64_m512byte => {
                Self::Fxsave(FxFormat::from_instruction(instruction))
            }
            Code::Fxrstor_m512byte | Code::Fxrstor64_m512byte => {
                Self::Fxrstor(FxFormat::from_instruction(instruction))
            }
            Code::Ldmxcsr_m32 => Self::Ldmxcsr,
            Code::Stmxcsr_m32 => Self::Stmxcsr,
            Code::Maskmovq_rDI_mm_mm => {
                let (data, mask) = register_numbers(instruction);
                Self::Maskmovq(data, mask)
            }
            Code::Maskmovdqu_rDI_xmm_xmm => {
                let (data, mask) = register_numbers(instruction);
                Self::Maskmovdqu(data, mask)
            }
            _ if instruction.mnemonic() == Mnemonic::Mfence => Self::Fence,
            code if is_cache_control(code) => Self::Nothing,
            _ => return None,
        })
    }

    /// Like [`from_instruction`](Self::from_instruction), for a VEX-encoded instruction.
    pub(super) fn from_vex_instruction(instruction: &Instruction) -> Option<Self> {
        let count = if instruction.code_size() == CodeSize::Code64 {
            16
        } else {
            8
        };
        Some(match instruction.code() {
            Code::VEX_Vzeroupper => Self::ZeroUpper(count),
            Code::VEX_Vzeroall => Self::ZeroAll(count),
            Code::VEX_Vldmxcsr_m32 => Self::Ldmxcsr,
            Code::VEX_Vstmxcsr_m32 => Self::Stmxcsr,
            Code::VEX_Vmaskmovdqu_rDI_xmm_xmm => {
                let (data, mask) = register_numbers(instruction);
                Self::Maskmovdqu(data, mask)
            }
            _ => return None,
        })
    }

    pub(super) fn class(instruction: &Instruction) -> NativeClass {
        match instruction.code() {
            Code::Wait => NativeClass::Wait,
            Code::Fxsave_m512byte
            | Code::Fxsave64_m512byte
            | Code::Fxrstor_m512byte
            | Code::Fxrstor64_m512byte => NativeClass::Fxsr,
            Code::Ldmxcsr_m32 | Code::Stmxcsr_m32 | Code::Maskmovdqu_rDI_xmm_xmm => {
                NativeClass::Sse
            }
            Code::Maskmovq_rDI_mm_mm => NativeClass::Mmx,
            code if is_cache_control(code) => NativeClass::Plain,
            _ => NativeClass::X87,
        }
    }

    pub(super) fn memory(self, instruction: &Instruction) -> NativeMemory {
        match self {
            Self::Nothing if is_cache_line_flush(instruction.code()) => NativeMemory::Touch,
            Self::Nothing
            | Self::Fence
            | Self::Fninit
            | Self::Fnclex
            | Self::FnstswAx
            | Self::ZeroUpper(_)
            | Self::ZeroAll(_) => NativeMemory::None,
            Self::Fldcw => NativeMemory::Read(2),
            Self::Fnstcw | Self::Fnstsw => NativeMemory::Write(2),
            Self::Fldenv(environment) => NativeMemory::Read(environment.len()),
            Self::Fnstenv(environment) => NativeMemory::Write(environment.len()),
            Self::Frstor(environment) => NativeMemory::Read(environment.len() + 80),
            Self::Fnsave(environment) => NativeMemory::Write(environment.len() + 80),
            Self::Fxsave(format) => NativeMemory::Write(image_size(format)),
            Self::Fxrstor(format) => NativeMemory::Read(image_size(format)),
            Self::Ldmxcsr => NativeMemory::Read(4),
            Self::Stmxcsr => NativeMemory::Write(4),
            Self::Maskmovq(..) => NativeMemory::Masked(8),
            Self::Maskmovdqu(..) => NativeMemory::Masked(16),
        }
    }

    pub(super) fn is_waiting_instruction(self, instruction: &Instruction) -> bool {
        match self {
            Self::Nothing => instruction.code() == Code::Wait,
            Self::Fldcw | Self::Fldenv(_) | Self::Frstor(_) | Self::Maskmovq(..) => true,
            _ => false,
        }
    }

    /// Runs the operation.
    pub(super) fn run(self, state: &mut FxState, io: &mut NativeIo) -> NativeOutcome {
        match self {
            Self::Nothing => {}
            Self::Fence => fence(Ordering::SeqCst),
            Self::Fninit => state.fninit(),
            Self::Fnclex => state.set_fsw(state.fsw() & 0x7f00),
            Self::Fldcw => state.set_fcw(read_u16(io, 0)),
            Self::Fnstcw => write(io, 0, &state.fcw().to_le_bytes()),
            Self::Fnstsw => write(io, 0, &state.fsw().to_le_bytes()),
            Self::FnstswAx => io.gpr_out = u64::from(state.fsw()),
            Self::Fldenv(environment) => load_environment(state, io, environment),
            Self::Fnstenv(environment) => {
                store_environment(state, io, environment);
                state.set_fcw(state.fcw() | X87_EXCEPTIONS);
            }
            Self::Frstor(environment) => restore(state, io, environment),
            Self::Fnsave(environment) => {
                store_environment(state, io, environment);
                let at = usize::from(environment.len());
                (0..8).for_each(|i| write(io, at + 10 * i, &state.st(i)));
                state.fninit();
            }
            Self::Fxsave(format) => write(io, 0, &format.image(state)[..format.size()]),
            Self::Fxrstor(format) => return fxrstor(state, io, format),
            Self::Ldmxcsr => {
                if !state.set_mxcsr(read_u32(io, 0)) {
                    return NativeOutcome::ReservedMxcsr;
                }
            }
            Self::Stmxcsr => write(io, 0, &state.mxcsr().to_le_bytes()),
            Self::Maskmovq(data, mask) => {
                state.enter_mmx();
                let data = state.mm(usize::from(data));
                write(io, 0, &data.to_le_bytes());
                io.byte_mask = sign_bits(&state.mm(usize::from(mask)).to_le_bytes());
            }
            Self::Maskmovdqu(data, mask) => {
                write(io, 0, &state.xmm(usize::from(data)).to_le_bytes());
                io.byte_mask = sign_bits(&state.xmm(usize::from(mask)).to_le_bytes());
            }
            Self::ZeroUpper(count) => (0..count).for_each(|i| state.set_ymm_upper(i, 0)),
            Self::ZeroAll(count) => {
                for i in 0..count {
                    state.set_xmm(i, 0);
                    state.set_ymm_upper(i, 0);
                }
            }
        }
        NativeOutcome::Done { store: true }
    }
}

fn store_environment(state: &FxState, io: &mut NativeIo, environment: Environment) {
    let words = [state.fcw(), state.fsw(), state.ftw()];
    let (fip, fdp) = (
        environment.pointer(state.fip()),
        environment.pointer(state.fdp()),
    );
    let fop = u32::from(state.fop());
    if environment.wide {
        for (i, word) in words.into_iter().enumerate() {
            write_u32(io, 4 * i, 0xffff_0000 | u32::from(word));
        }
        let pointers = if io.real_mode {
            let [fip, fdp] = [fip.linear_address(), fdp.linear_address()];
            let (high_fip, high_fdp) = (fip >> 16 << 12 | fop, fdp >> 16 << 12);
            [
                0xffff_0000 | fip & 0xffff,
                high_fip,
                0xffff_0000 | fdp & 0xffff,
                high_fdp,
            ]
        } else {
            let [fcs, fds] = [fip, fdp].map(|pointer| u32::from(pointer.selector));
            [fip.offset, fcs | fop << 16, fdp.offset, fds | 0xffff_0000]
        };
        for (i, dword) in pointers.into_iter().enumerate() {
            write_u32(io, 12 + 4 * i, dword);
        }
    } else {
        for (i, word) in words.into_iter().enumerate() {
            write(io, 2 * i, &word.to_le_bytes());
        }
        let pointers = if io.real_mode {
            let [fip, fdp] = [fip.linear_address(), fdp.linear_address()];
            [fip, fip >> 4 & 0xf000 | fop, fdp, fdp >> 4 & 0xf000]
        } else {
            [
                fip.offset,
                fip.selector.into(),
                fdp.offset,
                fdp.selector.into(),
            ]
        };
        for (i, word) in pointers.into_iter().enumerate() {
            write(io, 6 + 2 * i, &word.to_le_bytes()[..2]);
        }
    }
}

fn load_environment(state: &mut FxState, io: &NativeIo, environment: Environment) {
    let step = if environment.wide { 4 } else { 2 };
    let [fcw, fsw, ftw] = [0, step, 2 * step].map(|at| read_u16(io, at));
    let (fip, fdp, fop) = if environment.wide {
        read_pointers_32(io)
    } else {
        read_pointers_16(io)
    };
    let kept = |pointer| {
        let Pointer { offset, selector } = environment.pointer(pointer);
        Pointer::from_parts(offset, selector)
    };
    state.set_top(top_from_fsw(fsw));
    state.set_fcw(fcw);
    state.set_fsw(fsw);
    state.set_ftw_abridged(abridge_tag_word(ftw));
    state.set_pointers(fop, kept(fip), kept(fdp));
}

fn read_pointers_32(io: &NativeIo) -> (u64, u64, u16) {
    if io.real_mode {
        let linear =
            |at| u64::from(read_u16(io, at)) | u64::from(read_u32(io, at + 4) & 0x0fff_f000) << 4;
        (linear(12), linear(20), read_u16(io, 16))
    } else {
        let pointer = |at| Pointer::from_parts(read_u32(io, at), read_u16(io, at + 4));
        (pointer(12), pointer(20), read_u16(io, 18))
    }
}

/// Reads the pointers from a 16-bit x87 environment. The 14-byte protected-mode format has no
/// opcode field.
fn read_pointers_16(io: &NativeIo) -> (u64, u64, u16) {
    if io.real_mode {
        let linear =
            |at| u64::from(read_u16(io, at)) | (u64::from(read_u16(io, at + 2)) & 0xf000) << 4;
        (linear(6), linear(10), read_u16(io, 8))
    } else {
        let pointer = |at| Pointer::from_parts(read_u16(io, at).into(), read_u16(io, at + 2));
        (pointer(6), pointer(10), 0)
    }
}

fn restore(state: &mut FxState, io: &NativeIo, environment: Environment) {
    load_environment(state, io, environment);
    let at = usize::from(environment.len());
    for i in 0..8 {
        state.set_st(i, read(io, at + 10 * i));
    }
}

fn fxrstor(state: &mut FxState, io: &NativeIo, format: FxFormat) -> NativeOutcome {
    if !state.set_mxcsr(read_u32(io, MXCSR)) {
        return NativeOutcome::ReservedMxcsr;
    }
    format.load_x87(state, &io.memory);
    format.load_xmm(state, &io.memory);
    NativeOutcome::Done { store: true }
}

/// Converts the full tag word: bit `i` is set if register `i` is not empty.
fn abridge_tag_word(ftw: u16) -> u8 {
    (0..8)
        .filter(|i| ftw >> (2 * i) & 3 != 3)
        .fold(0, |valid, i| valid | 1 << i)
}

fn sign_bits(bytes: &[u8]) -> u16 {
    bytes
        .iter()
        .enumerate()
        .fold(0, |mask, (i, byte)| mask | u16::from(byte >> 7) << i)
}

fn register_numbers(instruction: &Instruction) -> (u8, u8) {
    let mut registers = (0..instruction.op_count())
        .filter(|&op| instruction.op_kind(op) == OpKind::Register)
        .map(|op| register_number(instruction.op_register(op)));
    (registers.next().unwrap_or(0), registers.next().unwrap_or(0))
}

fn is_cache_line_flush(code: Code) -> bool {
    matches!(code, Code::Clflush_m8 | Code::Clflushopt_m8 | Code::Clwb_m8)
}

fn is_cache_control(code: Code) -> bool {
    is_cache_line_flush(code)
        || matches!(
            code,
            Code::Prefetchnta_m8
                | Code::Prefetcht0_m8
                | Code::Prefetcht1_m8
                | Code::Prefetcht2_m8
                | Code::Sfence
                | Code::Sfence_F9
                | Code::Sfence_FA
                | Code::Sfence_FB
                | Code::Sfence_FC
                | Code::Sfence_FD
                | Code::Sfence_FE
                | Code::Sfence_FF
                | Code::Lfence
                | Code::Lfence_E9
                | Code::Lfence_EA
                | Code::Lfence_EB
                | Code::Lfence_EC
                | Code::Lfence_ED
                | Code::Lfence_EE
                | Code::Lfence_EF
                | Code::Mfence
                | Code::Mfence_F1
                | Code::Mfence_F2
                | Code::Mfence_F3
                | Code::Mfence_F4
                | Code::Mfence_F5
                | Code::Mfence_F6
                | Code::Mfence_F7
        )
}

fn low32(value: u64) -> u32 {
    u32::try_from(value & 0xffff_ffff).expect("masked to 32 bits")
}

fn selector(pointer: u64) -> u16 {
    u16::try_from(pointer >> 32 & 0xffff).expect("masked to 16 bits")
}

/// The TOP field of a status word.
fn top_from_fsw(fsw: u16) -> u8 {
    fsw.to_le_bytes()[1] >> 3 & 7
}

fn read<const N: usize>(io: &NativeIo, at: usize) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.copy_from_slice(&io.memory[at..at + N]);
    bytes
}

fn read_u16(io: &NativeIo, at: usize) -> u16 {
    u16::from_le_bytes(read(io, at))
}

fn read_u32(io: &NativeIo, at: usize) -> u32 {
    u32::from_le_bytes(read(io, at))
}

fn write_u32(io: &mut NativeIo, at: usize, value: u32) {
    write(io, at, &value.to_le_bytes());
}

fn write(io: &mut NativeIo, at: usize, bytes: &[u8]) {
    io.memory[at..at + bytes.len()].copy_from_slice(bytes);
}

fn image_size(format: FxFormat) -> u16 {
    u16::try_from(format.size()).expect("416 bytes at most")
}

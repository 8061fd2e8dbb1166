//! The instructions that generated code may contain, for checkers of that code.
//!
//! Code generators must not use this list: a checker is only useful if it decides independently.

use iced_x86::{Code, CpuidFeature, EncodingKind, FlowControl, Instruction, Mnemonic, OpKind};

/// The registers that an instruction works on, besides the general ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub(crate) enum RegisterFile {
    /// General-purpose registers only.
    General,
    /// The XMM registers and MXCSR.
    Xmm,
    /// The YMM registers and MXCSR.
    Ymm,
    /// The x87 or MMX registers, and possibly those of `Xmm`.
    X87,
}

/// Returns the register file of a purely computational instruction, and `None` for any other
/// instruction.
///
/// A purely computational instruction does not branch, divide integers, use the stack, or change a
/// control word, a segment or the direction flag. It has at most one memory operand, which is
/// explicit and has at most 32 bytes. Note that BT, BTS, BTR and BTC add a register's bit offset to
/// the operand's address.
#[must_use]
pub(crate) fn register_file(i: &Instruction) -> Option<RegisterFile> {
    if i.flow_control() != FlowControl::Next || !(0..i.op_count()).all(|n| is_data_operand(i, n)) {
        return None;
    }
    let file = match i.encoding() {
        EncodingKind::Legacy | EncodingKind::VEX if is_integer(i) => {
            return Some(RegisterFile::General);
        }
        EncodingKind::Legacy if is_x87(i) => RegisterFile::X87,
        EncodingKind::Legacy => RegisterFile::Xmm,
        EncodingKind::VEX => RegisterFile::Ymm,
        _ => return None,
    };
    (i.cpuid_features().iter().all(is_vector_feature) && !is_control(i.mnemonic())).then_some(file)
}

fn is_data_operand(i: &Instruction, operand: u32) -> bool {
    match i.op_kind(operand) {
        OpKind::Register => {
            let it = i.op_register(operand);
            it.is_gpr() || it.is_xmm() || it.is_ymm() || it.is_mm() || it.is_st()
        }
        OpKind::Memory if i.mnemonic() == Mnemonic::Lea => true,
        OpKind::Memory => (1..=32).contains(&i.memory_size().size()) && !i.is_vsib(),
        kind => (OpKind::Immediate8..=OpKind::Immediate32to64).contains(&kind),
    }
}

fn is_integer(i: &Instruction) -> bool {
    use Mnemonic::*;
    match i.mnemonic() {
        Mov | Movzx | Movsx | Movsxd | Movbe | Movnti | Lea | Bswap => true,
        Xchg | Xadd | Cmpxchg | Cmpxchg8b | Cmpxchg16b | Mfence | Sfence => true,
        Add | Adc | Adcx | Adox | Sub | Sbb | Inc | Dec | Neg | Cmp | Mul | Imul | Mulx => true,
        And | Andn | Or | Xor | Not | Test | Crc32 => true,
        Shl | Sal | Shr | Sar | Shld | Shrd | Shlx | Shrx | Sarx => true,
        Rol | Ror | Rcl | Rcr | Rorx => true,
        Bt | Bts | Btr | Btc | Bsf | Bsr | Tzcnt | Lzcnt | Popcnt => true,
        Bextr | Blsi | Blsmsk | Blsr | Bzhi | Pdep | Pext => true,
        Cbw | Cwde | Cdqe | Cwd | Cdq | Cqo | Lahf | Sahf | Clc | Stc | Cmc => true,
        _ => {
            (Code::Seto_rm8..=Code::Setg_rm8).contains(&i.code())
                || (Code::Cmovo_r16_rm16..=Code::Cmovg_r64_rm64).contains(&i.code())
        }
    }
}

fn is_x87(i: &Instruction) -> bool {
    use CpuidFeature::{FPU, FPU287, FPU387, MMX};
    let mut features = i.cpuid_features().iter();
    features.any(|feature| matches!(feature, FPU | FPU287 | FPU387 | MMX))
        || (0..i.op_count()).any(|n| i.op_register(n).is_mm())
}

fn is_vector_feature(feature: &CpuidFeature) -> bool {
    use CpuidFeature::*;
    matches!(feature, FPU | FPU287 | FPU387 | CMOV | MMX)
        || matches!(feature, SSE | SSE2 | SSE3 | SSSE3 | SSE4_1 | SSE4_2)
        || matches!(
            feature,
            AES | PCLMULQDQ | SHA | GFNI | AVX | AVX2 | FMA | F16C
        )
}

/// Whether an instruction of an allowed family could unmask exceptions or reveal host addresses.
fn is_control(mnemonic: Mnemonic) -> bool {
    use Mnemonic::*;
    matches!(mnemonic, Ldmxcsr | Vldmxcsr | Stmxcsr | Vstmxcsr)
        || matches!(
            mnemonic,
            Fldcw | Fnstcw | Fldenv | Fnstenv | Frstor | Fnsave | Fninit
        )
}

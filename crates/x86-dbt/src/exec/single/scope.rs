//! Classifies instructions by whether they can be emulated with user-level state alone.

use crate::host::{NativeClass, NativeOp};
use iced_x86::{EncodingKind, FlowControl, Instruction, Mnemonic, OpKind};

/// The CPU state that is needed to emulate an instruction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequiredState {
    /// General registers, flags and memory.
    General,
    /// The x87, MMX and SSE registers, in addition to the general state.
    Vectors,
    /// State that [`InstructionUnit`](super::InstructionUnit) does not have, such as descriptor
    /// tables.
    Unsupported,
    /// The instruction raises #UD on every CPU.
    Invalid,
}

impl RequiredState {
    pub(super) fn of(i: &Instruction, native: Option<&NativeOp>) -> Self {
        match i.flow_control() {
            _ if i.is_invalid() => Self::Invalid,
            FlowControl::Exception => Self::Invalid,
            FlowControl::Interrupt | FlowControl::XbeginXabortXend => Self::Unsupported,
            _ if i.is_privileged() || loads_segment(i) || reads_system_state(i) => {
                Self::Unsupported
            }
            _ if i.encoding() != EncodingKind::Legacy => Self::Unsupported,
            _ if native.is_some_and(|op| op.class != NativeClass::Plain) => Self::Vectors,
            _ => Self::General,
        }
    }
}

fn loads_segment(i: &Instruction) -> bool {
    let to_segment = i.op0_kind() == OpKind::Register && i.op0_register().is_segment_register();
    to_segment && i.mnemonic() != Mnemonic::Push
        || matches!(
            i.mnemonic(),
            Mnemonic::Lds | Mnemonic::Les | Mnemonic::Lfs | Mnemonic::Lgs | Mnemonic::Lss
        )
        || i.is_jmp_far()
        || i.is_jmp_far_indirect()
        || i.is_call_far()
        || i.is_call_far_indirect()
        || matches!(
            i.mnemonic(),
            Mnemonic::Retf | Mnemonic::Iret | Mnemonic::Iretd | Mnemonic::Iretq
        )
}

fn reads_system_state(i: &Instruction) -> bool {
    matches!(
        i.mnemonic(),
        Mnemonic::Syscall
            | Mnemonic::Sysenter
            | Mnemonic::Cpuid
            | Mnemonic::Rdtsc
            | Mnemonic::Rdtscp
            | Mnemonic::Rdpmc
            | Mnemonic::Rdpid
            | Mnemonic::Rdpkru
            | Mnemonic::Wrpkru
            | Mnemonic::Rdfsbase
            | Mnemonic::Rdgsbase
            | Mnemonic::Wrfsbase
            | Mnemonic::Wrgsbase
            | Mnemonic::Xgetbv
            | Mnemonic::Xsave
            | Mnemonic::Xsave64
            | Mnemonic::Xsavec
            | Mnemonic::Xsavec64
            | Mnemonic::Xsaveopt
            | Mnemonic::Xsaveopt64
            | Mnemonic::Xrstor
            | Mnemonic::Xrstor64
            | Mnemonic::Sgdt
            | Mnemonic::Sidt
            | Mnemonic::Sldt
            | Mnemonic::Str
            | Mnemonic::Smsw
            | Mnemonic::Lar
            | Mnemonic::Lsl
            | Mnemonic::Verr
            | Mnemonic::Verw
            | Mnemonic::Vmcall
            | Mnemonic::Vmmcall
            | Mnemonic::Vmfunc
    )
}

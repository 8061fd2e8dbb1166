//! Checks a stub before it becomes executable, from its bytes and its calling convention alone.
//!
//! A stub is straight-line code that ends in RET. It accesses memory only through its arguments and
//! within their bounds, and preserves what the System V ABI requires: the callee-saved registers,
//! RSP, MXCSR, the x87 control word and an empty x87 stack.

use core::marker::PhantomData;
use core::mem::offset_of;

use iced_x86::{
    Code, Decoder, DecoderOptions, Instruction, InstructionInfo, InstructionInfoFactory, Mnemonic,
    OpAccess, OpKind, Register,
};

use crate::host::allow_list::{RegisterFile, register_file};
use crate::host::arena::{Arena, StubHandle};
use crate::host::{FxState, NativeIo, NativeUnit};

/// A calling convention. RDI always points to the [`NativeIo`].
pub(super) trait Convention {
    /// The arguments that point into the [`FxState`].
    const POINTERS: &[Register];
    /// The offsets from each of these pointers at which [`Self::SIZE`] bytes may be accessed.
    const OFFSETS: &[usize] = &[0];
    const SIZE: usize = 16;
}

/// Passes three XMM registers.
#[derive(Clone, Copy, Debug)]
pub(super) struct XmmArgs;

impl Convention for XmmArgs {
    const POINTERS: &[Register] = &[Register::RSI, Register::RDX, Register::RCX];
}

/// Passes four YMM registers, each in two halves.
#[derive(Clone, Copy, Debug)]
pub(super) struct VexArgs;

impl Convention for VexArgs {
    const POINTERS: &[Register] = &[Register::RSI, Register::RDX, Register::RCX, Register::R8];
    const OFFSETS: &[usize] = &[0, FxState::UPPER_OFFSET - FxState::XMM0];
}

/// Passes the whole FXSAVE image.
#[derive(Clone, Copy, Debug)]
pub(super) struct FxArgs;

impl Convention for FxArgs {
    const POINTERS: &[Register] = &[Register::RSI];
    const SIZE: usize = 512;
}

/// A stub that was checked for convention `C`. Only this module can create one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stub<C>(StubHandle, PhantomData<C>);

impl<C> Stub<C> {
    /// The address to call; `None` after a flush.
    #[inline]
    pub(super) fn resolve(self, arena: &Arena) -> Option<*const u8> {
        arena.resolve(self.0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Violation {
    #[error("an instruction is not on the allow-list")]
    Instruction,
    #[error("a memory operand is outside the arguments")]
    Memory,
    #[error("it does not preserve the host's state")]
    HostState,
}

impl Violation {
    fn fail_unless(self, holds: bool) -> Result<(), Self> {
        if holds { Ok(()) } else { Err(self) }
    }
}

impl NativeUnit {
    /// Checks `code` and makes it executable; `None` if it is rejected.
    pub(super) fn check_and_install_stub<C: Convention>(&mut self, code: &[u8]) -> Option<Stub<C>> {
        if let Err(violation) = validate_stub_code::<C>(code, &mut self.factory) {
            self.rejected += 1;
            // Log only when the count is a power of two, so that a guest cannot flood the host's
            // log with rejections.
            if self.rejected.is_power_of_two() {
                log::error!(
                    "the stub {code:02x?} is rejected: {violation}; please report this bug"
                );
            }
            if cfg!(any(debug_assertions, fuzzing)) {
                panic!("the stub {code:02x?} is rejected: {violation}");
            }
            return None;
        }
        let handle = self.arena.push(code).unwrap_or_else(|| {
            self.prepared.clear();
            self.arena.flush();
            self.arena
                .push(code)
                .expect("a stub is smaller than a page")
        });
        Some(Stub(handle, PhantomData))
    }
}

fn validate_stub_code<C: Convention>(
    code: &[u8],
    factory: &mut InstructionInfoFactory,
) -> Result<(), Violation> {
    let body = code.strip_suffix(&[0xc3]).ok_or(Violation::Instruction)?;
    let mut host = HostState::default();
    for i in Decoder::new(64, body, DecoderOptions::NONE) {
        let operand = host.operand::<C>(&i)?;
        host.track_instruction(&i, operand)?;
        host.write_registers(&i, factory.info(&i))?;
    }
    let is_changed = [host.mxcsr, host.fcw].contains(&ControlWord::Changed);
    Violation::HostState.fail_unless(!is_changed && !host.uses_x87 && !host.has_pushed)
}

/// The target of a memory operand.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operand {
    /// The operand is the guest's data, or the instruction has no memory operand.
    Data,
    Image,
    Flags,
    Mxcsr,
    HostMxcsr,
    HostFcw,
}

/// The fields of [`NativeIo`] that stubs use, with offset and size.
const FIELDS: [(usize, usize, Operand); 9] = [
    (offset_of!(NativeIo, memory), 32, Operand::Data),
    (offset_of!(NativeIo, gpr), 8, Operand::Data),
    (offset_of!(NativeIo, gpr) + 8, 8, Operand::Data),
    (offset_of!(NativeIo, gpr_out), 8, Operand::Data),
    (offset_of!(NativeIo, second_out), 8, Operand::Data),
    (offset_of!(NativeIo, flags), 8, Operand::Flags),
    (offset_of!(NativeIo, mxcsr), 4, Operand::Mxcsr),
    (offset_of!(NativeIo, host_mxcsr), 4, Operand::HostMxcsr),
    (offset_of!(NativeIo, host_fcw), 2, Operand::HostFcw),
];

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum ControlWord {
    #[default]
    Unsaved,
    /// The host's value is in the register, and also in the [`NativeIo`] field that saves it.
    Saved,
    Changed,
}

#[derive(Default)]
struct HostState {
    /// A bitmap of the general registers that were written.
    written: u16,
    mxcsr: ControlWord,
    fcw: ControlWord,
    uses_x87: bool,
    has_pushed: bool,
}

impl HostState {
    fn operand<C: Convention>(&self, i: &Instruction) -> Result<Operand, Violation> {
        if !i.op_kinds().any(|kind| kind == OpKind::Memory) {
            return Ok(Operand::Data);
        }
        let (base, size) = (i.memory_base(), i.memory_size().size());
        let is_at = |offset: usize| offset as u64 == i.memory_displacement64();
        let is_plain = i.memory_index() == Register::None && !i.has_segment_prefix();
        let has_bit_offset = matches!(
            i.mnemonic(),
            Mnemonic::Bt | Mnemonic::Bts | Mnemonic::Btr | Mnemonic::Btc
        );
        Violation::Memory
            .fail_unless(is_plain && !has_bit_offset && self.written >> base.number() & 1 == 0)?;
        if base == Register::RDI {
            let field = FIELDS
                .iter()
                .find(|field| is_at(field.0) && size <= field.1);
            return field.map(|field| field.2).ok_or(Violation::Memory);
        }
        let is_inside = C::OFFSETS.iter().copied().any(is_at) && size == C::SIZE;
        Violation::Memory.fail_unless(C::POINTERS.contains(&base) && is_inside)?;
        Ok(if size == FxArgs::SIZE {
            Operand::Image
        } else {
            Operand::Data
        })
    }

    fn track_instruction(&mut self, i: &Instruction, operand: Operand) -> Result<(), Violation> {
        use ControlWord::{Changed, Saved, Unsaved};
        use std::mem::replace;
        Violation::HostState.fail_unless(match (i.code(), operand) {
            (Code::Stmxcsr_m32, Operand::HostMxcsr) => replace(&mut self.mxcsr, Saved) != Changed,
            (Code::Ldmxcsr_m32, Operand::HostMxcsr) => replace(&mut self.mxcsr, Saved) != Unsaved,
            (Code::Ldmxcsr_m32, Operand::Mxcsr) => replace(&mut self.mxcsr, Changed) != Unsaved,
            (Code::Fnstcw_m2byte, Operand::HostFcw) => replace(&mut self.fcw, Saved) != Changed,
            // Reject FLDCW while the guest's x87 state is loaded, because it would raise the
            // guest's pending exception on the host.
            (Code::Fldcw_m2byte, Operand::HostFcw) => {
                replace(&mut self.fcw, Saved) != Unsaved && !self.uses_x87
            }
            (Code::Fxrstor64_m512byte, Operand::Image) => {
                self.uses_x87 = true;
                replace(&mut self.mxcsr, Changed) != Unsaved
                    && replace(&mut self.fcw, Changed) != Unsaved
            }
            (Code::Fxsave64_m512byte, Operand::Image) => self.uses_x87,
            (Code::Fninit, _) => replace(&mut self.uses_x87, false),
            (Code::Pushfq, _) | (Code::Push_rm64, Operand::Flags) => {
                !replace(&mut self.has_pushed, true)
            }
            (Code::Popfq, _) | (Code::Pop_rm64, Operand::Flags) => {
                replace(&mut self.has_pushed, false)
            }
            (Code::Stmxcsr_m32, Operand::Mxcsr) | (Code::And_rm64_imm32, Operand::Flags) => true,
            (_, Operand::Data) => {
                register_file(i).ok_or(Violation::Instruction)? != RegisterFile::X87
                    || self.uses_x87
            }
            _ => return Err(Violation::Memory),
        })
    }

    fn write_registers(
        &mut self,
        i: &Instruction,
        info: &InstructionInfo,
    ) -> Result<(), Violation> {
        use Register::{R12, RBP, RBX, RSP};
        for used in info.used_registers() {
            let register = used.register().full_register();
            if !register.is_gpr() || register == RSP && i.is_stack_instruction() {
                continue;
            }
            Violation::HostState
                .fail_unless(register < R12 && !matches!(register, RBX | RBP | RSP))?;
            if !matches!(used.access(), OpAccess::Read | OpAccess::CondRead) {
                self.written |= 1 << register.number();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::{describe, stub};

    fn validation_result<C: Convention>(code: &[u8]) -> Result<(), Violation> {
        validate_stub_code::<C>(code, &mut InstructionInfoFactory::new())
    }

    fn plan(guest: &[u8]) -> stub::Plan {
        let i = Decoder::new(64, guest, DecoderOptions::NONE).decode();
        let (moved, operands) = describe::move_operands(&i);
        describe::describe(&mut InstructionInfoFactory::new(), &i, moved, operands).plan
    }

    #[test]
    fn stub_with_an_inserted_forbidden_instruction_is_rejected() {
        let addps = stub::xmm_stub(&plan(b"\x0f\x58\xc1")).unwrap();
        assert_eq!(validation_result::<XmmArgs>(&addps), Ok(()));
        for (inserted, expected) in [
            (&b"\x0f\x05"[..], Violation::Instruction),    // syscall
            (b"\xeb\x00", Violation::Instruction),         // jmp
            (b"\xfd", Violation::Instruction),             // std
            (b"\x0f\xae\x17", Violation::Instruction),     // ldmxcsr [rdi]
            (b"\x66\x0f\xf7\xc1", Violation::Instruction), // maskmovdqu
            (b"\x64\x0f\x10\x07", Violation::Memory),      // movups xmm0, fs:[rdi]
            (b"\x67\x0f\x10\x07", Violation::Memory),      // movups xmm0, [edi]
            (b"\x0f\x10\x46\x10", Violation::Memory),      // movups xmm0, [rsi + 16]
            (b"\x41\x0f\x10\x00", Violation::Memory),      // movups xmm0, [r8]
            (b"\x0f\xab\x07", Violation::Memory),          // bts [rdi], eax
            (b"\x89\xc6", Violation::Memory),              // mov esi, eax
            (b"\x89\xc3", Violation::HostState),           // mov ebx, eax
            (b"\x9c", Violation::HostState),               // pushfq
            (b"\xd9\xe8", Violation::HostState),           // fld1
        ] {
            let code = [inserted, &addps].concat();
            assert_eq!(
                validation_result::<XmmArgs>(&code),
                Err(expected),
                "{inserted:x?}"
            );
        }
    }

    #[test]
    fn x87_stub_is_rejected_with_a_wrong_convention_or_a_missing_restore() {
        let fcomi = stub::fx_stub(&plan(b"\xdb\xf1")).unwrap();
        assert_eq!(validation_result::<FxArgs>(&fcomi), Ok(()));
        assert_eq!(validation_result::<XmmArgs>(&fcomi), Err(Violation::Memory));
        let mut at = 0;
        for i in Decoder::new(64, &fcomi, DecoderOptions::NONE) {
            let without = [&fcomi[..at], &fcomi[at + i.len()..]].concat();
            let is_harmless = matches!(i.mnemonic(), Mnemonic::Fcomi | Mnemonic::Fxsave64);
            assert_eq!(
                validation_result::<FxArgs>(&without).is_ok(),
                is_harmless,
                "{:?}",
                i.code()
            );
            at += i.len();
        }
    }
}

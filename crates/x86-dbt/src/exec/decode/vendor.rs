//! Encodings whose meaning depends on the processor's vendor.

use iced_x86::{Code, Decoder, DecoderOptions, Instruction, Mnemonic};

use crate::cpu::cpuid::Vendor;
use crate::exec::op::{Handler, Op, REP, REPNE};
use crate::exec::ops::{branch, far, interrupt};

/// Returns a decoder for guest code. In 64-bit code, an operand-size prefix gives a near branch a
/// 16-bit operand on AMD (APM volume 3, CALL (Near)), whereas Intel ignores it.
pub(crate) fn decoder(bytes: &[u8], rip: u64, code_bits: u32, vendor: Vendor) -> Decoder<'_> {
    let options = match (code_bits, vendor) {
        (64, Vendor::Amd) => DecoderOptions::AMD,
        _ => DecoderOptions::NONE,
    };
    Decoder::with_ip(code_bits, bytes, rip, options)
}

/// Returns the handler for an instruction that AMD executes differently than it is decoded.
pub(super) fn amd_handler(i: &Instruction, bytes: &[u8], op: &Op) -> Option<Handler> {
    // Only prefixes precede the opcode FF, and REX counts only as the last of them.
    let prefixes = bytes.iter().take_while(|&&byte| byte != 0xff);
    Some(match (i.mnemonic(), op.repeat) {
        // A repeat prefix replaces the condition.
        (Mnemonic::Loope, REPNE) => wide!(op.size, branch::loop_or_jcxz, { branch::LOOPNE }),
        (Mnemonic::Loopne, REP) => wide!(op.size, branch::loop_or_jcxz, { branch::LOOPE }),
        // REX.W widens the pushed words, but not the pointer.
        _ if i.code() == Code::Call_m1632 && prefixes.last()? & 0xf8 == 0x48 => {
            far::far_indirect::<u32, u64, true>
        }
        _ if is_register_prefetch(i.code()) && !op.has_memory => interrupt::ud,
        _ => return None,
    })
}

fn is_register_prefetch(code: Code) -> bool {
    matches!(
        code,
        Code::Reservednop_rm16_r16_0F0D
            | Code::Reservednop_rm32_r32_0F0D
            | Code::Reservednop_rm64_r64_0F0D
    )
}

//! Assembly trampolines that load and save the upper halves of the guest's YMM registers.
//!
//! The first unit that needs the upper halves loads them. From then on, exits from translated code
//! are redirected through this module, which saves them again. Programs without AVX therefore have
//! no overhead, and Rust code never runs while a register that it might use holds guest state.

use core::arch::naked_asm;
use core::mem::offset_of;

use crate::host::FxState;

use super::enter::{exit, interpret_entry, refill_entry};
use crate::memory::layout::Header;

macro_rules! save_upper {
    () => {
        concat!(
            "mov r15, [rsp + {fx}]\n",
            "vextractf128 [r15 + {upper} + 0], ymm0, 1\n vextractf128 [r15 + {upper} + 16], ymm1, 1\n",
            "vextractf128 [r15 + {upper} + 32], ymm2, 1\n vextractf128 [r15 + {upper} + 48], ymm3, 1\n",
            "vextractf128 [r15 + {upper} + 64], ymm4, 1\n vextractf128 [r15 + {upper} + 80], ymm5, 1\n",
            "vextractf128 [r15 + {upper} + 96], ymm6, 1\n vextractf128 [r15 + {upper} + 112], ymm7, 1\n",
            "vextractf128 [r15 + {upper} + 128], ymm8, 1\n vextractf128 [r15 + {upper} + 144], ymm9, 1\n",
            "vextractf128 [r15 + {upper} + 160], ymm10, 1\n vextractf128 [r15 + {upper} + 176], ymm11, 1\n",
            "vextractf128 [r15 + {upper} + 192], ymm12, 1\n vextractf128 [r15 + {upper} + 208], ymm13, 1\n",
            "vextractf128 [r15 + {upper} + 224], ymm14, 1\n vextractf128 [r15 + {upper} + 240], ymm15, 1\n",
            // Nonzero upper halves would slow down the host's SSE code.
            "vzeroupper\n",
            "mov qword ptr [rsp + {ymm_live}], 0\n",
            "lea r15, [rip + {leave}]\n mov [rsp + {exit}], r15\n",
            "lea r15, [rip + {call}]\n mov [rsp + {interpret}], r15\n",
            "lea r15, [rip + {fill}]\n mov [rsp + {refill}], r15\n",
        )
    };
}

/// Loads the guest's YMM registers. Translated code calls this before its first VEX-encoded vector
/// instruction. Clobbers S1 and the flags.
#[unsafe(naked)]
pub(super) unsafe extern "sysv64" fn load_ymm() {
    naked_asm!(
        // The return address is on the stack, so add 8 to all frame offsets.
        "mov r15, [rsp + {fx} + 8]",
        "cmp qword ptr [rsp + {xmm_live} + 8], 0", "jne 2f",
        "stmxcsr [rsp + {host_mxcsr} + 8]",
        "ldmxcsr [r15 + {mxcsr}]",
        "movaps xmm0, [r15 + {xmm} + 0]", "movaps xmm1, [r15 + {xmm} + 16]",
        "movaps xmm2, [r15 + {xmm} + 32]", "movaps xmm3, [r15 + {xmm} + 48]",
        "movaps xmm4, [r15 + {xmm} + 64]", "movaps xmm5, [r15 + {xmm} + 80]",
        "movaps xmm6, [r15 + {xmm} + 96]", "movaps xmm7, [r15 + {xmm} + 112]",
        "movaps xmm8, [r15 + {xmm} + 128]", "movaps xmm9, [r15 + {xmm} + 144]",
        "movaps xmm10, [r15 + {xmm} + 160]", "movaps xmm11, [r15 + {xmm} + 176]",
        "movaps xmm12, [r15 + {xmm} + 192]", "movaps xmm13, [r15 + {xmm} + 208]",
        "movaps xmm14, [r15 + {xmm} + 224]", "movaps xmm15, [r15 + {xmm} + 240]",
        "mov qword ptr [rsp + {xmm_live} + 8], 1",
        "2:",
        "vinsertf128 ymm0, ymm0, [r15 + {upper} + 0], 1", "vinsertf128 ymm1, ymm1, [r15 + {upper} + 16], 1",
        "vinsertf128 ymm2, ymm2, [r15 + {upper} + 32], 1", "vinsertf128 ymm3, ymm3, [r15 + {upper} + 48], 1",
        "vinsertf128 ymm4, ymm4, [r15 + {upper} + 64], 1", "vinsertf128 ymm5, ymm5, [r15 + {upper} + 80], 1",
        "vinsertf128 ymm6, ymm6, [r15 + {upper} + 96], 1", "vinsertf128 ymm7, ymm7, [r15 + {upper} + 112], 1",
        "vinsertf128 ymm8, ymm8, [r15 + {upper} + 128], 1", "vinsertf128 ymm9, ymm9, [r15 + {upper} + 144], 1",
        "vinsertf128 ymm10, ymm10, [r15 + {upper} + 160], 1", "vinsertf128 ymm11, ymm11, [r15 + {upper} + 176], 1",
        "vinsertf128 ymm12, ymm12, [r15 + {upper} + 192], 1", "vinsertf128 ymm13, ymm13, [r15 + {upper} + 208], 1",
        "vinsertf128 ymm14, ymm14, [r15 + {upper} + 224], 1", "vinsertf128 ymm15, ymm15, [r15 + {upper} + 240], 1",
        "mov qword ptr [rsp + {ymm_live} + 8], 1",
        "lea r15, [rip + {leave}]", "mov [rsp + {exit} + 8], r15",
        "lea r15, [rip + {call}]", "mov [rsp + {interpret} + 8], r15",
        "lea r15, [rip + {fill}]", "mov [rsp + {refill} + 8], r15",
        "ret",
        leave = sym exit_ymm,
        call = sym interpret_ymm,
        fill = sym refill_ymm,
        fx = const offset_of!(Header, fx),
        xmm = const FxState::XMM0,
        upper = const FxState::UPPER_OFFSET,
        mxcsr = const FxState::MXCSR_OFFSET,
        xmm_live = const offset_of!(Header, xmm_live),
        ymm_live = const offset_of!(Header, ymm_live),
        host_mxcsr = const offset_of!(Header, host_mxcsr),
        exit = const offset_of!(Header, exit),
        interpret = const offset_of!(Header, interpret),
        refill = const offset_of!(Header, refill),
    )
}

/// Replaces [`exit`] while the guest's YMM registers are loaded.
#[unsafe(naked)]
unsafe extern "sysv64" fn exit_ymm() {
    naked_asm!(
        save_upper!(),
        "jmp {leave}",
        leave = sym exit,
        call = sym interpret_entry,
        fill = sym refill_entry,
        fx = const offset_of!(Header, fx),
        upper = const FxState::UPPER_OFFSET,
        ymm_live = const offset_of!(Header, ymm_live),
        exit = const offset_of!(Header, exit),
        interpret = const offset_of!(Header, interpret),
        refill = const offset_of!(Header, refill),
    )
}

/// Replaces [`interpret_entry`] while the guest's YMM registers are loaded. Frame offsets include
/// an extra 8 for the return address.
#[unsafe(naked)]
unsafe extern "sysv64" fn interpret_ymm() {
    naked_asm!(
        save_upper!(),
        "jmp {call}",
        leave = sym exit,
        call = sym interpret_entry,
        fill = sym refill_entry,
        fx = const offset_of!(Header, fx) + 8,
        upper = const FxState::UPPER_OFFSET,
        ymm_live = const offset_of!(Header, ymm_live) + 8,
        exit = const offset_of!(Header, exit) + 8,
        interpret = const offset_of!(Header, interpret) + 8,
        refill = const offset_of!(Header, refill) + 8,
    )
}

/// Replaces [`refill_entry`] while the guest's YMM registers are loaded. It always reports failure,
/// because RSP always compares as below all ones. The access then goes to the interpreter, whose
/// trampoline saves the registers.
#[unsafe(naked)]
unsafe extern "sysv64" fn refill_ymm() {
    naked_asm!("cmp rsp, -1", "ret")
}

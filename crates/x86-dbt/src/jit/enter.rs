//! Assembly trampolines that enter translated code, exit from it, and call the interpreter from it.
//!
//! While translated code runs, RSP points to the frame's [`Header`], and all other general
//! registers hold guest or scratch values. Rust code runs only on the host stack from which `enter`
//! was called.

use core::arch::naked_asm;
use core::mem::offset_of;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::host::FxState;

use super::tlb_miss::{REUSES_ENTRY, WRITES};
use super::vectors::load_ymm;
use crate::exec::Cpu;
use crate::memory::entry_point::JumpEntry;
use crate::memory::layout::Header;
use crate::memory::target::Kind;
use crate::platform::Platform;

/// Returned by `interpret` to exit from translated code.
pub(super) const LEAVE: u64 = 1;
/// Returned by `interpret` to resume translated code.
pub(super) const RESUME: u64 = 0;

/// The function that `interpret_entry` calls, and its context. [`Header::call`] points to this
/// structure.
#[repr(C)]
pub(super) struct Call<'a, 'p> {
    /// Called with a pointer to this structure.
    pub(super) function: unsafe extern "sysv64" fn(*mut Self) -> u64,
    pub(super) cpu: *mut Cpu,
    pub(super) platform: &'a mut (dyn Platform + 'p),
    pub(super) panic: Option<Box<dyn Any + Send>>,
}

macro_rules! load_guest {
    () => {
        concat!(
            "mov r15, [rsp + {regs}]\n",
            "mov rax, [r15 + 13*8]\n mov [rsp + {spill_slots}], rax\n",
            "mov rax, [r15 + 14*8]\n mov [rsp + {spill_slots} + 8], rax\n",
            "mov rax, [r15 + 15*8]\n mov [rsp + {spill_slots} + 16], rax\n",
            "mov rax, [r15]\n mov rcx, [r15 + 8]\n mov rdx, [r15 + 16]\n mov rbx, [r15 + 24]\n",
            "mov r13, [r15 + 32]\n mov rbp, [r15 + 40]\n mov rsi, [r15 + 48]\n mov rdi, [r15 + 56]\n",
            "mov r8, [r15 + 64]\n mov r9, [r15 + 72]\n mov r10, [r15 + 80]\n mov r11, [r15 + 88]\n",
            "mov r12, [r15 + 96]\n",
        )
    };
}

/// Saves the XMM registers to the FXSAVE image at R15.
macro_rules! save_xmm {
    () => {
        concat!(
            ".irp i, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15\n",
            "movaps [r15 + {xmm} + 16 * \\i], xmm\\i\n",
            ".endr\n",
        )
    };
}

/// Saves the guest's registers to the `Cpu`. Preserves S0 (R14).
macro_rules! save_guest {
    () => {
        concat!(
            "mov r15, [rsp + {regs}]\n",
            "mov [r15], rax\n mov [r15 + 8], rcx\n mov [r15 + 16], rdx\n mov [r15 + 24], rbx\n",
            "mov [r15 + 32], r13\n mov [r15 + 40], rbp\n mov [r15 + 48], rsi\n mov [r15 + 56], rdi\n",
            "mov [r15 + 64], r8\n mov [r15 + 72], r9\n mov [r15 + 80], r10\n mov [r15 + 88], r11\n",
            "mov [r15 + 96], r12\n",
            "mov rax, [rsp + {spill_slots}]\n mov [r15 + 13*8], rax\n",
            "mov rax, [rsp + {spill_slots} + 8]\n mov [r15 + 14*8], rax\n",
            "mov rax, [rsp + {spill_slots} + 16]\n mov [r15 + 15*8], rax\n",
            // Save the x87 and XMM registers if they hold guest values.
            "cmp qword ptr [rsp + {xmm_live}], 0\n je 2f\n",
            "mov r15, [rsp + {fx}]\n",
            "cmp qword ptr [rsp + {xmm_live} + 8], 0\n je 4f\n",
            "fxsave64 [r15]\n fninit\n fldcw [rsp + {host_fcw}]\n",
            "mov qword ptr [rsp + {xmm_live} + 8], 0\n mov qword ptr [rsp + {xmm_live} + 16], 1\n",
            "jmp 5f\n",
            "4:\n",
            save_xmm!(),
            "stmxcsr [r15 + {mxcsr}]\n",
            "5:\n",
            "ldmxcsr [rsp + {host_mxcsr}]\n",
            "mov qword ptr [rsp + {xmm_live}], 0\n",
            "2:\n",
        )
    };
}

/// `naked_asm!` with the operands that `save_guest!` and `load_guest!` need.
macro_rules! asm_with_guest_offsets {
    ($($arguments:tt)*) => {
        naked_asm!(
            $($arguments)*
            regs = const offset_of!(Header, regs),
            spill_slots = const offset_of!(Header, spill_slots),
            fx = const offset_of!(Header, fx),
            xmm = const FxState::XMM0,
            mxcsr = const FxState::MXCSR_OFFSET,
            xmm_live = const offset_of!(Header, xmm_live),
            host_mxcsr = const offset_of!(Header, host_mxcsr),
            host_fcw = const offset_of!(Header, host_fcw),
        )
    };
}

/// Runs the translated code at `code`, using the frame at `header`, until it exits.
///
/// # Safety
///
/// `code` must be the entry point of a unit in the arena's current generation. The pointers in
/// `header` (`regs`, `fx` and `call`) must be valid, and must not be borrowed elsewhere until this
/// function returns.
#[unsafe(naked)]
pub(super) unsafe extern "sysv64" fn enter(header: *mut Header, code: *const u8) {
    naked_asm!(
        // Save the callee-saved registers, and align the host stack for calls back into Rust.
        "push rbx", "push rbp", "push r12", "push r13", "push r14", "push r15", "sub rsp, 8",
        "mov [rdi + {host_rsp}], rsp",
        "mov rsp, rdi",
        "mov r14, rsi",
        load_guest!(),
        "jmp r14",
        host_rsp = const offset_of!(Header, host_rsp),
        regs = const offset_of!(Header, regs),
        spill_slots = const offset_of!(Header, spill_slots),
    )
}

/// Saves the guest's registers and returns from `enter`. Translated code jumps here with the
/// guest's RIP in S0.
#[unsafe(naked)]
pub(super) unsafe extern "sysv64" fn exit() {
    asm_with_guest_offsets!(
        save_guest!(),
        "mov [rsp + {rip}], r14",
        "mov rsp, [rsp + {host_rsp}]",
        "add rsp, 8", "pop r15", "pop r14", "pop r13", "pop r12", "pop rbp", "pop rbx",
        "ret",
        rip = const offset_of!(Header, rip),
        host_rsp = const offset_of!(Header, host_rsp),
    )
}

/// Called by translated code to interpret the instruction that [`Header::site`] identifies.
#[unsafe(naked)]
pub(super) unsafe extern "sysv64" fn interpret_entry() {
    asm_with_guest_offsets!(
        // POP to memory computes its address after incrementing RSP.
        "pop qword ptr [rsp + {resume}]",
        save_guest!(),
        "mov rbx, rsp",
        "mov rdi, [rsp + {call}]",
        "mov rsp, [rsp + {host_rsp}]",
        "call [rdi]",
        "test eax, eax",
        "jne 3f",
        // Reload RSP, because the guest may have switched to an address space that uses a different
        // mapping of the frame.
        "mov rsp, [rbx + {base}]",
        load_guest!(),
        // Use RET rather than JMP, so that calls and returns stay paired in the host's return
        // predictor.
        "push qword ptr [rsp + {resume}]",
        "ret",
        "3:",
        "add rsp, 8", "pop r15", "pop r14", "pop r13", "pop r12", "pop rbp", "pop rbx",
        "ret",
        resume = const offset_of!(Header, resume),
        call = const offset_of!(Header, call),
        base = const offset_of!(Header, base),
        host_rsp = const offset_of!(Header, host_rsp),
    )
}

/// Called by translated code when a page is in neither way of the soft TLB. S0 holds the guest
/// address, and S1 holds the access flags defined in [`tlb_miss`](super::tlb_miss).
///
/// The result is returned in the flags. "Below" means that the page cannot be accessed, "equal"
/// that it is now in the first way, and "above" that it is in [`Header::one_shot_entry`]. Preserves
/// S0 and clobbers S1.
#[unsafe(naked)]
pub(super) unsafe extern "sysv64" fn refill_entry() {
    asm_with_guest_offsets!(
        "pop qword ptr [rsp + {resume}]",
        "mov [rsp + {refilled}], r15",
        "mov r15, [rsp + {xmm_live}]", "mov [rsp + {was_live}], r15",
        "mov r15, [rsp + {xmm_live} + 8]", "mov [rsp + {was_live} + 8], r15",
        save_guest!(),
        "mov rbx, rsp",
        "mov rdi, [rsp + {call}]",
        "mov rsi, r14",
        "mov rdx, [rsp + {refilled}]",
        "mov rsp, [rsp + {host_rsp}]",
        "call {refill}",
        "mov rsp, rbx",
        "mov [rsp + {refilled}], rax",
        load_guest!(),
        "cmp qword ptr [rsp + {was_live} + 8], 0", "jne 6f",
        "cmp qword ptr [rsp + {was_live}], 0", "je 7f",
        "call [rsp + {load_xmm}]", "jmp 7f",
        "6:", "call [rsp + {load_x87}]",
        "7:",
        "cmp qword ptr [rsp + {refilled}], 1",
        "push qword ptr [rsp + {resume}]",
        "ret",
        resume = const offset_of!(Header, resume),
        refilled = const offset_of!(Header, refilled),
        was_live = const offset_of!(Header, was_live),
        call = const offset_of!(Header, call),
        refill = sym refill,
        host_rsp = const offset_of!(Header, host_rsp),
        load_xmm = const offset_of!(Header, load_xmm),
        load_x87 = const offset_of!(Header, load_x87),
    )
}

/// Loads the guest's x87 and SSE state. Translated code calls this before its first x87
/// instruction. Clobbers S1 and the flags.
#[unsafe(naked)]
pub(super) unsafe extern "sysv64" fn load_x87() {
    naked_asm!(
        // The return address is on the stack, so add 8 to all frame offsets.
        "mov r15, [rsp + {fx} + 8]",
        "cmp qword ptr [rsp + {xmm_live} + 8], 0", "jne 2f",
        "stmxcsr [rsp + {host_mxcsr} + 8]",
        "jmp 3f",
        "2:",
        save_xmm!(),
        "stmxcsr [r15 + {mxcsr}]",
        "3:",
        "fnstcw [rsp + {host_fcw} + 8]",
        "fxrstor64 [r15]",
        "mov qword ptr [rsp + {xmm_live} + 8], 1", "mov qword ptr [rsp + {xmm_live} + 16], 1",
        "ret",
        fx = const offset_of!(Header, fx),
        xmm = const FxState::XMM0,
        mxcsr = const FxState::MXCSR_OFFSET,
        xmm_live = const offset_of!(Header, xmm_live),
        host_mxcsr = const offset_of!(Header, host_mxcsr),
        host_fcw = const offset_of!(Header, host_fcw),
    )
}

/// The assembly code addresses `x87_live` and `x87_saved` relative to `xmm_live`.
const _: () = assert!(
    offset_of!(Header, x87_live) == offset_of!(Header, xmm_live) + 8
        && offset_of!(Header, x87_saved) == offset_of!(Header, xmm_live) + 16
);

/// Loads the guest's XMM registers. Translated code calls this before its first SSE instruction.
/// Clobbers S1 and the flags.
#[unsafe(naked)]
pub(super) unsafe extern "sysv64" fn load_xmm() {
    naked_asm!(
        // The return address is on the stack, so add 8 to all frame offsets.
        "mov r15, [rsp + {fx} + 8]",
        "stmxcsr [rsp + {host_mxcsr} + 8]",
        "ldmxcsr [r15 + {mxcsr}]",
        ".irp i, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15",
        "movaps xmm\\i, [r15 + {xmm} + 16 * \\i]",
        ".endr",
        "mov qword ptr [rsp + {xmm_live} + 8], 1",
        "ret",
        fx = const offset_of!(Header, fx),
        xmm = const FxState::XMM0,
        mxcsr = const FxState::MXCSR_OFFSET,
        xmm_live = const offset_of!(Header, xmm_live),
        host_mxcsr = const offset_of!(Header, host_mxcsr),
    )
}

/// Runs translated code at `code` on `cpu` until it exits. A panic in the platform resumes
/// unwinding from here.
pub(super) fn run(cpu: &mut Cpu, platform: &mut dyn Platform, code: JumpEntry) {
    let mut call = Call {
        function: interpret,
        cpu,
        platform,
        panic: None,
    };
    let at = &raw mut call;
    // SAFETY: `cpu` was made from a live reference, which is not used again before `enter` has
    // returned.
    let cpu = unsafe { &mut *call.cpu };
    let regs = cpu.regs.as_mut_ptr();
    let fx = cpu.fx.as_mut_ptr();
    let header = cpu.tlb.frame.header();
    header.regs = regs;
    header.fx = fx;
    header.call = at.cast();
    header.exit = exit as *const () as usize;
    header.interpret = interpret_entry as *const () as usize;
    header.load_xmm = load_xmm as *const () as usize;
    header.load_x87 = load_x87 as *const () as usize;
    header.load_ymm = load_ymm as *const () as usize;
    header.hook_cpu = call.cpu.cast();
    header.refill = refill_entry as *const () as usize;
    let header = cpu.tlb.frame.base().cast::<Header>();
    // SAFETY: `code` belongs to the arena's current generation. Flushed code is never resumed: a
    // flush either invalidates all blocks, which `Cpu::interpret` checks, or happens in
    // `Cpu::host_code`, which returns new code. The header's pointers were set above.
    unsafe { enter(header, code.address()) };
    if let Some(panic) = call.panic {
        resume_unwind(panic);
    }
}

/// Interprets one instruction on behalf of translated code. Catches panics, because they must not
/// unwind through translated code.
unsafe extern "sysv64" fn interpret(call: *mut Call<'_, '_>) -> u64 {
    // SAFETY: `run` put the address of its own `Call` into the header, and waits in `enter`.
    let call = unsafe { &mut *call };
    // `refill` has panicked and reported a miss. Exit, so that `run` can resume the panic.
    if call.panic.is_some() {
        return LEAVE;
    }
    // SAFETY: `run` made `call.cpu` from a live reference, which it does not use while it waits in
    // `enter`.
    let cpu = unsafe { &mut *call.cpu };
    let platform = &mut *call.platform;
    match catch_unwind(AssertUnwindSafe(|| cpu.interpret(platform))) {
        Ok(leave) => {
            if leave {
                LEAVE
            } else {
                RESUME
            }
        }
        Err(panic) => {
            call.panic = Some(panic);
            LEAVE
        }
    }
}

/// Fills the soft TLB on behalf of translated code, if that is possible without the interpreter.
/// Catches panics, because they must not unwind through translated code.
unsafe extern "sysv64" fn refill(call: *mut Call<'_, '_>, linear: u64, access: u64) -> u64 {
    // SAFETY: `run` put the address of its own `Call` into the header, and waits in `enter`.
    let call = unsafe { &mut *call };
    // SAFETY: `call.cpu` is valid, and nothing else uses the vCPU while `run` waits.
    let cpu = unsafe { &mut *call.cpu };
    let kind = match access & WRITES {
        0 => Kind::Read,
        _ => Kind::Write,
    };
    let reuses_entry = access & REUSES_ENTRY != 0;
    match catch_unwind(AssertUnwindSafe(|| {
        cpu.sync_ring_from_frame();
        cpu.refill(linear, kind, reuses_entry)
    })) {
        Ok(refilled) => refilled as u64,
        Err(panic) => {
            call.panic = Some(panic);
            0
        }
    }
}

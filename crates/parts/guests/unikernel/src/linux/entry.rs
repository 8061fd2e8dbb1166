//! Transitions between the program and the kernel. Both run in ring 0 and use the same memory, but
//! each has its own stack.
#![expect(unsafe_code, reason = "where the processor enters, and how it leaves")]

use alloc::sync::Arc;
use core::arch::{asm, global_asm};
use core::ptr::{from_ref, null_mut};
use core::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};

use syscalls::Sysno;

use super::hardware::INTERRUPTIBLE;
use super::task::Task;
use crate::descriptors::install_nested_handler;
use crate::processor::{read_msr, write_msr};

/// A thread's registers during a system call.
#[repr(C, align(16))]
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Registers {
    pub(super) xmm: [u128; 16],
    pub(super) r15: usize,
    pub(super) r14: usize,
    pub(super) r13: usize,
    pub(super) r12: usize,
    pub(super) rbp: usize,
    pub(super) rbx: usize,
    pub(super) r9: usize,
    pub(super) r8: usize,
    pub(super) r10: usize,
    pub(super) rdx: usize,
    pub(super) rsi: usize,
    pub(super) rdi: usize,
    pub(super) rax: usize,
    /// The address at which the thread resumes. RCX and R11 are not saved, because system calls
    /// clobber them, as on Linux.
    pub(super) rip: usize,
    pub(super) flags: usize,
    pub(super) rsp: usize,
}

/// Installs the kernel's entry points for SYSCALL and for page faults.
///
/// `call` handles a system call. `fault` receives the faulting address and whether the access was a
/// write, and returns whether the program can continue.
pub(super) fn install(
    call: extern "C" fn(&mut Registers, &Arc<Task>),
    fault: extern "C" fn(usize, bool) -> bool,
) {
    SYSCALL_HANDLER.store(call as *mut (), Ordering::Relaxed);
    FAULT_HANDLER.store(fault as *mut (), Ordering::Relaxed);
    // SAFETY: this write only enables the SYSCALL instruction.
    unsafe { write_msr(EFER, read_msr(EFER) | SYSCALL_ENABLED) };
    // SAFETY: SYSCALL will load the image's own segment selectors, which are already in use.
    unsafe { write_msr(STAR, 0x08 << 32) };
    // SAFETY: `unikernel_system_call` is a valid SYSCALL entry point.
    unsafe { write_msr(LSTAR, &raw const unikernel_system_call as u64) };
    // SAFETY: the mask only makes SYSCALL clear the interrupt and direction flags.
    unsafe { write_msr(FMASK, 1 << 9 | 1 << 10) };
    // SAFETY: `unikernel_program_fault` handles an exception that pushes an error code.
    unsafe { install_nested_handler(PAGE_FAULT, &raw const unikernel_program_fault) };
}

/// Runs a thread of the program with these registers, until `leave`. System calls receive `task`.
pub(super) fn enter(registers: &Registers, task: &Arc<Task>) {
    // SAFETY: the program is not isolated and has to be trusted. It enters the kernel through
    // system calls and faults.
    unsafe { unikernel_enter(registers, from_ref(task).cast()) };
}

/// Makes the current thread return from `enter`. `registers` is the frame of the current system
/// call.
///
/// # Safety
///
/// The stack frames between `enter` and this call are discarded, so they must hold no value that
/// needs to be dropped.
pub(super) unsafe fn leave(registers: *const Registers) -> ! {
    // SAFETY: a system call's registers are saved directly below the stack frame of `enter`.
    unsafe { unikernel_leave(registers.wrapping_add(1).addr()) }
}

/// Calls `sched_yield` on behalf of the interrupted program. This lets other threads run, and then
/// delivers pending signals.
pub(super) fn yield_for_program() {
    // SAFETY: the system call clobbers only the registers listed here.
    unsafe {
        asm!("syscall", inout("rax") Sysno::sched_yield as usize => _, out("rcx") _, out("r11") _);
    }
}

/// Returns whether the address is in the kernel's code.
pub(super) fn is_kernel_address(address: usize) -> bool {
    const IMAGE_START: usize = 0x20_0000;
    (IMAGE_START..(&raw const unikernel_image_end).addr()).contains(&address)
}

/// The kernel stack pointer of the running program thread. The SYSCALL entry code switches to it.
static KERNEL_STACK: AtomicUsize = AtomicUsize::new(0);
/// Temporary storage for the program's stack pointer.
static PROGRAM_STACK: AtomicUsize = AtomicUsize::new(0);

/// The handlers that were passed to [`install`].
static SYSCALL_HANDLER: AtomicPtr<()> = AtomicPtr::new(null_mut());
static FAULT_HANDLER: AtomicPtr<()> = AtomicPtr::new(null_mut());

global_asm!(
    r#"
    .pushsection .text.unikernel_system_call, "ax", @progbits
    .balign 16
    .globl unikernel_system_call
    unikernel_system_call:
    mov [rip + {program_stack}], rsp
    mov rsp, [rip + {stack}]
    push [rip + {program_stack}]
    push r11
    push rcx
    push rax
    push rdi
    push rsi
    push rdx
    push r10
    push r8
    push r9
    push rbx
    push rbp
    push r12
    push r13
    push r14
    push r15
    sub rsp, 256
    .irp number, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15
    movaps [rsp + 16 * \number], xmm\number
    .endr
    mov rdi, rsp
    mov rsi, [rsp + 384] # the task, from unikernel_enter
    call [rip + {call}]
    2:
    .irp number, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15
    movaps xmm\number, [rsp + 16 * \number]
    .endr
    add rsp, 256
    pop r15
    pop r14
    pop r13
    pop r12
    pop rbp
    pop rbx
    pop r9
    pop r8
    pop r10
    pop rdx
    pop rsi
    pop rdi
    pop rax
    pop rcx
    pop r11
    lea r11, [rsp + 8]
    mov [rip + {stack}], r11
    cmp byte ptr [rip + {interruptible}], 0
    pop rsp
    je 3f
    sti # takes effect after the jump
    3:
    jmp rcx

    .balign 16
    .globl unikernel_enter
    unikernel_enter:
    push rbx
    push rbp
    push r12
    push r13
    push r14
    push r15
    push rsi
    # Enter the program through the system call return path.
    sub rsp, 384
    mov rsi, rdi
    mov rdi, rsp
    mov ecx, 48
    cld
    rep movsq
    jmp 2b

    .globl unikernel_leave
    unikernel_leave:
    lea rsp, [rdi + 8]
    pop r15
    pop r14
    pop r13
    pop r12
    pop rbp
    pop rbx
    ret

    .balign 16
    .globl unikernel_program_fault
    unikernel_program_fault:
    push rax
    push rcx
    push rdx
    push rsi
    push rdi
    push r8
    push r9
    push r10
    push r11
    push rbx
    mov rsi, [rsp + 80] # the error code: bit 1 is set for a write
    shr esi
    and esi, 1
    mov rdi, cr2
    mov rbx, rsp
    sub rsp, 256
    and rsp, -16
    .irp number, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15
    movaps [rsp + 16 * \number], xmm\number
    .endr
    cld
    call [rip + {fault}]
    .irp number, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15
    movaps xmm\number, [rsp + 16 * \number]
    .endr
    mov rsp, rbx
    test al, al
    pop rbx
    pop r11
    pop r10
    pop r9
    pop r8
    pop rdi
    pop rsi
    pop rdx
    pop rcx
    pop rax
    jz unikernel_exceptions + 14 * 16
    add rsp, 8
    iretq
    .popsection
    "#,
    stack = sym KERNEL_STACK,
    program_stack = sym PROGRAM_STACK,
    interruptible = sym INTERRUPTIBLE,
    call = sym SYSCALL_HANDLER,
    fault = sym FAULT_HANDLER,
);

unsafe extern "C" {
    static unikernel_system_call: u8;
    static unikernel_program_fault: u8;
    /// The end of the image, from the linker script.
    static unikernel_image_end: u8;
    fn unikernel_enter(registers: &Registers, task: *const ());
    fn unikernel_leave(stack: usize) -> !;
}

const PAGE_FAULT: usize = 14;
// Model-specific registers. SDM volume 4, table 2-2.
const EFER: u32 = 0xc000_0080;
const SYSCALL_ENABLED: u64 = 1;
const STAR: u32 = 0xc000_0081;
const LSTAR: u32 = 0xc000_0082;
const FMASK: u32 = 0xc000_0084;

//! Interrupt handling.
//!
//! A unikernel needs interrupts only to sleep until there is work. They stay disabled while it
//! runs, unless threads are preemptive or a Linux program has armed a timer. A thread that wakes up
//! must check for itself which event has occurred.
#![expect(
    unsafe_code,
    reason = "registers of the local APIC, and where the processor enters"
)]

use core::arch::global_asm;
use core::arch::x86_64::__cpuid;
use core::ptr::with_exposed_provenance_mut;
use core::sync::atomic::{AtomicBool, Ordering};

use crate::descriptors::install_handlers;
use crate::processor::{out8, sleep, write_msr};
use crate::time::Instant;

/// Enables the local APIC, and disables the legacy PICs.
pub(crate) fn install() {
    // SAFETY: the entry points below are consecutive.
    unsafe { install_handlers(FIRST_VECTOR, VECTOR_COUNT, &raw const unikernel_interrupts) };
    for port in [PIC_MASK, SECOND_PIC_MASK] {
        // SAFETY: masking the interrupts of a PIC does not modify memory.
        unsafe { out8(port, 0xff) };
    }
    write_apic(SPURIOUS, ENABLED | (FIRST_VECTOR + VECTOR_COUNT - 1) as u32);
    // CPUID.1:ECX bit 24 indicates the TSC-deadline timer mode.
    let has_tsc_deadline = __cpuid(1).ecx >> 24 & 1 != 0;
    HAS_TSC_DEADLINE.store(has_tsc_deadline, Ordering::Relaxed);
    let mode = if has_tsc_deadline {
        TSC_DEADLINE_MODE
    } else {
        0
    };
    write_apic(DIVIDE, DIVIDE_BY_1);
    write_apic(LVT_TIMER, mode | u32::from(TIMER_VECTOR));
    #[cfg(feature = "preemptive")]
    set_timer(Instant::now() + TIME_SLICE);
    enable_if_preemptive();
}

/// Sleeps until a device has an event, or until `deadline`. It may return earlier: callers must
/// check whether their condition holds.
pub fn wait(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => set_timer(deadline),
        None => stop_timer(),
    }
    sleep();
    #[cfg(feature = "preemptive")]
    set_timer(Instant::now() + TIME_SLICE);
}

/// Disables interrupts; returns whether they were enabled.
#[cfg(any(feature = "threads", feature = "block"))]
pub(crate) fn disable() -> bool {
    cfg!(feature = "preemptive") && crate::processor::interrupts_off()
}

/// Re-enables interrupts if `were_enabled` is set.
pub(crate) fn restore(were_enabled: bool) {
    if were_enabled {
        crate::processor::interrupts_on();
    }
}

/// Enables interrupts while a thread runs, if threads are preemptive.
pub(crate) fn enable_if_preemptive() {
    restore(cfg!(feature = "preemptive"));
}

fn stop_timer() {
    if HAS_TSC_DEADLINE.load(Ordering::Relaxed) {
        // SAFETY: the register only affects the timer.
        unsafe { write_msr(TSC_DEADLINE, 0) };
    } else {
        write_apic(INITIAL_COUNT, 0);
    }
}

/// Sets the timer to interrupt at `deadline`, or immediately if that is past.
pub(crate) fn set_timer(deadline: Instant) {
    if HAS_TSC_DEADLINE.load(Ordering::Relaxed) {
        // Write at least 1, because a deadline of 0 disarms the timer.
        // SAFETY: the register only affects the timer.
        unsafe { write_msr(TSC_DEADLINE, deadline.tsc().max(1)) };
    } else {
        // If CPUID leaf 0x15 reports no crystal frequency, assume a 1 GHz APIC timer, as
        // hypervisors provide.
        let left = deadline - Instant::now();
        let hz = match __cpuid(0).eax {
            0x15.. => __cpuid(0x15).ecx,
            _ => 0,
        };
        let hz = if hz == 0 { 1_000_000_000 } else { hz };
        let count = left.as_nanos() * u128::from(hz) / 1_000_000_000;
        write_apic(
            INITIAL_COUNT,
            u32::try_from(count).unwrap_or(u32::MAX).max(1),
        );
    }
}

/// Returns the MSI address and data that deliver `vector` to this CPU. See SDM volume 3, 12.11.
#[cfg(feature = "virtio")]
pub(crate) fn msi_message(vector: u8) -> (u64, u32) {
    (APIC as u64, vector.into())
}

/// Routes `input` of the first I/O APIC to `vector` on this CPU, triggered on the rising edge.
/// Returns `false` if there is no such input. See 82093AA I/O APIC, 3.2.
#[cfg(feature = "virtio")]
pub(crate) fn route_irq(input: u8, vector: u8) -> bool {
    const VERSION: u32 = 1;
    const FIRST_ENTRY: u32 = 0x10;
    let select = with_exposed_provenance_mut::<u32>(IO_APIC);
    let window = with_exposed_provenance_mut::<u32>(IO_APIC + 0x10);
    // SAFETY: the I/O APIC exists if a device uses one of its inputs, and is mapped as a device.
    unsafe { select.write_volatile(VERSION) };
    // SAFETY: the I/O APIC's registers exist and are mapped as device memory.
    let last = unsafe { window.read_volatile() } >> 16 & 0xff;
    if u32::from(input) > last {
        return false;
    }
    let entry = FIRST_ENTRY + u32::from(input) * 2;
    // Route to APIC ID 0. Write the low half last, because it unmasks the input.
    for (register, value) in [(entry + 1, 0), (entry, vector.into())] {
        // SAFETY: the I/O APIC's registers exist and are mapped as device memory.
        unsafe { select.write_volatile(register) };
        // SAFETY: the I/O APIC's registers exist and are mapped as device memory.
        unsafe { window.write_volatile(value) };
    }
    true
}

/// Dispatches an interrupt. `rip` is the address of the interrupted instruction.
extern "C" fn handle_interrupt(vector: u64, rip: usize) {
    #[cfg(feature = "paging")]
    if vector == crate::paging::PAGED_FAULT {
        return crate::paging::handle_page_fault(crate::processor::fault_address() as usize);
    }
    // A spurious interrupt must not get an EOI.
    if vector != (FIRST_VECTOR + VECTOR_COUNT - 1) as u64 {
        write_apic(EOI, 0);
    }
    if vector != u64::from(TIMER_VECTOR) {
        return;
    }
    #[cfg(feature = "linux")]
    if crate::linux::handle_timer_interrupt(rip) {
        return;
    }
    #[cfg(not(feature = "linux"))]
    let _ = rip;
    #[cfg(feature = "preemptive")]
    crate::scheduler::preempt();
}

fn write_apic(register: usize, value: u32) {
    let register = with_exposed_provenance_mut::<u32>(APIC + register);
    // SAFETY: the local APIC exists, and is mapped as a device.
    unsafe { register.write_volatile(value) };
}

// The entry stubs move the interrupt frame from the IST stack to the interrupted thread's stack,
// below its 128-byte red zone. The frame thus survives a context switch in the handler.
global_asm!(
    r#"
    .pushsection .text.unikernel_interrupts, "ax", @progbits
    .balign 16
    unikernel_interrupts:
    .irp vector, 32,33,34,35,36,37,38,39,40,41,42,43,44,45,46,47
    .balign 16
    push rax
    push \vector
    jmp 1f
    .endr
    .globl unikernel_interrupted
    unikernel_interrupted:
    1:
    mov rax, rsp # vector, RAX, RIP, CS, RFLAGS, RSP, SS
    mov rsp, [rax + 40]
    sub rsp, 128
    and rsp, -16
    push [rax + 48]
    push [rax + 40]
    push [rax + 32]
    push [rax + 24]
    push [rax + 16]
    push [rax + 8]
    push rcx
    push rdx
    push rsi
    push rdi
    push r8
    push r9
    push r10
    push r11
    push rbx
    mov rbx, rsp
    mov rdi, [rax]
    mov rsi, [rax + 16]
    sub rsp, 520 # 15 words are above.
    fxsave64 [rsp]
    cld
    call {handle_interrupt}
    fxrstor64 [rsp]
    mov rsp, rbx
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
    iretq
    .popsection
    "#,
    handle_interrupt = sym handle_interrupt,
);

unsafe extern "C" {
    /// The first of the consecutive interrupt entry stubs.
    static unikernel_interrupts: u8;
}

static HAS_TSC_DEADLINE: AtomicBool = AtomicBool::new(false);

/// How long a thread runs while others are ready.
#[cfg(feature = "preemptive")]
pub(crate) const TIME_SLICE: crate::time::Duration = crate::time::Duration::from_millis(2);
/// The first of the `VECTOR_COUNT` interrupt vectors. The last vector in that range is for spurious
/// interrupts.
const FIRST_VECTOR: usize = 32;
const VECTOR_COUNT: usize = 16;
const TIMER_VECTOR: u8 = 32;
/// The vector with which devices wake the processor.
#[cfg(feature = "virtio")]
pub(crate) const DEVICE_VECTOR: u8 = 33;

const PIC_MASK: u16 = 0x21;
const SECOND_PIC_MASK: u16 = 0xa1;
#[cfg(feature = "virtio")]
const IO_APIC: usize = 0xfec0_0000;
// Registers of the local APIC. SDM volume 3, table 12-1.
const APIC: usize = 0xfee0_0000;
const EOI: usize = 0xb0;
const SPURIOUS: usize = 0xf0;
const LVT_TIMER: usize = 0x320;
const INITIAL_COUNT: usize = 0x380;
const DIVIDE: usize = 0x3e0;
const ENABLED: u32 = 1 << 8;
const TSC_DEADLINE_MODE: u32 = 2 << 17;
const DIVIDE_BY_1: u32 = 0b1011;
const TSC_DEADLINE: u32 = 0x6e0;

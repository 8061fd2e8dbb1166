//! Instructions that Rust cannot express. All of them run in ring 0, like the whole image.
#![expect(
    unsafe_code,
    reason = "privileged instructions; each function says what its callers see to"
)]

use core::arch::asm;

/// Writes a byte to a port.
///
/// # Safety
///
/// The write must not make a device change memory to which Rust has references.
pub(crate) unsafe fn out8(port: u16, value: u8) {
    // SAFETY: the caller guarantees that the device changes no memory that Rust refers to.
    unsafe {
        asm!("out dx, al", in("dx") port, in("al") value, options(nomem, nostack, preserves_flags));
    }
}

/// Writes bytes to one port, in one instruction.
///
/// # Safety
///
/// As for [`out8`].
pub(crate) unsafe fn out8_all(port: u16, bytes: &[u8]) {
    // SAFETY: the instruction reads only `bytes`. The caller guarantees that the device changes no
    // memory that Rust refers to.
    unsafe {
        asm!("rep outsb", in("dx") port, inout("rsi") bytes.as_ptr() => _, inout("rcx") bytes.len() => _,
            options(readonly, nostack, preserves_flags));
    }
}

/// Writes 32 bits to a port.
///
/// # Safety
///
/// As for [`out8`].
pub(crate) unsafe fn out32(port: u16, value: u32) {
    // SAFETY: the caller guarantees that the device changes no memory that Rust refers to.
    unsafe {
        asm!("out dx, eax", in("dx") port, in("eax") value, options(nomem, nostack, preserves_flags));
    }
}

/// Reads a byte from a port.
///
/// # Safety
///
/// As for [`out8`]: reads can have effects, too.
pub(crate) unsafe fn in8(port: u16) -> u8 {
    let value;
    // SAFETY: the caller guarantees that the device changes no memory that Rust refers to.
    unsafe {
        asm!("in al, dx", in("dx") port, out("al") value, options(nomem, nostack, preserves_flags));
    }
    value
}

/// Returns the address of the latest page fault, from CR2.
pub(crate) fn fault_address() -> u64 {
    let address;
    // SAFETY: reading CR2 has no side effects.
    unsafe { asm!("mov {}, cr2", out(reg) address, options(nomem, nostack, preserves_flags)) };
    address
}

/// Stops the processor permanently.
pub(crate) fn halt() -> ! {
    loop {
        // SAFETY: with interrupts disabled, nothing runs after HLT. The loop halts again after a
        // non-maskable interrupt.
        unsafe { asm!("cli", "hlt", options(nomem, nostack)) };
    }
}

/// The operand of LGDT and LIDT, which locates a descriptor table.
#[repr(C, packed)]
pub(crate) struct TablePointer {
    pub(crate) limit: u16,
    pub(crate) base: u64,
}

/// Loads the GDT, and then loads the task register with `tss_selector`.
///
/// # Safety
///
/// The GDT and the TSS must be valid and never change, with code and data segments at the current
/// selectors.
pub(crate) unsafe fn load_gdt(table: &TablePointer, tss_selector: u16) {
    // SAFETY: the caller guarantees that the GDT and the TSS are valid and never change.
    unsafe {
        asm!("lgdt [{}]", "ltr {:x}", in(reg) table, in(reg) tss_selector, options(readonly, nostack, preserves_flags));
    }
}

/// Loads the interrupt descriptor table (IDT).
///
/// # Safety
///
/// The table must never move or be freed, and each present gate must refer to code that can handle
/// its interrupt. A gate may change later, but its interrupt must not occur during the write.
pub(crate) unsafe fn load_idt(table: &TablePointer) {
    // SAFETY: the caller guarantees that the IDT stays valid.
    unsafe { asm!("lidt [{}]", in(reg) table, options(readonly, nostack, preserves_flags)) };
}

/// Writes a model-specific register.
///
/// # Safety
///
/// Rust code must not depend on the register.
#[cfg(feature = "interrupts")]
pub(crate) unsafe fn write_msr(register: u32, value: u64) {
    let (low, high) = (value as u32, (value >> 32) as u32);
    // SAFETY: the caller guarantees that Rust code does not depend on the register.
    unsafe { asm!("wrmsr", in("ecx") register, in("eax") low, in("edx") high, options(nostack)) };
}

/// Reads a model-specific register.
#[cfg(feature = "linux")]
pub(crate) fn read_msr(register: u32) -> u64 {
    let (low, high): (u32, u32);
    // SAFETY: callers name a register that exists.
    unsafe { asm!("rdmsr", in("ecx") register, out("eax") low, out("edx") high, options(nostack)) };
    u64::from(high) << 32 | u64::from(low)
}

/// Sleeps until an interrupt has been handled. An interrupt that is already pending also ends the
/// sleep, because STI takes effect only after HLT has begun.
#[cfg(feature = "interrupts")]
pub(crate) fn sleep() {
    // SAFETY: the handlers are installed before any thread sleeps, and interrupts are disabled
    // again afterwards.
    unsafe { asm!("sti", "hlt", "cli", options(nostack)) };
}

/// Disables interrupts; returns whether they were enabled.
#[cfg(any(feature = "threads", feature = "block"))]
pub(crate) fn interrupts_off() -> bool {
    let flags: u64;
    // SAFETY: only changes whether interrupts are enabled.
    unsafe { asm!("pushfq", "pop {}", "cli", out(reg) flags) };
    flags >> 9 & 1 != 0
}

/// Enables interrupts.
#[cfg(feature = "interrupts")]
pub(crate) fn interrupts_on() {
    // SAFETY: each interrupt has a handler, and the handlers restore all registers.
    unsafe { asm!("sti", options(nostack)) };
}

/// Reads 32 bits from a port.
///
/// # Safety
///
/// As for [`out8`]: reads can have effects, too.
#[cfg(feature = "virtio")]
pub(crate) unsafe fn in32(port: u16) -> u32 {
    let value;
    // SAFETY: the caller guarantees that the device changes no memory that Rust refers to.
    unsafe {
        asm!("in eax, dx", in("dx") port, out("eax") value, options(nomem, nostack, preserves_flags));
    }
    value
}

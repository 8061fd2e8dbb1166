//! The marker instruction, for hosts that count and for programs in other languages.
//!
//! A marker is CPUID with [`LEAF`] in EAX, the request in ECX, and the address and length of a
//! section's name in RSI and RDI. A host that counts answers with [`ANSWER`] in EBX and a count in
//! EDX:EAX. Other processors return unrelated values, and nothing else happens.

use std::hint::black_box;

/// The CPUID leaf, in the range that is reserved for hypervisors.
pub const LEAF: u32 = 0x4000_c071;
/// The value of EBX after the host has handled a marker: "cnt1".
pub const ANSWER: u32 = u32::from_le_bytes(*b"cnt1");
/// The request that only asks whether a host counts.
pub const PROBE: u32 = 0;
/// The request that begins a section.
pub const BEGIN: u32 = 1;
/// The request that ends the most recent section with the given name. The host returns the
/// section's instruction count.
pub const END: u32 = 2;
/// The maximum number of bytes of a name that are used.
pub const NAME_MAX: usize = 256;

#[inline(always)]
pub(crate) fn begin(name: &str) {
    // Touch the name first, because the host cannot read a page that the guest kernel has not
    // mapped yet.
    let used = &name.as_bytes()[..name.len().min(NAME_MAX)];
    let used = black_box(used);
    black_box((used.first().copied(), used.last().copied()));
    execute(BEGIN, name);
}

/// Executes a marker; returns the count if a host has answered.
#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline(always)]
pub(crate) fn execute(request: u32, name: &str) -> Option<u64> {
    let (low, high): (u32, u32);
    let answer: u64;
    // SAFETY: CPUID is allowed in every ring and changes only these four registers. RBX is reserved
    // by the compiler, so it is saved and restored.
    unsafe {
        std::arch::asm!(
            "mov r8, rbx",
            "cpuid",
            "xchg r8, rbx",
            out("r8") answer,
            inout("eax") LEAF => low,
            inout("ecx") request => _,
            out("edx") high,
            in("rsi") name.as_ptr(),
            in("rdi") name.len(),
            options(nostack, preserves_flags),
        );
    }
    (answer == u64::from(ANSWER)).then_some(u64::from(high) << 32 | u64::from(low))
}

#[cfg(not(all(target_arch = "x86_64", not(miri))))]
pub(crate) fn execute(_request: u32, _name: &str) -> Option<u64> {
    None
}

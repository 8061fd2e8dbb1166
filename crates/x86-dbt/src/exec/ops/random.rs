//! RDRAND and RDSEED.

use siphasher::sip::SipHasher24;

use crate::cpu::cpuid::RandomSource;
use crate::cpu::exception::{Result, UD};
use crate::exec::Cpu;
use crate::exec::op::Op;
use crate::host::alu::Width;
use crate::host::flags::{CF, STATUS};
use crate::platform::Platform;

/// RDRAND and RDSEED. CF is set if the number is valid.
pub(crate) fn rdrand<T: Width>(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result {
    let number = match cpu.cpuid.random_source().ok_or(UD)? {
        RandomSource::Host => from_host(),
        RandomSource::Seeded(seed) => {
            // Hash the instruction count, so that snapshots need no RNG state. The tick count is
            // unsuitable because it depends on where hooks interrupt REP instructions.
            let position = u128::from(cpu.cpuid.apic_id()) << 64 | u128::from(cpu.retired());
            Some(SipHasher24::new_with_key(&seed.to_le_bytes()).hash(&position.to_le_bytes()))
        }
    };
    cpu.set_reg(op.r0, T::from_u64(number.unwrap_or(0)));
    cpu.flags = cpu.flags & !STATUS | if number.is_some() { CF } else { 0 };
    Ok(())
}

/// Returns a random number from the host. Prefers RDRAND, because a VMM's seccomp filter may forbid
/// `getrandom` in vCPU threads.
#[expect(unsafe_code, reason = "an intrinsic and a system call")]
fn from_host() -> Option<u64> {
    let mut number = 0_u64;
    let is_valid = if is_x86_feature_detected!("rdrand") {
        // SAFETY: the check above confirmed that the host supports RDRAND.
        unsafe { std::arch::x86_64::_rdrand64_step(&mut number) == 1 }
    } else {
        // SAFETY: the call writes at most the eight bytes of `number`.
        unsafe { libc::getrandom((&raw mut number).cast(), 8, 0) == 8 }
    };
    is_valid.then_some(number)
}

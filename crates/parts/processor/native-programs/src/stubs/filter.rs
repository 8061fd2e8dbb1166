//! The seccomp filters of a stub process. They allow six system calls, each from a single call
//! site. All others raise a signal.
//!
//! A second filter forwards the system call that reports a stop to the VMM. If the two filters
//! disagree, the signal takes precedence.

use libc::{SECCOMP_RET_ALLOW, SECCOMP_RET_TRAP, SECCOMP_RET_USER_NOTIF, sock_filter};
use vmm_sandbox::bpf::{Condition, Filter, called_from, equal, equal64};

use crate::stubs::code::Sites;
use crate::stubs::commands::ARCH_SET_CPUID;
use crate::stubs::layout::{REACH, STOP, WINDOW};

/// Creates the seccomp filter that forwards a stub's stops to the VMM.
pub(crate) fn stop_notification_filter(sites: &Sites) -> Vec<sock_filter> {
    let mut filter = Filter::new(SECCOMP_RET_ALLOW);
    filter.add(STOP, &called_from(sites.told), SECCOMP_RET_USER_NOTIF);
    filter.into_program()
}

pub(crate) fn syscall_filter(sites: &Sites) -> Vec<sock_filter> {
    let mut filter = Filter::new(SECCOMP_RET_TRAP);
    filter.add(STOP, &called_from(sites.told), SECCOMP_RET_ALLOW);
    let returned = called_from(sites.returned);
    filter.add(libc::SYS_rt_sigreturn, &returned, SECCOMP_RET_ALLOW);
    let [low, high] = called_from(sites.ordered);
    for number in [libc::SYS_mmap, libc::SYS_munmap] {
        for start in [WINDOW, WINDOW - REACH] {
            filter.add(number, &[upper_half(0, start)], SECCOMP_RET_TRAP);
        }
        // Allow only lengths below 4 GiB. Such a range cannot reach the stub's own pages from an
        // allowed start address.
        filter.add(number, &[low, high, upper_half(1, 0)], SECCOMP_RET_ALLOW);
    }
    for (number, option) in [
        (libc::SYS_arch_prctl, ARCH_SET_CPUID.cast_signed()),
        (libc::SYS_prctl, libc::PR_SET_TSC),
    ] {
        filter.add(number, &[low, high, equal(0, option)], SECCOMP_RET_ALLOW);
    }
    filter.into_program()
}

/// Returns a filter condition that holds if the system call argument has the same upper 32 bits as
/// `value`.
fn upper_half(argument: u32, value: u64) -> Condition {
    let [_, upper] = equal64(argument, value);
    upper
}

#[cfg(test)]
mod tests {
    use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};

    use super::*;

    const X86_64: u64 = 0xc000_003e;
    const I386: u64 = 0x4000_0003;

    /// Interprets a filter, for the first words of a `struct seccomp_data`.
    fn run(program: &[sock_filter], data: [u64; 4]) -> u32 {
        let (mut next, mut word) = (0, 0);
        loop {
            let sock_filter { code, jt, jf, k } = program[next];
            next += 1;
            match u32::from(code) {
                BPF_RET => return k,
                code if code == BPF_LD | BPF_ABS => {
                    word = (data[k as usize / 8] >> (k % 8 * 8)) as u32;
                }
                code if code == BPF_JMP | BPF_JEQ => {
                    next += usize::from(if word == k { jt } else { jf });
                }
                code => panic!("unknown instruction {code:#x}"),
            }
        }
    }

    fn expected_seccomp_action(
        sites: &Sites,
        number: i64,
        from: u64,
        first: u64,
        second: u64,
    ) -> u32 {
        let is_near_stub = (WINDOW - REACH..WINDOW + REACH).contains(&first);
        let is_allowed = match number {
            STOP if from == sites.told => return SECCOMP_RET_USER_NOTIF,
            libc::SYS_rt_sigreturn => from == sites.returned,
            _ if from != sites.ordered => false,
            libc::SYS_mmap | libc::SYS_munmap => !is_near_stub && second < REACH,
            libc::SYS_arch_prctl => first as u32 == ARCH_SET_CPUID,
            libc::SYS_prctl => first as u32 == libc::PR_SET_TSC.cast_unsigned(),
            _ => false,
        };
        match is_allowed {
            true => SECCOMP_RET_ALLOW,
            false => SECCOMP_RET_TRAP,
        }
    }

    #[test]
    fn seccomp_allows_each_syscall_only_from_its_call_site_with_its_arguments() {
        let sites = crate::stubs::code::sites();
        let filters = [stop_notification_filter(&sites), syscall_filter(&sites)];
        // The kernel applies the most restrictive action, which has the lowest value.
        let action = |data| filters.iter().map(|filter| run(filter, data)).min();
        let places = [sites.told, sites.ordered, sites.returned];
        let places = places.map(|at| [at, at + 1, at + REACH]).concat();
        let edges = [WINDOW - REACH, WINDOW, WINDOW + REACH].map(|at| [at - 1, at]);
        let options = [u64::from(ARCH_SET_CPUID), libc::PR_SET_TSC as u64];
        let firsts = [edges.concat(), options.map(|it| [it, it + REACH]).concat()].concat();
        for number in (0..200).flat_map(|number| [number, number | 0x4000_0000]) {
            for &from in &places {
                for &first in &firsts {
                    for second in [REACH - 1, REACH] {
                        let data = |arch: u64| [arch << 32 | number, from, first, second];
                        let number = number.cast_signed();
                        let expected = expected_seccomp_action(&sites, number, from, first, second);
                        assert_eq!(action(data(X86_64)), Some(expected), "{:x?}", data(0));
                        assert_eq!(action(data(I386)), Some(SECCOMP_RET_TRAP));
                    }
                }
            }
        }
    }
}

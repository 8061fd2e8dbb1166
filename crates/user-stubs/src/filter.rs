//! The system calls that a stub process can make: six, each from a single place in its code. All
//! others cause a signal.
//!
//! The system call with which a stub stops is answered by the VMM, so it needs a second filter. If
//! the two filters disagree, the host sends the signal.

use crate::code::Sites;
use crate::commands::ARCH_SET_CPUID;
use crate::layout::{REACH, STOP, WINDOW};

/// An instruction of the host's filters (`struct sock_filter`): code, jump offsets for true and
/// false, and a value.
pub(crate) type Instruction = (u16, u8, u8, u32);

const LOAD: u16 = 0x20;
const EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
const ALLOW: u32 = 0x7fff_0000;
const ASK_MONITOR: u32 = 0x7fc0_0000;
const TRAP: u32 = 0x0003_0000;
const X86_64: u32 = 0xc000_003e;

/// Offsets in `struct seccomp_data`. The lower half of a 64-bit value comes first.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;
const FROM: u32 = 8;
const ARGUMENTS: u32 = 16;

/// A seccomp filter condition on a 32-bit word of the system call's data.
enum Must {
    Be(u32),
    NotBe(u32),
    BeOneOf([u32; 2]),
}

/// Creates the seccomp filter that forwards system calls from one call site to the VMM.
pub(crate) fn stops(sites: &Sites) -> Vec<Instruction> {
    vec![
        (LOAD, 0, 0, FROM),
        (EQUAL, 0, 1, sites.told as u32),
        (RETURN, 0, 0, ASK_MONITOR),
        (RETURN, 0, 0, ALLOW),
    ]
}

pub(crate) fn filter(sites: &Sites) -> Vec<Instruction> {
    let (window, reach) = (high(WINDOW), high(REACH));
    let argument = |number: u32| ARGUMENTS + 8 * number;
    let call = |number: i64| (NUMBER, Must::Be(number.unsigned_abs() as u32));
    let mut all = vec![
        (LOAD, 0, 0, ARCHITECTURE),
        (EQUAL, 1, 0, X86_64),
        (RETURN, 0, 0, TRAP),
        (LOAD, 0, 0, FROM + 4),
        (EQUAL, 1, 0, window),
        (RETURN, 0, 0, TRAP),
        (LOAD, 0, 0, FROM),
    ];
    all.extend(site(sites.told, &[call(STOP)]));
    all.extend(site(sites.returned, &[call(libc::SYS_rt_sigreturn)]));
    // The call site for commands has three kinds of calls: after a mismatch the next kind is tried.
    let traps = [
        (libc::SYS_arch_prctl, ARCH_SET_CPUID),
        (libc::SYS_prctl, libc::PR_SET_TSC.unsigned_abs()),
    ];
    for (number, option) in traps {
        all.extend([
            (EQUAL, 0, 6, sites.ordered as u32),
            (LOAD, 0, 0, NUMBER),
            (EQUAL, 0, 3, number.unsigned_abs() as u32),
            (LOAD, 0, 0, argument(0)),
            (EQUAL, 0, 1, option),
            (RETURN, 0, 0, ALLOW),
            (LOAD, 0, 0, FROM),
        ]);
    }
    let mapping = [libc::SYS_mmap, libc::SYS_munmap].map(|number| number.unsigned_abs() as u32);
    all.extend(site(
        sites.ordered,
        &[
            (NUMBER, Must::BeOneOf(mapping)),
            // Shorter mappings cannot reach the stub's own pages from outside.
            (argument(1) + 4, Must::Be(0)),
            (argument(0) + 4, Must::NotBe(window)),
            (argument(0) + 4, Must::NotBe(window - reach)),
        ],
    ));
    all.push((RETURN, 0, 0, TRAP));
    all
}

/// Permits a call from `place` if all other conditions are met.
fn site(place: u64, all: &[(u32, Must)]) -> Vec<Instruction> {
    let mut checks = Vec::new();
    for (at, must) in all {
        checks.push((LOAD, 0, 0, *at));
        match *must {
            Must::Be(value) => checks.extend([(EQUAL, 1, 0, value), (RETURN, 0, 0, TRAP)]),
            Must::NotBe(value) => checks.extend([(EQUAL, 0, 1, value), (RETURN, 0, 0, TRAP)]),
            Must::BeOneOf([first, second]) => checks.extend([
                (EQUAL, 2, 0, first),
                (EQUAL, 1, 0, second),
                (RETURN, 0, 0, TRAP),
            ]),
        }
    }
    checks.push((RETURN, 0, 0, ALLOW));
    let past = u8::try_from(checks.len()).expect("a few checks");
    let mut site = vec![(EQUAL, 0, past, place as u32)];
    site.extend(checks);
    site
}

fn high(address: u64) -> u32 {
    (address >> 32) as u32
}

//! Builds seccomp filters. The `seccompiler` crate is not used, because it supports only one action
//! per filter, and no listeners.

use std::ffi::{c_long, c_ulong};
use std::io;

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, sock_filter};

use crate::check_libc_result;

/// Compares the masked bits of one word of `seccomp_data`.
#[derive(Clone, Copy, Debug)]
pub struct Condition {
    offset: u32,
    mask: u32,
    value: u32,
}

/// Tests bits in the lower half of an argument.
pub fn masked(argument: u32, mask: i32, value: i32) -> Condition {
    Condition {
        offset: 16 + 8 * argument,
        mask: mask.cast_unsigned(),
        value: value.cast_unsigned(),
    }
}

/// Matches if a 32-bit argument equals `value`. The upper half is ignored, as it is by the kernel.
pub fn equal(argument: u32, value: i32) -> Condition {
    masked(argument, -1, value)
}

/// Tests all 64 bits of an argument: first the lower half, then the upper.
pub fn equal64(argument: u32, value: u64) -> [Condition; 2] {
    u64_equals_conditions(16 + 8 * argument, value)
}

/// Tests the address that follows the system call instruction.
pub fn called_from(address: u64) -> [Condition; 2] {
    u64_equals_conditions(8, address)
}

fn u64_equals_conditions(offset: u32, value: u64) -> [Condition; 2] {
    [0, 1].map(|half| Condition {
        offset: offset + 4 * half,
        mask: u32::MAX,
        value: (value >> (32 * half)) as u32,
    })
}

/// A list of rules, of which the first match applies.
#[derive(Debug)]
pub struct Filter {
    program: Vec<sock_filter>,
    default: u32,
}

impl Filter {
    /// Creates an empty filter. The action `default` applies if no rule matches, and to the system
    /// calls of other architectures.
    pub fn new(default: u32) -> Self {
        Self::with_other_architectures(default, default)
    }

    /// Creates an empty filter. The action `default` applies if no rule matches, and `others`
    /// applies to the system calls of other architectures.
    pub fn with_other_architectures(default: u32, others: u32) -> Self {
        const ARCHITECTURE: u32 = 4;
        const X86_64: u32 = 0xc000_003e;
        let program = vec![
            instruction(BPF_LD | BPF_ABS, ARCHITECTURE),
            sock_filter {
                jt: 1,
                ..instruction(BPF_JMP | BPF_JEQ, X86_64)
            },
            instruction(BPF_RET, others),
        ];
        Self { program, default }
    }

    /// Adds a rule for the system call `number` that applies if all conditions hold.
    pub fn add(&mut self, number: c_long, conditions: &[Condition], action: u32) {
        let number = Condition {
            offset: 0,
            mask: u32::MAX,
            value: number.cast_unsigned() as u32,
        };
        // Build the rule backwards, so that each jump's distance to the next rule is already known.
        let mut rule = vec![instruction(BPF_RET, action)];
        for condition in [&number].into_iter().chain(conditions).rev() {
            rule.push(sock_filter {
                jf: u8::try_from(rule.len()).expect("a rule has at most 84 conditions"),
                ..instruction(BPF_JMP | BPF_JEQ, condition.value)
            });
            if condition.mask != u32::MAX {
                rule.push(instruction(BPF_ALU | BPF_AND, condition.mask));
            }
            rule.push(instruction(BPF_LD | BPF_ABS, condition.offset));
        }
        self.program.extend(rule.into_iter().rev());
    }

    /// Returns the instructions, for another process to install.
    pub fn into_program(mut self) -> Vec<sock_filter> {
        self.program.push(instruction(BPF_RET, self.default));
        self.program
    }

    /// Applies the filter to this thread. Sets `no_new_privs` only if the kernel demands it.
    ///
    /// # Errors
    ///
    /// If the host refuses the filter or its flags.
    pub fn install(self, flags: c_ulong) -> io::Result<u64> {
        let mut instructions = self.into_program();
        let program = libc::sock_fprog {
            len: instructions.len() as u16,
            filter: instructions.as_mut_ptr(),
        };
        let install = || {
            let mode = libc::SECCOMP_SET_MODE_FILTER;
            // SAFETY: the kernel copies the program.
            check_libc_result(unsafe {
                libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program)
            })
        };
        match install() {
            Err(error) if error.raw_os_error() == Some(libc::EACCES) => {
                rustix::thread::set_no_new_privs(true)?;
                install()
            }
            result => result,
        }
    }
}

fn instruction(code: u32, k: u32) -> sock_filter {
    sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k,
    }
}

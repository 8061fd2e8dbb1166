//! Builds seccomp filters. `seccompiler` has only one action per filter, and no listeners.

use std::ffi::{c_long, c_ulong};
use std::io;

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, sock_filter};

use crate::checked;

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

/// Tests an argument of which the kernel uses 32 bits.
pub fn equal(argument: u32, value: i32) -> Condition {
    masked(argument, -1, value)
}

/// Tests all 64 bits of an argument.
pub fn equal64(argument: u32, value: u64) -> [Condition; 2] {
    [0, 1].map(|half| Condition {
        offset: 16 + 8 * argument + 4 * half,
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
    /// `default` applies without a match, and to the system calls of other architectures.
    pub fn new(default: u32) -> Self {
        const ARCHITECTURE: u32 = 4;
        const X86_64: u32 = 0xc000_003e;
        let program = vec![
            instruction(BPF_LD | BPF_ABS, ARCHITECTURE),
            sock_filter {
                jt: 1,
                ..instruction(BPF_JMP | BPF_JEQ, X86_64)
            },
            instruction(BPF_RET, default),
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
        for (index, condition) in [&number].into_iter().chain(conditions).enumerate() {
            let to_next_rule = 3 * (conditions.len() - index) + 1;
            self.program.extend([
                instruction(BPF_LD | BPF_ABS, condition.offset),
                instruction(BPF_ALU | BPF_AND, condition.mask),
                sock_filter {
                    jf: to_next_rule as u8,
                    ..instruction(BPF_JMP | BPF_JEQ, condition.value)
                },
            ]);
        }
        self.program.push(instruction(BPF_RET, action));
    }

    /// Applies the filter to this thread. Sets `no_new_privs` only if the kernel demands it.
    ///
    /// # Errors
    ///
    /// If the host refuses the filter or its flags.
    pub fn install(mut self, flags: c_ulong) -> io::Result<u64> {
        self.program.push(instruction(BPF_RET, self.default));
        let program = libc::sock_fprog {
            len: self.program.len() as u16,
            filter: self.program.as_mut_ptr(),
        };
        let install = || {
            let mode = libc::SECCOMP_SET_MODE_FILTER;
            // SAFETY: the kernel copies the program.
            checked(unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) })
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

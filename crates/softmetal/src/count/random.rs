//! Fixed results for `getrandom`. The guest's RNG is deterministic, but depends on every earlier
//! instruction: any edit to the program would change the collisions of its hash tables.

use machine::x86_dbt::{Cpu, Registers};

use crate::guest_calls::{RAX, RDI, RSP};

#[derive(Debug, Default)]
pub(super) struct Random {
    /// The return address, stack pointer and buffer address of each `getrandom` call in progress.
    pending: Vec<[u64; 3]>,
    state: u64,
}

impl Random {
    /// Records the entry to a `getrandom` call. Returns the call's return address, at which the
    /// caller must set a breakpoint.
    pub(super) fn on_entry(&mut self, registers: &Registers) -> u64 {
        let after = registers.rip.wrapping_add(SYSCALL_LENGTH);
        if self.pending.len() == PENDING_MAX {
            self.pending.remove(0);
        }
        let call = [after, registers.gpr[RSP], registers.gpr[RDI]];
        self.pending.push(call);
        after
    }

    /// Overwrites the random bytes from the kernel with fixed ones, if `cpu` has stopped at the
    /// return from `getrandom`.
    pub(super) fn on_return(&mut self, cpu: &mut Cpu) {
        if self.pending.is_empty() {
            return;
        }
        let Registers { gpr, rip, .. } = cpu.registers();
        let mut calls = self.pending.iter();
        let Some(index) = calls.position(|call| *call == [rip, gpr[RSP], gpr[RDI]]) else {
            return;
        };
        self.pending.remove(index);
        // A negative return value is an error, in which case no bytes were written.
        let length = usize::try_from(gpr[RAX].cast_signed()).unwrap_or(0);
        let words = std::iter::repeat_with(|| self.next().to_le_bytes());
        let bytes: Vec<_> = words.flatten().take(length.min(LENGTH_MAX)).collect();
        cpu.write_linear(gpr[RDI], &bytes);
    }

    /// Returns the next number of the `SplitMix64` generator.
    fn next(&mut self) -> u64 {
        seeded_rng::splitmix64(&mut self.state)
    }
}

const SYSCALL_LENGTH: u64 = 2;
const PENDING_MAX: usize = 256;
/// The maximum number of bytes to replace per `getrandom` call. This is enough for any RNG seed.
const LENGTH_MAX: usize = 4096;

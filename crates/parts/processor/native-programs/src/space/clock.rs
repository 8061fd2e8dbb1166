//! Lets Linux's vDSO read the guest's time-stamp counter without a stop.
//!
//! In the [masked](super::masked) copy of the vDSO's page, each counter read that has been executed
//! is replaced by a jump to a trampoline, which converts the host's counter. Trampolines are in an
//! execute-only page at an address that the guest has not mapped.

use crate::stubs::{Stub, StubError};
use x86_dbt::Cpu;

use super::masked::MASKED;
use super::{AddressSpace, PAGE};
use crate::code_page::{CodePage, HLT, PAGE as PAGE_BYTES};
use crate::host_clock::Scale;

/// Linux's `rdtsc_ordered` on processors with RDTSCP. It has the same length as a jump.
const RDTSCP_NOP: [u8; READ_LENGTH] = [0x0f, 0x01, 0xf9, 0x66, 0x90];
const READ_LENGTH: usize = 5;
const JMP: u8 = 0xe9;
const TRAMPOLINE_BYTES: usize = 128;
const READS_MAX: usize = PAGE_BYTES / TRAMPOLINE_BYTES;
/// The candidate distances from the vDSO to the trampolines. Each is chosen so that the jump's
/// fourth byte is a HLT, because a program may resume at the NOP that used to be at that address.
const DISTANCES: [i64; 4] = [0x76f4_8000, -0x760b_8000, 0x32f4_8000, -0x320b_8000];

/// The TSC reads in one page that have been replaced by jumps to trampolines.
#[derive(Clone, Debug)]
pub(super) struct ClockPatch {
    pub(super) page: u64,
    trampolines: u64,
    /// The offset of each read.
    reads: Vec<usize>,
}

impl AddressSpace {
    /// Replaces the masked instruction at `rip` with a jump to a trampoline, if it is Linux's TSC
    /// read sequence.
    pub(crate) fn patch_clock(&mut self, cpu: &Cpu, rip: u64) -> Result<(), StubError> {
        let mut bytes = [0; READ_LENGTH];
        let _ = cpu.read_linear(rip, &mut bytes);
        let (page, offset) = (rip - rip % PAGE, (rip % PAGE) as usize);
        if bytes != RDTSCP_NOP || offset + READ_LENGTH > PAGE_BYTES || !self.is_masked(rip) {
            return Ok(());
        }
        let patch = self
            .clock
            .clone()
            .or_else(|| self.new_clock_patch(cpu, page));
        let patch = patch.filter(|patch| patch.page == page && patch.reads.len() < READS_MAX);
        let (Some(mut patch), Some(masked)) = (patch, &mut self.masked) else {
            return Ok(());
        };
        patch.reads.push(offset);
        let code = CodePage::read(cpu, page);
        let replaced: Vec<_> = patch
            .reads
            .iter()
            .flat_map(|&at| at..at + READ_LENGTH)
            .collect();
        let Some(mask) = code.mask(&replaced) else {
            return Ok(());
        };
        let mut copy = code.masked_bytes(&mask);
        let trampolines = patch.write_jumps(&mut copy);
        let location = masked.replace_copy(page, &copy, mask, &trampolines)?;
        let at = self.clock.insert(patch).trampolines;
        self.stub.map_execute_only(at, PAGE, location)
    }

    fn new_clock_patch(&self, cpu: &Cpu, page: u64) -> Option<ClockPatch> {
        let is_free = |&at: &u64| {
            Stub::has_room(at, PAGE)
                && self.mappings.get(at) == 0
                && cpu.physical_address(at).is_none()
        };
        let mut addresses = DISTANCES
            .into_iter()
            .map(|distance| page.wrapping_add_signed(distance));
        Some(ClockPatch {
            page,
            trampolines: addresses.find(is_free)?,
            reads: Vec::new(),
        })
    }

    pub(crate) fn has_clock_patch(&self) -> bool {
        self.clock.is_some()
    }

    /// Calibrates the trampolines, so that at host time `now` they return the TSC and
    /// `IA32_TSC_AUX` values in `guest`. Removes them if the guest has disabled TSC reads, or has
    /// changed the mapping of the patched page or the trampoline page.
    pub(crate) fn set_clock(
        &mut self,
        cpu: &Cpu,
        guest: Option<(u64, u32)>,
        scale: Scale,
        now: u64,
    ) -> Result<(), StubError> {
        let is_valid = self.clock.as_ref().is_some_and(|patch| {
            self.mappings.get(patch.page) & MASKED != 0
                && cpu.physical_address(patch.trampolines).is_none()
        });
        let Some((tsc, aux)) = guest.filter(|_| is_valid) else {
            return self.remove_clock_patch();
        };
        self.stub
            .publish([scale.0, tsc.wrapping_sub(now), aux.into(), 0]);
        Ok(())
    }

    pub(super) fn remove_clock_patch(&mut self) -> Result<(), StubError> {
        let Some(patch) = self.clock.take() else {
            return Ok(());
        };
        self.stub.unmap(patch.trampolines, PAGE)?;
        self.unmap(vec![patch.page])
    }

    /// Converts the address `rip` at which a stub stopped to the guest instruction at which to
    /// resume. A stop inside a trampoline resumes at the original TSC read. That is safe, because a
    /// trampoline changes only the registers that the read overwrites.
    pub(crate) fn guest_rip(&self, rip: u64) -> u64 {
        let read = self.clock.as_ref().and_then(|patch| {
            let number =
                usize::try_from(rip.checked_sub(patch.trampolines)?).ok()? / TRAMPOLINE_BYTES;
            Some(patch.page + *patch.reads.get(number)? as u64)
        });
        read.unwrap_or(rip)
    }
}

impl ClockPatch {
    /// Writes the jumps into `copy`, and returns the page with the trampolines.
    fn write_jumps(&self, copy: &mut [u8]) -> Vec<u8> {
        let mut code = Vec::new();
        for &offset in &self.reads {
            let (start, read) = (code.len(), self.page + offset as u64);
            copy[offset..][..READ_LENGTH]
                .copy_from_slice(&encode_jump(read, self.trampolines + start as u64));
            code.extend(emit_tsc_conversion());
            code.extend(encode_jump(
                self.trampolines + code.len() as u64,
                read + READ_LENGTH as u64,
            ));
            code.resize(start + TRAMPOLINE_BYTES, HLT);
        }
        code.resize(PAGE_BYTES, HLT);
        code
    }
}

fn encode_jump(from: u64, to: u64) -> [u8; READ_LENGTH] {
    let [a, b, c, d, ..] = to.wrapping_sub(from + READ_LENGTH as u64).to_le_bytes();
    [JMP, a, b, c, d]
}

/// Generates code that computes the result of the guest's RDTSCP. It uses BMI2 to preserve the
/// flags.
fn emit_tsc_conversion() -> Vec<u8> {
    let load_rax = |word: u64| {
        [
            [0x48, 0xa1].as_slice(),
            &(Stub::PUBLISHED + word * 8).to_le_bytes(),
        ]
        .concat()
    };
    let instructions: [&[u8]; 11] = [
        &load_rax(2),
        b"\x89\xc1",                 // mov ecx, eax
        b"\x0f\xae\xe8\x0f\x31",     // lfence; rdtsc
        b"\xc4\xe3\xfb\xf0\xd2\x20", // rorx rdx, rdx, 32
        b"\x48\x8d\x14\x02",         // lea rdx, [rdx + rax]
        &load_rax(0),
        b"\xc4\xe2\xfb\xf6\xd0", // mulx rdx, rax, rax
        &load_rax(1),
        b"\x48\x8d\x04\x02",         // lea rax, [rdx + rax]
        b"\xc4\xe3\xfb\xf0\xd0\x20", // rorx rdx, rax, 32
        b"\x89\xd2\x89\xc0",         // mov edx, edx; mov eax, eax
    ];
    instructions.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resuming_inside_a_patched_clock_read_traps() {
        let page = 0x7000_0000_0000_u64;
        let ascending: Vec<_> = (0..READS_MAX).map(|number| number * 131).collect();
        for distance in DISTANCES {
            for reads in [ascending.clone(), ascending.iter().rev().copied().collect()] {
                let patch = ClockPatch {
                    page,
                    trampolines: page.wrapping_add_signed(distance),
                    reads,
                };
                let mut copy = [0; PAGE_BYTES];
                patch.write_jumps(&mut copy);
                assert!(
                    ascending
                        .iter()
                        .all(|&at| [copy[at], copy[at + 3]] == [JMP, HLT])
                );
            }
        }
    }
}

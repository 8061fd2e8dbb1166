//! kvmclock and steal time: structures that KVM keeps up to date in guest memory. See Linux's
//! `Documentation/virt/kvm/x86/msr.rst`. As in KVM, they are written before the vCPU's next run.

use std::mem::take;
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;

use crate::sys::clock::{now, unix_time};
use crate::sys::seccomp::has_seccomp;
use crate::vm::slots::Slots;
use crate::vm::tsc::TscRate;
use crate::{IoctlResult, require};

// The two kvmclock MSRs, each under its legacy index and its new index.
const WALL_CLOCK: u32 = 0x11;
const SYSTEM_TIME: u32 = 0x12;
const WALL_CLOCK_NEW: u32 = 0x4b56_4d00;
const SYSTEM_TIME_NEW: u32 = 0x4b56_4d01;
const STEAL_TIME: u32 = 0x4b56_4d03;
pub(crate) const MSRS: [u32; 5] = [
    WALL_CLOCK,
    SYSTEM_TIME,
    WALL_CLOCK_NEW,
    SYSTEM_TIME_NEW,
    STEAL_TIME,
];

const ENABLED: u64 = 1;
const STEAL_RESERVED: u64 = 0x3e;
/// The offset of the flags in `pvclock_vcpu_time_info`, and two of the flags.
const FLAGS: u64 = 29;
const TSC_STABLE: u8 = 1;
const GUEST_STOPPED: u8 = 2;
/// Instructions between two updates of the steal time, each of which reads a file.
const STEAL_INTERVAL: u64 = 20_000_000;

/// The paravirtual MSRs of one vCPU, and the updates that are due.
#[derive(Debug, Default)]
pub(crate) struct Paravirt {
    wall_clock: u64,
    system_time: u64,
    steal_time: u64,
    is_wall_clock_due: bool,
    is_system_time_due: bool,
    was_stopped: bool,
    /// The address for the result of `KVM_HC_CLOCK_PAIRING`.
    pub(crate) pairing: Option<u64>,
    /// The instruction count of the next update of the steal time.
    steal_due: u64,
    run_delay: Option<u64>,
}

impl Paravirt {
    pub(crate) fn read(&self, index: u32) -> Option<u64> {
        match index {
            WALL_CLOCK | WALL_CLOCK_NEW => Some(self.wall_clock),
            SYSTEM_TIME | SYSTEM_TIME_NEW => Some(self.system_time),
            STEAL_TIME => Some(self.steal_time),
            _ => None,
        }
    }

    pub(crate) fn write(&mut self, index: u32, value: u64) -> bool {
        match index {
            WALL_CLOCK | WALL_CLOCK_NEW => {
                (self.wall_clock, self.is_wall_clock_due) = (value, value != 0);
            }
            SYSTEM_TIME | SYSTEM_TIME_NEW => {
                (self.system_time, self.is_system_time_due) = (value, true);
            }
            STEAL_TIME if value & STEAL_RESERVED == 0 => {
                (self.steal_time, self.steal_due) = (value, 0);
            }
            _ => return false,
        }
        true
    }

    /// Schedules a kvmclock update. Call after changing the VM's clock or the vCPU's TSC.
    pub(crate) fn clock_changed(&mut self) {
        self.is_system_time_due = true;
    }

    /// `KVM_KVMCLOCK_CTRL`.
    pub(crate) fn set_guest_stopped(&mut self) -> IoctlResult {
        require(self.system_time & ENABLED != 0)?;
        (self.was_stopped, self.is_system_time_due) = (true, true);
        Ok(0)
    }

    pub(crate) fn is_due(&self, ticks: u64) -> bool {
        self.is_wall_clock_due
            || self.is_system_time_due
            || self.pairing.is_some()
            || self.is_steal_due(ticks)
    }

    fn is_steal_due(&self, ticks: u64) -> bool {
        self.steal_time & ENABLED != 0 && ticks >= self.steal_due
    }

    /// Writes the paravirtual structures that need an update to guest memory. `clock_offset` and
    /// `tsc_offset` are relative to VM time.
    pub(crate) fn update(
        &mut self,
        memory: &mut Slots,
        clock_offset: u64,
        (rate, tsc_offset): (TscRate, u64),
        ticks: u64,
    ) {
        let (time, date) = (now(), unix_time());
        let (clock, tsc) = (
            time.wrapping_add(clock_offset),
            rate.ticks(time).wrapping_add(tsc_offset),
        );
        if take(&mut self.is_wall_clock_due) {
            let start = date.saturating_sub(Duration::from_nanos(clock));
            let fields = [start.as_secs() as u32, start.subsec_nanos()].map(u32::to_le_bytes);
            write_versioned(
                memory,
                self.wall_clock,
                self.wall_clock.wrapping_add(4),
                fields.as_flattened(),
            );
        }
        if take(&mut self.is_system_time_due) && self.system_time & ENABLED != 0 {
            let gpa = self.system_time & !ENABLED;
            // Preserve the `GUEST_STOPPED` flag, which only the guest may clear.
            let [old] = memory.read(gpa.wrapping_add(FLAGS));
            let stopped = if take(&mut self.was_stopped) {
                GUEST_STOPPED
            } else {
                old & GUEST_STOPPED
            };
            write_versioned(
                memory,
                gpa,
                gpa.wrapping_add(8),
                &time_info(rate, tsc, clock, TSC_STABLE | stopped),
            );
        }
        if let Some(gpa) = self.pairing.take() {
            // Write `kvm_clock_pairing`, whose last five words are flags and padding.
            let fields = [
                date.as_secs(),
                date.subsec_nanos().into(),
                tsc,
                0,
                0,
                0,
                0,
                0,
            ];
            memory.write(gpa, fields.map(u64::to_le_bytes).as_flattened());
        }
        if self.is_steal_due(ticks) {
            self.steal_due = ticks + STEAL_INTERVAL;
            let before = std::mem::replace(&mut self.run_delay, run_delay());
            let stolen = self
                .run_delay
                .zip(before)
                .map_or(0, |(now, before)| now.saturating_sub(before));
            let gpa = self.steal_time & !ENABLED;
            let total = u64::from_le_bytes(memory.read(gpa)).wrapping_add(stolen);
            write_versioned(memory, gpa + 8, gpa, &total.to_le_bytes());
        }
    }
}

/// The fields of `pvclock_vcpu_time_info` after the version and its padding.
fn time_info(rate: TscRate, tsc: u64, clock: u64, flags: u8) -> Vec<u8> {
    let (multiplier, shift) = rate.pvclock_scale();
    [
        &tsc.to_le_bytes()[..],
        &clock.to_le_bytes(),
        &multiplier.to_le_bytes(),
        &[shift.cast_unsigned(), flags, 0, 0],
    ]
    .concat()
}

/// Writes under a sequence lock, as other vCPUs may be reading: the version is odd meanwhile.
fn write_versioned(memory: &mut Slots, version_gpa: u64, gpa: u64, bytes: &[u8]) {
    let odd = u32::from_le_bytes(memory.read(version_gpa)).wrapping_add(1) | 1;
    memory.write(version_gpa, &odd.to_le_bytes());
    fence(Ordering::Release);
    memory.write(gpa, bytes);
    fence(Ordering::Release);
    memory.write(version_gpa, &odd.wrapping_add(1).to_le_bytes());
}

/// The nanoseconds that this thread has waited for a core.
fn run_delay() -> Option<u64> {
    if has_seccomp() {
        return None;
    }
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    text.split(' ').nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pvclock_scales_tsc_to_nanoseconds() {
        let bytes = time_info(TscRate::default(), 5_000, 700, 0);
        let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        // Compute the time 123 ticks later, as Linux's `pvclock_scale_delta` does.
        let passed = (5_123 - word(0)) << bytes[20];
        assert_eq!(word(8) + ((passed * (word(16) & 0xffff_ffff)) >> 32), 823);
        assert_eq!(bytes.len(), 24);
    }
}

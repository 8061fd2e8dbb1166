//! Moves the bytes of a checked access to or from RAM and devices.

use super::PAGE_OFFSET_MASK;
use crate::cpu::exception::{Result, UD};
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_POLL};
use crate::memory::pages::PAGE;
use crate::memory::target::{Kind, Target};
use crate::platform::Platform;

/// Maximum size of one MMIO access, in bytes.
const MMIO_MAX: usize = 8;

impl Cpu {
    /// Reads an instruction's operand.
    pub(crate) fn read_targets(
        &mut self,
        p: &mut dyn Platform,
        targets: [Option<Target>; 2],
        linear: u64,
        bytes: &mut [u8],
    ) -> Result {
        match self.observers.hooks.is_active() {
            true => self.read_hooked(linear, bytes, None),
            false => self.read_unhooked(p, targets, linear, bytes),
        }
    }

    /// Writes an instruction's operand. Only a hook can make this fail.
    pub(super) fn write_targets(
        &mut self,
        p: &mut dyn Platform,
        targets: [Option<Target>; 2],
        linear: u64,
        bytes: &[u8],
    ) -> Result {
        if self.observers.hooks.is_active() {
            return self.write_hooked(linear, bytes, None);
        }
        self.write_unhooked(p, targets, linear, bytes);
        Ok(())
    }

    pub(super) fn read_unhooked(
        &mut self,
        p: &mut dyn Platform,
        targets: [Option<Target>; 2],
        linear: u64,
        bytes: &mut [u8],
    ) -> Result {
        if self.run.linear.is_some() {
            return self.read_from_platform(p, linear, bytes);
        }
        self.check_watchpoints(targets, linear, bytes.len(), Kind::Read);
        let split = bytes
            .len()
            .min((PAGE - (linear & PAGE_OFFSET_MASK)) as usize);
        let (first, second) = bytes.split_at_mut(split);
        for (target, part) in targets.into_iter().zip([first, second]) {
            match target {
                Some(Target::Ram { host, gpa }) => host.read(gpa & PAGE_OFFSET_MASK, part),
                Some(Target::Mmio { gpa }) => self.mmio_read(p, gpa, part)?,
                None => {}
            }
        }
        Ok(())
    }

    pub(super) fn write_unhooked(
        &mut self,
        p: &mut dyn Platform,
        targets: [Option<Target>; 2],
        linear: u64,
        bytes: &[u8],
    ) {
        if self.run.linear.is_some() {
            return self.write_to_platform(p, linear, bytes);
        }
        self.check_watchpoints(targets, linear, bytes.len(), Kind::Write);
        let split = bytes
            .len()
            .min((PAGE - (linear & PAGE_OFFSET_MASK)) as usize);
        let (first, second) = bytes.split_at(split);
        for (target, part) in targets.into_iter().zip([first, second]) {
            match target {
                Some(Target::Ram { host, gpa }) => {
                    host.write(gpa & PAGE_OFFSET_MASK, part);
                    self.code_written(gpa, part.len() as u64);
                }
                Some(Target::Mmio { gpa }) => self.mmio_write(p, gpa, part),
                None => {}
            }
        }
    }

    pub(super) fn mmio_read(&mut self, p: &mut dyn Platform, gpa: u64, bytes: &mut [u8]) -> Result {
        self.begin_device_access(p);
        for (at, chunk) in (gpa..).step_by(MMIO_MAX).zip(bytes.chunks_mut(MMIO_MAX)) {
            self.stats.mmio += 1;
            p.mmio_read(at, chunk);
            self.check_io_pending(p)?;
        }
        Ok(())
    }

    /// Fails if the device's response is pending. [`defer_exception`](Self::defer_exception) then
    /// postpones the instruction to the next run.
    pub(crate) fn check_io_pending(&mut self, p: &mut dyn Platform) -> Result {
        if p.must_wait() {
            self.defer_for_device();
            // The exception only unwinds the handler. It is never delivered.
            return Err(UD);
        }
        Ok(())
    }

    pub(super) fn mmio_write(&mut self, p: &mut dyn Platform, gpa: u64, bytes: &[u8]) {
        self.begin_device_access(p);
        for (at, chunk) in (gpa..).step_by(MMIO_MAX).zip(bytes.chunks(MMIO_MAX)) {
            self.stats.mmio += 1;
            p.mmio_write(at, chunk);
        }
    }

    /// Updates the platform's clock, and schedules a poll for interrupts after this instruction.
    pub(crate) fn begin_device_access(&mut self, p: &mut dyn Platform) {
        p.set_retired(self.ticks);
        self.mark_side_effect();
        self.events |= EVENT_BREAK | EVENT_POLL;
    }
}

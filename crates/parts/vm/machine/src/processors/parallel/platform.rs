//! A vCPU thread's access to the board, through the board lock.

use std::sync::atomic::Ordering;
use std::time::Duration;

use x86_dbt::vmm::RealTimeBudget;
use x86_dbt::{Clock, InterruptSource, Mmio, NativeTime, PortIo};

use super::{MASKABLE, NMI, RunState};

pub(super) struct VcpuPlatform<'a> {
    shared: &'a RunState,
    number: usize,
    budgeter: &'a mut RealTimeBudget,
    /// The vCPU's last reported tick count.
    now: u64,
    /// The tick count at which the vCPU's slice ends.
    until: u64,
}

impl<'a> VcpuPlatform<'a> {
    pub(super) fn new(
        (shared, number): (&'a RunState, usize),
        budgeter: &'a mut RealTimeBudget,
        now: u64,
        budget: u64,
    ) -> Self {
        Self {
            shared,
            number,
            budgeter,
            now,
            until: now.saturating_add(budget),
        }
    }

    fn access_board<T>(&mut self, act: impl FnOnce(&mut pc_board::Board) -> T) -> T {
        let result = self.shared.with_board(self.number, act);
        // The access may have armed a timer that expires within this slice.
        let budget = self
            .shared
            .instructions_until_deadline(self.budgeter, self.now);
        self.until = self.until.min(self.now.saturating_add(budget));
        result
    }

    fn pending_events(&self) -> u8 {
        self.shared.handles[self.number]
            .pending
            .load(Ordering::SeqCst)
    }
}

impl PortIo for VcpuPlatform<'_> {
    fn port_read(&mut self, port: u16, data: &mut [u8]) {
        self.access_board(|board| board.port_read(port, data));
    }

    fn port_write(&mut self, port: u16, data: &[u8]) {
        self.access_board(|board| board.port_write(port, data));
    }
}

impl Mmio for VcpuPlatform<'_> {
    fn mmio_read(&mut self, gpa: u64, data: &mut [u8]) {
        self.access_board(|board| board.mmio_read(gpa, data));
    }

    fn mmio_write(&mut self, gpa: u64, data: &[u8]) {
        self.access_board(|board| board.mmio_write(gpa, data));
    }
}

impl InterruptSource for VcpuPlatform<'_> {
    fn interrupt_pending(&mut self) -> bool {
        self.pending_events() & MASKABLE != 0
    }

    fn acknowledge(&mut self) -> Option<u8> {
        self.access_board(InterruptSource::acknowledge)
    }

    fn take_nmi(&mut self) -> bool {
        self.pending_events() & NMI != 0 && self.access_board(InterruptSource::take_nmi)
    }

    fn task_priority(&mut self) -> u8 {
        self.access_board(InterruptSource::task_priority)
    }

    fn set_task_priority(&mut self, class: u8) {
        self.access_board(|board| board.set_task_priority(class));
    }

    fn apic_enabled(&mut self) -> bool {
        self.access_board(InterruptSource::apic_enabled)
    }

    fn msr_read(&mut self, index: u32) -> Option<u64> {
        self.access_board(|board| board.msr_read(index))
    }

    fn msr_write(&mut self, index: u32, value: u64) -> bool {
        self.access_board(|board| board.msr_write(index, value))
    }
}

impl Clock for VcpuPlatform<'_> {
    fn set_retired(&mut self, retired: u64) {
        self.now = retired;
    }

    fn tsc(&mut self) -> u64 {
        const { assert!(pc_board::TSC_HZ == 1_000_000_000, "a tick is a nanosecond") };
        self.shared.now()
    }

    fn deadline(&mut self) -> u64 {
        if self.shared.is_over() {
            return self.now;
        }
        self.until
    }
}

impl NativeTime for VcpuPlatform<'_> {
    fn time_left(&mut self) -> Option<Duration> {
        let deadline = self.shared.deadline.load(Ordering::SeqCst);
        let left = deadline.saturating_sub(self.shared.now());
        Some(Duration::from_nanos(left))
    }

    fn pass(&mut self, _: Duration) {
        // Native code exits every few microseconds, so take the board lock only at a deadline.
        if self.time_left() == Some(Duration::ZERO) {
            self.access_board(|_| ());
        }
    }

    fn is_interrupted(&mut self) -> bool {
        self.pending_events() != 0
    }

    fn is_over(&mut self) -> bool {
        self.shared.is_over()
    }
}

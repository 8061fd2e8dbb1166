//! A deterministic platform: pseudorandom reads, hashed writes and periodic interrupts.

use std::time::Duration;

use x86_dbt::{Clock, InterruptSource, Mmio, NativeTime, PortIo, SteadyTsc};

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Devices {
    retired: u64,
    has_interrupts: bool,
    /// The instruction count of the last interrupt.
    acknowledged: u64,
    noise: u64,
    /// A hash of all writes.
    log: u64,
}

impl Devices {
    /// Raises an interrupt at every 64th instruction.
    pub(crate) fn with_interrupts() -> Self {
        Self {
            has_interrupts: true,
            ..Self::default()
        }
    }

    fn answer(&mut self, data: &mut [u8]) {
        for byte in data {
            self.noise = self
                .noise
                .wrapping_mul(0x5851_f42d_4c95_7f2d)
                .wrapping_add(1);
            *byte = self.noise.to_le_bytes()[7];
        }
    }

    fn note(&mut self, at: u64, data: &[u8]) {
        for &byte in data {
            self.log = (self.log ^ at ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        }
    }
}

impl PortIo for Devices {
    fn port_read(&mut self, _: u16, data: &mut [u8]) {
        self.answer(data);
    }
    fn port_write(&mut self, port: u16, data: &[u8]) {
        self.note(u64::from(port), data);
    }
}

impl Mmio for Devices {
    fn mmio_read(&mut self, gpa: u64, data: &mut [u8]) {
        assert!((1..=8).contains(&data.len()) && gpa % 4096 + data.len() as u64 <= 4096);
        // Reads must be idempotent: code in MMIO is fetched again when a run resumes.
        for (at, byte) in (gpa..).zip(data) {
            *byte = at.wrapping_mul(0x5851_f42d_4c95_7f2d).to_be_bytes()[1];
        }
    }
    fn mmio_write(&mut self, gpa: u64, data: &[u8]) {
        self.note(gpa, data);
    }
}

impl InterruptSource for Devices {
    fn interrupt_pending(&mut self) -> bool {
        // The result must not depend on how often the vCPU polls.
        self.has_interrupts && self.retired % 64 == 63 && self.acknowledged != self.retired
    }
    fn acknowledge(&mut self) -> Option<u8> {
        self.acknowledged = self.retired;
        Some(0x20)
    }
}

impl Clock for Devices {
    fn set_retired(&mut self, retired: u64) {
        assert!(retired >= self.retired, "time went back");
        self.retired = retired;
    }
    fn tsc(&mut self) -> u64 {
        self.retired * 3
    }
    fn steady_tsc(&mut self) -> Option<SteadyTsc> {
        Some(SteadyTsc { start: 0, rate: 3 })
    }
    fn deadline(&mut self) -> u64 {
        if !self.has_interrupts {
            return u64::MAX;
        }
        // Stop at the instruction count of the next interrupt.
        (self.retired / 64) * 64 + if self.retired % 64 < 63 { 63 } else { 64 + 63 }
    }
}

impl NativeTime for Devices {
    fn time_left(&mut self) -> Option<Duration> {
        None
    }
    fn pass(&mut self, _: Duration) {}
    fn is_interrupted(&mut self) -> bool {
        false
    }
    fn is_over(&mut self) -> bool {
        false
    }
}

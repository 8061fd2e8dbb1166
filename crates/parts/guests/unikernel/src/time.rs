//! Monotonic time since boot, measured with the CPU's time-stamp counter (TSC).

use core::arch::x86_64::{__cpuid, _rdtsc};
use core::ops::{Add, Sub};
use core::sync::atomic::{AtomicU64, Ordering};

pub use core::time::Duration;

use crate::processor::{in8, out8};

/// A point in time, like `std::time::Instant`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant {
    ns: u64,
}

impl Instant {
    /// Returns the current time.
    #[must_use]
    pub fn now() -> Self {
        Self {
            ns: nanoseconds(tsc()),
        }
    }

    /// Returns the time elapsed since this instant.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        Self::now() - *self
    }

    /// Returns the time from `earlier` to this instant, saturating at zero.
    #[must_use]
    pub fn duration_since(&self, earlier: Self) -> Duration {
        *self - earlier
    }

    /// Returns the nanoseconds since the TSC was zero.
    #[must_use]
    pub fn as_nanos(&self) -> u64 {
        self.ns
    }

    /// Returns the TSC value at this instant.
    #[cfg(feature = "interrupts")]
    pub(crate) fn tsc(self) -> u64 {
        let tsc = u128::from(self.ns) * u128::from(tsc_frequency()) / NANOS_PER_SECOND;
        u64::try_from(tsc).unwrap_or(u64::MAX)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, after: Duration) -> Self {
        let after = u64::try_from(after.as_nanos()).unwrap_or(u64::MAX);
        Self {
            ns: self.ns.saturating_add(after),
        }
    }
}

impl Sub for Instant {
    type Output = Duration;

    /// Returns the time from `earlier` to `self`, saturating at zero.
    fn sub(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.ns.saturating_sub(earlier.ns))
    }
}

fn nanoseconds(tsc: u64) -> u64 {
    // Multiply to avoid a division. The factor is the nanoseconds per tick, in 32.32 fixed point.
    let factor = match TSC_SCALE.load(Ordering::Relaxed) {
        0 => {
            let factor = u64::try_from((NANOS_PER_SECOND << 32) / u128::from(tsc_frequency()))
                .unwrap_or(u64::MAX);
            TSC_SCALE.store(factor, Ordering::Relaxed);
            factor
        }
        factor => factor,
    };
    ((u128::from(tsc) * u128::from(factor)) >> 32) as u64
}

/// Returns the TSC frequency in Hz. It is measured if neither the CPU nor the hypervisor reports
/// it.
fn tsc_frequency() -> u64 {
    match HZ.load(Ordering::Relaxed) {
        0 => {
            let hz = frequency_from_cpuid().unwrap_or_else(calibrate_with_pit);
            HZ.store(hz, Ordering::Relaxed);
            hz
        }
        hz => hz,
    }
}

fn frequency_from_cpuid() -> Option<u64> {
    if __cpuid(0).eax >= 0x15 {
        // SDM volume 2, CPUID leaf 15h: crystal * EBX / EAX.
        let leaf = __cpuid(0x15);
        let ticks = u64::from(leaf.ecx) * u64::from(leaf.ebx);
        if let Some(hz @ 1..) = ticks.checked_div(leaf.eax.into()) {
            return Some(hz);
        }
    }
    // The hypervisor timing leaf gives the frequency in kHz in EAX. KVM and VMware use this leaf if
    // they report the frequency at all.
    let is_guest = __cpuid(1).ecx >> 31 != 0;
    if is_guest && __cpuid(0x4000_0000).eax >= 0x4000_0010 {
        let khz = __cpuid(0x4000_0010).eax;
        return (khz > 0).then_some(u64::from(khz) * 1000);
    }
    None
}

/// Measures the TSC frequency over 10 ms of PIT channel 2, which is gated and read through port
/// 0x61.
#[expect(unsafe_code, reason = "ports of the 8254")]
fn calibrate_with_pit() -> u64 {
    const COUNT: u16 = (PIT_HZ / 100) as u16;
    let [low, high] = COUNT.to_le_bytes();
    // SAFETY: reading the PIT's gate and status port does not modify memory.
    let gate = unsafe { in8(0x61) } & !3;
    // Mode 0: the output rises at the end of the count.
    for (port, value) in [
        (0x61, gate),
        (0x43, 0xb0),
        (0x42, low),
        (0x42, high),
        (0x61, gate | 1),
    ] {
        // SAFETY: programming the 8254 PIT does not modify memory.
        unsafe { out8(port, value) };
    }
    let start = tsc();
    // SAFETY: reading this port does not change memory. It reads as all ones on machines without a
    // speaker.
    if unsafe { in8(0x61) } == 0xff {
        wait_on_pit_channel_0(COUNT);
    }
    // SAFETY: reading the PIT's gate and status port does not modify memory.
    while unsafe { in8(0x61) } & 1 << 5 == 0 {
        core::hint::spin_loop();
    }
    ((tsc() - start) * 100).max(1)
}

/// Waits for `count` ticks of PIT channel 0, which has no gate and always runs. Gives up if the
/// machine has no PIT.
#[expect(unsafe_code, reason = "ports of the 8254")]
fn wait_on_pit_channel_0(count: u16) {
    for (port, value) in [(0x43, 0x30), (0x40, 0xff), (0x40, 0xff)] {
        // SAFETY: programming the 8254 PIT does not modify memory, and its interrupt is masked.
        unsafe { out8(port, value) };
    }
    for _ in 0..1_000_000 {
        // SAFETY: latching the PIT's count does not modify memory. The latched count is stable
        // until both bytes are read.
        unsafe { out8(0x43, 0) };
        // SAFETY: reading the PIT's count does not modify memory.
        let left = [(); 2].map(|()| unsafe { in8(0x40) });
        if u16::MAX - u16::from_le_bytes(left) >= count {
            break;
        }
    }
}

#[expect(unsafe_code, reason = "reads the counter")]
fn tsc() -> u64 {
    // SAFETY: every 64-bit processor has this instruction.
    unsafe { _rdtsc() }
}

static HZ: AtomicU64 = AtomicU64::new(0);
static TSC_SCALE: AtomicU64 = AtomicU64::new(0);
const NANOS_PER_SECOND: u128 = 1_000_000_000;
const PIT_HZ: u32 = 1_193_182;

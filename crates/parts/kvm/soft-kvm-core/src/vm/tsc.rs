//! The TSC frequency, and the synchronization of the vCPUs' TSCs when the VMM writes them one after
//! another.

use std::ffi::c_int;

use crate::sys::clock::HZ;

/// The frequency of a vCPU's TSC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TscRate {
    pub(crate) khz: u32,
}

impl Default for TscRate {
    fn default() -> Self {
        Self { khz: HZ / 1000 }
    }
}

impl TscRate {
    /// The argument of `KVM_SET_TSC_KHZ`: 1 MHz to 100 GHz, or 0 for the default.
    pub(crate) fn from_khz(khz: u32) -> Result<Self, c_int> {
        match khz {
            0 => Ok(Self::default()),
            1_000..=100_000_000 => Ok(Self { khz }),
            _ => Err(libc::EINVAL),
        }
    }

    pub(crate) fn is_scaled(self) -> bool {
        self != Self::default()
    }

    pub(crate) fn hz(self) -> u64 {
        u64::from(self.khz) * 1000
    }

    /// The TSC at VM time `ns`, without its offset.
    pub(crate) fn ticks(self, ns: u64) -> u64 {
        let khz = u64::from(self.khz);
        (ns / 1_000_000)
            .wrapping_mul(khz)
            .wrapping_add(ns % 1_000_000 * khz / 1_000_000)
    }

    /// kvmclock's multiplier and shift: `ns = (ticks << shift) * multiplier >> 32`. Rounds down, so
    /// that the next update does not move the guest's clock backwards.
    pub(crate) fn pvclock_scale(self) -> (u32, i8) {
        let ns_per_tick = (1_000_000_u128 << 64) / u128::from(self.khz);
        let bits = ns_per_tick.ilog2() + 1;
        (
            (ns_per_tick >> (bits - 32)) as u32,
            (bits as u8).cast_signed() - 64,
        )
    }
}

/// The vCPUs' common TSC offset from VM time, and a bitmap of the vCPUs that have adopted it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedTsc {
    pub(crate) offset: u64,
    rate: TscRate,
    set: u128,
}

/// Returns the TSC offset that vCPU `id` must use. `requested` is the offset that the VMM's TSC
/// write implies.
///
/// VMMs write the same TSC value to one vCPU after another. KVM synchronizes writes that agree
/// within a second, and all writes of 0. A busy host can take longer between two vCPUs, so the
/// tolerance is a minute for a vCPU that has not adopted the common offset yet. For a vCPU that has
/// adopted it, a difference of a second starts a new common offset, as when a snapshot is restored.
pub(crate) fn synchronize_tsc(
    common: &mut Option<SharedTsc>,
    id: u32,
    rate: TscRate,
    requested: u64,
    is_zero: bool,
) -> u64 {
    let bit = 1 << id;
    let is_in_sync = |common: &SharedTsc| {
        let distance = requested
            .wrapping_sub(common.offset)
            .cast_signed()
            .unsigned_abs();
        let tolerance = if common.set & bit == 0 { 60 } else { 1 };
        common.rate == rate && (is_zero || distance < tolerance * rate.hz())
    };
    let new = SharedTsc {
        offset: requested,
        rate,
        set: 0,
    };
    let common = common.insert(common.filter(is_in_sync).unwrap_or(new));
    common.set |= bit;
    common.offset
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_tsc_writes_share_offset() {
        const SECOND: u64 = 1_000_000_000;
        let mut common = None;
        let mut set = |id, seconds: u64, is_zero| {
            synchronize_tsc(
                &mut common,
                id,
                TscRate::default(),
                seconds * SECOND,
                is_zero,
            ) / SECOND
        };
        assert_eq!([set(0, 100, true), set(1, 90, true)], [100, 100], "a reset");
        // Restore a snapshot on a busy host, where 5 seconds pass between the two writes.
        assert_eq!([set(0, 120, false), set(1, 115, false)], [120, 120]);
        // Restore an earlier snapshot.
        assert_eq!([set(0, 110, false), set(1, 107, false)], [110, 110]);
        assert_eq!(set(1, 300, false), 300);
    }
}

//! Keeps the TSCs of all vCPUs synchronized when the VMM writes them one by one.

/// The vCPUs' common TSC offset from VM time, and a bitmap of the vCPUs that have adopted it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedTsc {
    pub(crate) offset: u64,
    set: u32,
}

/// Returns the TSC offset for vCPU `id` when the VMM's write amounts to offset `requested`.
///
/// VMMs write the same TSC value to one vCPU after another. KVM synchronizes writes that agree
/// within a second, and all writes of 0. A busy host can take longer between two vCPUs, so the
/// tolerance is a minute for a vCPU that has not adopted the common offset yet. For one that has, a
/// difference of a second starts a new offset, as when a snapshot is restored.
pub(crate) fn synchronize_tsc(
    common: &mut Option<SharedTsc>,
    id: u32,
    requested: u64,
    is_zero: bool,
) -> u64 {
    const SECOND: u64 = 1_000_000_000;
    let bit = 1 << id;
    let is_in_sync = |common: &SharedTsc| {
        let distance = requested
            .wrapping_sub(common.offset)
            .cast_signed()
            .unsigned_abs();
        let tolerance = if common.set & bit == 0 { 60 } else { 1 };
        is_zero || distance < tolerance * SECOND
    };
    let new = SharedTsc {
        offset: requested,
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
            synchronize_tsc(&mut common, id, seconds * SECOND, is_zero) / SECOND
        };
        assert_eq!([set(0, 100, true), set(1, 90, true)], [100, 100], "a reset");
        // Restore a snapshot on a busy host.
        assert_eq!([set(0, 120, false), set(1, 115, false)], [120, 120]);
        // Restore an earlier snapshot.
        assert_eq!([set(0, 110, false), set(1, 107, false)], [110, 110]);
        assert_eq!(set(1, 300, false), 300);
    }
}

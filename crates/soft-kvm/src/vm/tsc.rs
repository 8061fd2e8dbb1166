//! Keeps the TSCs of all vCPUs synchronized when the VMM writes them one by one.

/// How far all processors' counters are ahead of the machine's time, and a bit for each processor
/// that its VMM has set since.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedTsc {
    pub(crate) offset: u64,
    set: u32,
}

/// What the counter of processor `id` is ahead of the machine's time once its VMM has set it to be
/// `own` ahead.
///
/// VMMs set one counter after another and mean the same time. KVM takes it so within a second, and
/// always for 0. A busy host takes longer than that between two processors, so here it is a minute
/// for each that was not set yet. One that was is set to another time, as by a snapshot.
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
        // A snapshot, on a busy host.
        assert_eq!([set(0, 120, false), set(1, 115, false)], [120, 120]);
        // Another one, from before.
        assert_eq!([set(0, 110, false), set(1, 107, false)], [110, 110]);
        assert_eq!(set(1, 300, false), 300);
    }
}

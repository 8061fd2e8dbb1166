//! Keeps the TSCs of all vCPUs synchronized when the VMM writes them one by one.

/// How far all processors' counters are ahead of the machine's time, and a bit for each processor
/// that its VMM has set since.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommonCounter {
    pub(crate) offset: u64,
    set: u32,
}

/// What the counter of processor `id` is ahead of the machine's time once its VMM has set it to be
/// `own` ahead.
///
/// VMMs set one counter after another and mean the same time. KVM takes it so within a second, and
/// always for 0. A busy host takes longer than that between two processors, so here it is a minute
/// for each that was not set yet. One that was is set to another time, as by a snapshot.
pub(crate) fn guests_counter(
    common: &mut Option<CommonCounter>,
    id: u32,
    own: u64,
    is_zero: bool,
) -> u64 {
    const SECOND: u64 = 1_000_000_000;
    let bit = 1 << id;
    let is_meant = |common: &CommonCounter| {
        let apart = own.wrapping_sub(common.offset).cast_signed().unsigned_abs();
        let near = if common.set & bit == 0 { 60 } else { 1 };
        is_zero || apart < near * SECOND
    };
    let new = CommonCounter {
        offset: own,
        set: 0,
    };
    let common = common.insert(common.filter(is_meant).unwrap_or(new));
    common.set |= bit;
    common.offset
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_that_are_set_one_after_another_are_one() {
        const SECOND: u64 = 1_000_000_000;
        let mut common = None;
        let mut set = |id, seconds: u64, is_zero| {
            guests_counter(&mut common, id, seconds * SECOND, is_zero) / SECOND
        };
        assert_eq!([set(0, 100, true), set(1, 90, true)], [100, 100], "a reset");
        // A snapshot, on a busy host.
        assert_eq!([set(0, 120, false), set(1, 115, false)], [120, 120]);
        // Another one, from before.
        assert_eq!([set(0, 110, false), set(1, 107, false)], [110, 110]);
        assert_eq!(set(1, 300, false), 300);
    }
}

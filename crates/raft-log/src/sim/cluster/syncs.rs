//! Disks on which each sync takes long, during the whole run.

/// A disk that syncs all writes together that have arrived since it began the previous sync.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Syncs {
    /// The end of the current sync, and of the next one, for entries that arrive meanwhile.
    ends: [u64; 2],
}

impl Syncs {
    /// When a write that arrives now is durable, if a sync takes this long.
    pub(super) fn write(&mut self, now: u64, takes: u64) -> u64 {
        let [current, next] = self.ends;
        self.ends = if now >= next {
            [now + takes; 2]
        } else if now >= current {
            [next, next + takes]
        } else {
            [current, next.max(current + takes)]
        };
        self.ends[1]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_during_sync_wait_for_next_sync() {
        let mut syncs = Syncs::default();
        let ends = [0, 10, 99, 100, 150, 250, 400].map(|now| syncs.write(now, 100));
        assert_eq!(ends, [100, 200, 200, 300, 300, 400, 500]);
    }
}

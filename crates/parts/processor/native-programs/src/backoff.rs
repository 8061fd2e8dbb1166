//! Exponential backoff for programs that have fallen back to the translator.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Tracks the backoff of each program. Every fallback doubles both the delay and the amount of
/// computation required before the program runs natively again. This matters for servers, which
/// compute in short bursts and must have all their pages remapped on each attempt.
///
/// Programs are identified by their page-table root and, since roots are reused, by a stack page.
#[derive(Debug, Default)]
pub(crate) struct Backoffs(BTreeMap<u64, Backoff>);

#[derive(Clone, Copy, Debug)]
struct Backoff {
    until: Instant,
    fallbacks: u32,
    stack: Option<StackPage>,
}

/// The linear and guest-physical address of a program's stack. Another program is unlikely to have
/// the same mapping, so it reveals when a page-table root has been reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StackPage {
    pub(crate) linear: u64,
    pub(crate) gpa: u64,
}

impl Backoff {
    fn delay_duration(self) -> Duration {
        BASE_DELAY * 2_u32.pow(self.fallbacks)
    }

    fn is_expired(self, now: Instant) -> bool {
        now.saturating_duration_since(self.until) >= RETENTION
    }
}

impl Backoffs {
    /// Records a fallback of the program with page-table root `root`.
    pub(crate) fn add(&mut self, root: u64, stack: Option<StackPage>, now: Instant) {
        self.0.retain(|_, backoff| !backoff.is_expired(now));
        let before = self.0.get(&root).map_or(0, |backoff| backoff.fallbacks);
        let mut backoff = Backoff {
            until: now,
            fallbacks: (before + 1).min(DOUBLINGS),
            stack,
        };
        backoff.until += backoff.delay_duration();
        self.0.insert(root, backoff);
    }

    /// Clears the backoff if another program has reused `root`. `translate` converts a linear
    /// address to a guest-physical one, using the page tables at `root`.
    pub(crate) fn clear_if_root_reused(
        &mut self,
        root: u64,
        translate: impl FnOnce(u64) -> Option<u64>,
    ) {
        let stack = self.0.get(&root).and_then(|backoff| backoff.stack);
        if stack.is_some_and(|stack| translate(stack.linear) != Some(stack.gpa)) {
            self.0.remove(&root);
        }
    }

    /// The multiplier of the program's instruction threshold; `None` during its delay.
    pub(crate) fn threshold_factor(&self, root: u64, now: Instant) -> Option<u64> {
        let backoff = self.0.get(&root).filter(|backoff| !backoff.is_expired(now));
        match backoff {
            Some(backoff) if now < backoff.until => None,
            Some(backoff) => Some(1 << backoff.fallbacks.min(THRESHOLD_DOUBLINGS)),
            None => Some(1),
        }
    }

    /// Clears the backoff once `native`, the time for which the program has run natively, reaches
    /// four times its last delay.
    pub(crate) fn record_native_time(&mut self, root: u64, native: Duration) {
        let backoff = self.0.get(&root);
        if backoff.is_some_and(|backoff| native >= backoff.delay_duration() * 4) {
            self.0.remove(&root);
        }
    }
}

/// The base of the exponential backoff. After `n` fallbacks the delay is 2^`n` times this value.
const BASE_DELAY: Duration = Duration::from_millis(5);
const DOUBLINGS: u32 = 7;
const THRESHOLD_DOUBLINGS: u32 = 5;
/// How long a backoff is remembered after its delay ends.
const RETENTION: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: u64 = 0x1000;

    #[test]
    fn repeated_fallbacks_raise_the_native_execution_threshold() {
        let (mut backoff, mut now) = (Backoffs::default(), Instant::now());
        assert_eq!(backoff.threshold_factor(ROOT, now), Some(1));
        for threshold_factor in [2, 4, 8, 16, 32, 32] {
            backoff.add(ROOT, None, now);
            assert_eq!(
                backoff.threshold_factor(ROOT, now),
                None,
                "during the delay"
            );
            assert_eq!(
                backoff.threshold_factor(0x2000, now),
                Some(1),
                "another program"
            );
            now = backoff.0[&ROOT].until;
            assert_eq!(backoff.threshold_factor(ROOT, now), Some(threshold_factor));
            backoff.record_native_time(ROOT, BASE_DELAY);
            assert_eq!(
                backoff.threshold_factor(ROOT, now),
                Some(threshold_factor),
                "only briefly profitable"
            );
        }
        backoff.record_native_time(ROOT, Duration::from_secs(3));
        assert_eq!(
            backoff.threshold_factor(ROOT, now),
            Some(1),
            "a compiler after all"
        );
        backoff.add(ROOT, None, now);
        let later = now + RETENTION * 2;
        assert_eq!(backoff.threshold_factor(ROOT, later), Some(1), "expired");
    }

    #[test]
    fn reused_page_table_root_clears_backoff() {
        let (mut backoff, now) = (Backoffs::default(), Instant::now());
        let (linear, gpa) = (0x7ffd_0000_0000, 0x5000);
        backoff.add(ROOT, Some(StackPage { linear, gpa }), now);
        backoff.clear_if_root_reused(ROOT, |at| (at == linear).then_some(gpa));
        assert_eq!(backoff.threshold_factor(ROOT, now), None);
        backoff.clear_if_root_reused(ROOT, |_| None);
        assert_eq!(backoff.threshold_factor(ROOT, now), Some(1));
    }
}

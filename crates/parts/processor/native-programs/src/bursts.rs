//! Predicts whether a native program will enter its kernel again after a few instructions.
//!
//! System calls come in bursts, such as `open`, `fstat` and `read`, and so do page faults. The
//! translator runs the code between them in less time than one stop takes.

/// The number of instructions that a program runs in the translator, when a burst is predicted,
/// before it returns to its stub.
pub(crate) const BUDGET: u64 = 8000;
/// A burst is predicted when a counter is at least this high. After this many short native runs,
/// translating the code is likely to be faster.
const THRESHOLD: i8 = 8;
const COUNT_MAX: i8 = 48;
/// The amount subtracted from a counter when a predicted burst turns out to be a long run. Each
/// short run adds 1, so one long translated run cancels this many short ones.
const PENALTY: i8 = 3;
const INDEX_BITS: u32 = 14;

/// A table of saturating counters, as in a branch predictor. All programs share it, because builds
/// and test suites start the same ones many times.
#[derive(Debug)]
pub(crate) struct Bursts {
    counters: Box<[i8]>,
    /// RIP and RSP at the previous return from the kernel.
    previous: (u64, u64),
    /// The index of the counter used for the last prediction, until the outcome is known.
    pending: Option<usize>,
}

impl Default for Bursts {
    fn default() -> Self {
        Self {
            counters: vec![0; 1 << INDEX_BITS].into(),
            previous: (0, 0),
            pending: None,
        }
    }
}

impl Bursts {
    /// Whether the code after this return from the kernel should be translated.
    pub(crate) fn predict_burst(&mut self, rip: u64, rsp: u64) -> bool {
        let (old_rip, old_rsp) = std::mem::replace(&mut self.previous, (rip, rsp));
        // Build the key only from values that address randomization does not affect. The change in
        // stack depth distinguishes callers.
        let key = rip & 0xfff | (old_rip & 0xfff) << 12 | rsp.wrapping_sub(old_rsp) << 24;
        let index = (key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - INDEX_BITS)) as usize;
        self.pending = Some(index);
        self.counters[index] >= THRESHOLD
    }

    pub(crate) fn ran_natively(&mut self, is_short: bool) {
        self.update(|count| {
            if is_short {
                count + 1
            } else {
                count - i8::from(count > 0)
            }
        });
    }

    /// Updates the counter of the last prediction after a run in the translator. The prediction was
    /// correct if the program has entered the kernel again.
    pub(crate) fn ran_translated(&mut self, has_entered_kernel: bool) {
        self.update(|count| match has_entered_kernel {
            true => count + 1,
            false if count - PENALTY >= THRESHOLD => count - PENALTY,
            false => -THRESHOLD,
        });
    }

    fn update(&mut self, change: impl FnOnce(i8) -> i8) {
        if let Some(index) = self.pending.take() {
            self.counters[index] = change(self.counters[index]).min(COUNT_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a process that returns from the same system call at two stack depths. The run
    /// after the second return is always long. Returns whether each of the two runs was translated.
    fn run(bursts: &mut Bursts, base: u64, is_first_short: bool) -> [bool; 2] {
        bursts.predict_burst(base, base);
        [(64, is_first_short), (256, false)].map(|(depth, is_short)| {
            let is_translated = bursts.predict_burst(base + 0x123, base - depth);
            match is_translated {
                true => bursts.ran_translated(is_short),
                false => bursts.ran_natively(is_short),
            }
            is_translated
        })
    }

    #[test]
    fn burst_prediction_ignores_address_randomization_and_adapts_to_change() {
        let mut bursts = Bursts::default();
        for process in 1..100 {
            assert_eq!(run(&mut bursts, process << 20, true), [process > 8, false]);
        }
        let wrong = (1..100).filter(|process| run(&mut bursts, process << 20, false)[0]);
        assert_eq!(wrong.count(), 14);
    }
}

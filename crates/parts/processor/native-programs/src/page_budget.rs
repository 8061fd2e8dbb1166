//! Decides how long a program stays in the translator once it has entered a translated page.
//!
//! Such a page can hold code that is hot for a while. In Node.js 20, for example, V8's assembler
//! shares a page with XGETBV. Translating its callers too is faster than a stop for each call.

/// The translator runs about this many instructions in the time of a stop.
const BUDGET_MIN: u64 = 4000;
const BUDGET_MAX: u64 = 200_000;

/// An instruction budget that doubles after a short native run, and halves after a long one.
#[derive(Debug, Default)]
pub(crate) struct PageBudget(u64);

impl PageBudget {
    /// Records the native run that ended in a translated page. Returns the number of instructions
    /// to translate, or `None` if the program should return to its stub when it leaves the page.
    pub(crate) fn after_native_run(&mut self, is_short: bool) -> Option<u64> {
        self.0 = match is_short {
            true => (self.0 * 2).clamp(BUDGET_MIN, BUDGET_MAX),
            false => self.0 / 2,
        };
        (self.0 >= BUDGET_MIN).then_some(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_page_takes_few_stops_and_translation_ends_when_it_cools() {
        let mut budget = PageBudget::default();
        let mut translated = |stops, is_short| -> u64 {
            (0..stops)
                .filter_map(|_| budget.after_native_run(is_short))
                .sum()
        };
        assert_eq!(translated(100, false), 0);
        assert!(translated(100, true) > 90 * BUDGET_MAX);
        assert!(translated(6, false) < BUDGET_MAX);
        assert_eq!(translated(100, false), 0);
    }

    #[test]
    fn pairs_of_calls_do_not_raise_the_budget() {
        let mut budget = PageBudget::default();
        for _ in 0..100 {
            assert_eq!(budget.after_native_run(true), Some(BUDGET_MIN));
            assert_eq!(budget.after_native_run(false), None);
        }
    }
}

//! The report that shows whether a target reaches the code that it is meant to test.

use arbitrary::{Result, Unstructured};

/// How often one input reached each goal of a target.
#[derive(Debug)]
pub struct Reached(Vec<(&'static str, u64)>);

impl Reached {
    /// Declares all goals in advance, so that a missed goal is reported with a count of 0.
    pub(crate) fn new(goals: &[&'static str]) -> Self {
        Self(goals.iter().map(|&goal| (goal, 0)).collect())
    }

    /// Runs `body` on `data`, and returns the goals that it counted.
    pub(crate) fn collect(
        goals: &[&'static str],
        data: &[u8],
        body: fn(&mut Unstructured<'_>, &mut Self) -> Result<()>,
    ) -> Self {
        let mut reached = Self::new(goals);
        // The only error is the end of the input.
        let _ = body(&mut Unstructured::new(data), &mut reached);
        reached
    }

    /// Adds a number or a `bool` to the count of `goal`.
    pub(crate) fn add(&mut self, goal: &str, count: impl Into<u64>) {
        let count = count.into();
        if count > 0 {
            let entry = self.0.iter_mut().find(|(name, _)| *name == goal);
            entry.expect("the goal is declared").1 += count;
        }
    }

    /// The name and count of each goal.
    pub fn counts(&self) -> &[(&'static str, u64)] {
        &self.0
    }
}

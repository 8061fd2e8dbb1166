//! The report that shows whether a target reaches the code that it is meant to test.

/// How often one input reached each goal of a target.
#[derive(Debug)]
pub struct Reached(Vec<(&'static str, u64)>);

impl Reached {
    /// Declares all goals in advance, so that a missed goal is reported with a count of 0.
    pub(crate) fn new(goals: &[&'static str]) -> Self {
        Self(goals.iter().map(|&goal| (goal, 0)).collect())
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

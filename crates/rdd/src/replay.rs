//! Values that must be equal in the driver and in the copies of the program that a cluster runs.

use std::any::type_name;
use std::io;

use crate::block::{decode, try_encode};
use crate::context::Context;
use crate::data::Data;

/// The sequence of values that the driver records and its workers replay.
pub(crate) trait ReplayLog: Send + Sync {
    /// In the driver, records the result of `make` and returns `None`; a failure is reported by the
    /// next action. In a worker, returns the recorded bytes. `label` detects a diverging program.
    fn step(&self, label: &str, make: &mut dyn FnMut() -> io::Result<Vec<u8>>) -> Option<Vec<u8>>;
}

impl Context {
    /// Runs `f` once, in the program that the user started, and returns its result.
    ///
    /// The workers of a cluster run the program again to get its closures; there this returns the
    /// driver's result without calling `f`. Use it for side effects such as writing or deleting
    /// files, and for values that differ between processes: the time, random numbers, environment
    /// variables, standard input, the order of a `HashMap`. `f` must not use the context.
    pub fn on_driver<T: Data>(&self, f: impl FnOnce() -> T) -> T {
        self.values_of_driver(Box::new(|| vec![f()])).remove(0)
    }

    pub(crate) fn values_of_driver<T: Data>(
        &self,
        make: Box<dyn FnOnce() -> Vec<T> + '_>,
    ) -> Vec<T> {
        let Some(log) = self.replay_log() else {
            return make();
        };
        let (mut make, mut values) = (Some(make), Vec::new());
        let recorded = log.step(type_name::<T>(), &mut || {
            values = make.take().expect("a step is recorded once")();
            try_encode(&values)
        });
        match recorded {
            Some(bytes) => decode(&bytes).expect("the driver's values arrive intact"),
            None => values,
        }
    }
}

//! Sends values from the driver to the worker processes that replay its program, so that all
//! processes use the same values.

use std::any::type_name;
use std::cell::{LazyCell, RefCell};
use std::panic::Location;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::Row;
use crate::plan::context::Context;
use crate::plan::job::Job;
use crate::storage::block::{decode, encode};

/// Identifies the call that sent a value.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ValueSite {
    /// The number of datasets that the context had created at the time of the call.
    pub(crate) datasets: u64,
    pub(crate) type_name: String,
    pub(crate) location: String,
}

/// The call site of a sent value, and the value encoded as a block.
pub(crate) type DriverValue = (ValueSite, ByteBuf);

/// The sequence of values that the driver records and its workers replay.
pub(crate) trait ReplayLog: Send + Sync {
    /// Records or replays one value.
    ///
    /// The driver records the result of `make` and returns `None`. A worker returns the recorded
    /// bytes, or `None` if the driver made no matching call.
    fn step(&self, site: ValueSite, make: &mut dyn FnMut() -> Vec<u8>) -> Option<Vec<u8>>;

    /// In a cluster's worker, runs the tasks of [`Context::drive`] until the driver has left it.
    /// `build` makes a job from its encoded argument, or returns `None` if that is invalid.
    fn serve_driven_jobs(&self, _build: &dyn Fn(&[u8]) -> Option<Job>) {}

    /// Returns the recorded values to send to a newly started worker.
    #[cfg_attr(
        not(feature = "processes"),
        expect(dead_code, reason = "a cluster stores them")
    )]
    fn values(&self) -> Vec<DriverValue> {
        Vec::new()
    }
}

const DECODE_PANIC_MESSAGE: &str = "the driver's values arrive intact";

impl Context {
    /// Runs `f` only in the driver, which is the process that the user started, and returns its
    /// result.
    ///
    /// Worker processes rerun the program to obtain its closures. In a worker, this method returns
    /// the driver's result without calling `f`. Use it for side effects such as writing or deleting
    /// files, for input that only the driver has, and for values that decide which datasets the
    /// program builds. `f` must not use the context.
    #[track_caller]
    pub fn on_driver<T: Row>(&self, f: impl FnOnce() -> T) -> T {
        let values = LazyCell::new(|| RefCell::new(vec![f()]));
        match self.replay(type_name::<T>(), &mut || encode(&values.borrow())) {
            Some(bytes) => decode(&bytes).expect(DECODE_PANIC_MESSAGE).remove(0),
            None => values.take().remove(0),
        }
    }

    /// Returns the driver's value in every process.
    #[track_caller]
    pub(crate) fn send<T: Row>(&self, value: T) -> T {
        self.send_all(vec![value]).remove(0)
    }

    /// Like [`Self::send`], for several values.
    #[track_caller]
    pub(crate) fn send_all<T: Row>(&self, own: Vec<T>) -> Vec<T> {
        let sent = self.replay(type_name::<T>(), &mut || encode(&own));
        sent.map_or(own, |bytes| decode(&bytes).expect(DECODE_PANIC_MESSAGE))
    }

    /// Returns the driver's number for a broadcast or accumulator of type `H`.
    #[track_caller]
    pub(crate) fn send_number<H>(&self, own: usize) -> usize {
        let sent = self.replay(type_name::<H>(), &mut || encode(&[own]));
        sent.map_or(own, |bytes| decode(&bytes).expect(DECODE_PANIC_MESSAGE)[0])
    }

    /// Panics if the worker passes a different broadcast or accumulator than the driver did. These
    /// are matched by creation order, so the worker would otherwise silently use the wrong one.
    #[track_caller]
    pub(crate) fn assert_same_number<H>(&self, own: usize) {
        assert!(
            self.send_number::<&H>(own) == own,
            "the program diverged: the worker passes another broadcast or accumulator than the \
             driver; create them in a fixed order, not in that of a HashMap or HashSet"
        );
    }

    #[track_caller]
    fn replay(&self, type_name: &str, make: &mut dyn FnMut() -> Vec<u8>) -> Option<Vec<u8>> {
        let log = self.replay_log()?;
        let site = ValueSite {
            datasets: self.dataset_count(),
            type_name: type_name.to_owned(),
            location: Location::caller().to_string(),
        };
        log.step(site, make)
    }
}

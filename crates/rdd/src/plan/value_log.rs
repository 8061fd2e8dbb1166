//! The log of driver values that each worker process receives at startup.

use parking_lot::Mutex;

use crate::plan::replay::{DriverValue, ReplayLog, ValueSite};

/// The driver's side of the log, which records values.
#[derive(Default)]
pub(crate) struct RecordedValues(Mutex<Vec<DriverValue>>);

impl ReplayLog for RecordedValues {
    fn step(&self, site: ValueSite, make: &mut dyn FnMut() -> Vec<u8>) -> Option<Vec<u8>> {
        let bytes = make();
        self.0.lock().push((site, bytes.into()));
        None
    }

    fn values(&self) -> Vec<DriverValue> {
        self.0.lock().clone()
    }
}

/// A worker's side of the log, which replays the driver's values.
pub(crate) struct ReceivedValues(pub(crate) Mutex<Vec<DriverValue>>);

impl ReplayLog for ReceivedValues {
    /// Finds the driver's value by dataset count and type. The source location only breaks ties,
    /// because the worker may build the lineage with separate code.
    fn step(&self, site: ValueSite, _: &mut dyn FnMut() -> Vec<u8>) -> Option<Vec<u8>> {
        let mut values = self.0.lock();
        let (index, _) = (values.iter().map(|(other, _)| other).enumerate())
            .filter(|(_, other)| {
                other.datasets == site.datasets && other.type_name == site.type_name
            })
            .min_by_key(|(_, other)| other.location != site.location)?;
        Some(values.remove(index).1.into_vec())
    }
}

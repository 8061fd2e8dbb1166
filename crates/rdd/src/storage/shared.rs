//! Values that the tasks of one job build once in each process.

use std::any::Any;
use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::data::RddId;

type Slot = Mutex<Option<Arc<dyn Any + Send + Sync>>>;

/// Holds a value for each dataset and version of a stage's inputs. A recomputed shuffle may differ
/// from the lost one, and then has a new version.
#[derive(Default)]
pub(crate) struct SharedValues(Mutex<HashMap<(RddId, u64), Arc<Slot>>>);

impl SharedValues {
    /// Other tasks wait while one builds the value. If that fails, the next one tries.
    pub(crate) fn get_or_build<T: Any + Send + Sync, E>(
        &self,
        key: (RddId, u64),
        build: impl FnOnce() -> Result<T, E>,
    ) -> Result<Arc<T>, E> {
        let slot = {
            let mut slots = self.0.lock();
            // A job with many stages would otherwise keep the tables of all of them.
            slots.retain(|(_, version), slot| *version == key.1 || is_in_use(slot));
            slots.entry(key).or_default().clone()
        };
        let mut slot = slot.lock();
        let value = match &*slot {
            Some(value) => value.clone(),
            None => slot.insert(Arc::new(build()?)).clone(),
        };
        Ok(value.downcast().expect("a dataset shares one type"))
    }
}

fn is_in_use(slot: &Arc<Slot>) -> bool {
    // A task that has locked the slot has a clone of it, so the second test does not wait.
    Arc::strong_count(slot) > 1
        || slot
            .lock()
            .as_ref()
            .is_some_and(|it| Arc::strong_count(it) > 1)
}

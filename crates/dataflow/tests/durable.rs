//! Tests the `Durable` runtime by crashing it at many different storage writes.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use chandy_lamport::{MemoryStorage, Storage};
use dataflow::{Continuous, Durable, Ended, MemoryOutput, RestoreError, Stopper, TaskError};

use crate::joins::{expected_join, join_job};
use crate::oracle::lines;

/// A storage that survives across runs and fails after a set number of writes. The failing write
/// leaves a complete file, a partial file or no file.
#[derive(Clone, Default)]
struct FailingStorage(Arc<Mutex<(MemoryStorage, u64)>>);

impl FailingStorage {
    fn lock_storage(&self) -> MutexGuard<'_, (MemoryStorage, u64)> {
        self.0.lock().expect("nothing panics here")
    }
}

impl Storage for FailingStorage {
    type Error = io::Error;

    fn put(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut all = self.lock_storage();
        let left = all.1;
        all.1 = left.saturating_sub(1);
        let there = match left {
            0 => return Err(io::Error::other("it is gone")),
            1 => [bytes.len(), bytes.len() / 2, 0][bytes.len() % 3],
            _ => bytes.len(),
        };
        if there > 0 {
            let Ok(()) = all.0.put(name, &bytes[..there]);
        }
        if left == 1 {
            return Err(io::Error::other("the power is gone"));
        }
        Ok(())
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let Ok(bytes) = self.lock_storage().0.read(name);
        Ok(bytes)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let Ok(names) = self.lock_storage().0.names();
        Ok(names)
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        let Ok(()) = self.lock_storage().0.delete(name);
        Ok(())
    }
}

#[test]
fn output_is_exactly_once_at_every_crash_point() {
    let (within, expected) = ((-5, 10), expected_join(3, (-5, 10)));
    for workers in [1, 3] {
        for writes in (9..60).step_by(3) {
            let (storage, outputs) = (
                FailingStorage::default(),
                [MemoryOutput::default(), MemoryOutput::default()],
            );
            let (mut attempts, mut restored) = (0, false);
            loop {
                attempts += 1;
                assert!(attempts < 100, "the job makes no progress");
                storage.lock_storage().1 = writes + attempts;
                let job = join_job(&outputs, 3, within);
                match Durable::new(workers).run(&job, storage.clone(), &Stopper::default()) {
                    Ok(report) => {
                        assert_eq!(report.ended, Ended::Finished);
                        restored |= report.restored;
                        break;
                    }
                    Err(TaskError::Io { .. }) => {}
                    Err(other) => panic!("{other}"),
                }
            }
            assert_eq!(
                lines(&outputs),
                expected,
                "{workers} workers, {writes} writes"
            );
            assert_eq!(restored, attempts > 1);
        }
    }
}

#[test]
fn steps_from_different_job_or_runtime_are_rejected() {
    let cause = |error: TaskError| -> RestoreError {
        let TaskError::Io { source, .. } = &error else {
            panic!("{error:?}");
        };
        let cause = source.get_ref().and_then(|cause| cause.downcast_ref());
        cause.cloned().unwrap_or_else(|| panic!("{error:?}"))
    };
    let outputs = || [MemoryOutput::default(), MemoryOutput::default()];
    let run = |storage| {
        let job = join_job(&outputs(), 3, (0, 0));
        Durable::new(1).run(&job, storage, &Stopper::default())
    };
    let storage = FailingStorage::default();
    storage.lock_storage().1 = u64::MAX;
    let job = join_job(&outputs(), 3, (0, 0));
    Continuous::new()
        .run(&job, storage.clone(), &Stopper::default())
        .unwrap();
    assert_eq!(cause(run(storage).unwrap_err()), RestoreError::Steps);
    let volatile = Durable::new(1).run(&job, MemoryStorage::default(), &Stopper::default());
    assert_eq!(cause(volatile.unwrap_err()), RestoreError::Fleeting);
}

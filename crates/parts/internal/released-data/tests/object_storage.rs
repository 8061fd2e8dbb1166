//! The snapshots of a stream job in an object store, with the objects of its lock.
#![cfg(feature = "object-store")]

use std::path::Path;
use std::sync::Arc;

use chandy_lamport::object_store::local::LocalFileSystem;
use chandy_lamport::storage::ObjectStorage;
use dataflow::{Continuous, FileOutput, Stopper};

use crate::archive::unpack_all;
use crate::numbers::{job, lines, write_line};

/// The earlier job has written the numbers 0 to 19, and still owns the storage.
#[test]
fn new_job_takes_over() {
    let data = unpack_all("d621f630/object-store.tar.xz");
    let _entered = data.enter();
    let earlier_owner = data.bytes("job/.job.owner");
    let store = LocalFileSystem::new_with_prefix(data.root()).unwrap();
    let storage = ObjectStorage::new(Arc::new(store), "job".into());
    let open = |_| FileOutput::new(Path::new("numbers"));
    let job = job(20..30, |numbers| numbers.sink(open, write_line));
    let report = Continuous::new().run(&job, storage, &Stopper::default());
    assert!(report.unwrap().restored.is_some());
    assert_eq!(data.text("numbers"), lines(0..30));
    assert_ne!(data.bytes("job/.job.owner"), earlier_owner);
}

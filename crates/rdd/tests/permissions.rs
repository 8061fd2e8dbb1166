//! State is private, and saved datasets follow the umask.
#![cfg(all(unix, feature = "threads"))]

use std::fs;
use std::sync::Arc;

use rdd::{Context, Directory, Location, StorageLevel, ThreadOptions, Threads};
use test_support::{modes_below, with_open_umask};

use crate::datasets::sale;

#[test]
fn checkpoints_and_spills_are_private_and_datasets_are_not() {
    with_open_umask(|| {
        let root = tempfile::tempdir().unwrap();
        let threads = Arc::new(Threads::new(ThreadOptions::default()).unwrap());
        let context = Context::new(threads.clone(), 2);
        let sales = context.parallelize([sale("Bonn", 1), sale("Ulm", 2)], 2);
        let sales = sales.persist(StorageLevel::DiskOnly);
        assert_eq!(sales.count(), Ok(2));
        assert_eq!(modes_below(threads.temp_directory()), ["600", "700"]);

        let [new, old] = ["new", "old"].map(|name| root.path().join(name));
        fs::create_dir(&old).unwrap();
        for path in [&new, &old] {
            let storage = Arc::new(Directory::new(path).unwrap());
            sales.checkpoint(storage, "sales").unwrap();
        }
        assert_eq!(modes_below(&new), ["600", "700"]);
        assert_eq!(modes_below(&old), ["600", "700", "777"]);

        let published = root.path().join("published");
        let table = || Location::from(published.join("table")).partition_by(["town"]);
        sales.save_as_csv(table()).unwrap();
        assert_eq!(modes_below(&published), ["666", "777"]);
        sales.save_as_csv(table().append()).unwrap();
        assert_eq!(modes_below(&published.join("table")), ["666", "777"]);
    });
}

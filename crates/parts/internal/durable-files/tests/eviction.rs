//! Evicting files from a cache directory.

use std::fs::{self, File};
use std::time::{Duration, UNIX_EPOCH};

use durable_files::{Retention, evict};

#[test]
fn oldest_files_beyond_the_limit_are_evicted() {
    let dir = tempfile::tempdir().unwrap();
    let oldest_first = ["kept", "small", "large", "z", "abandoned", "a"];
    for (name, time) in oldest_first.into_iter().zip(0..) {
        let file = File::create(dir.path().join(name)).unwrap();
        file.set_len(if name == "large" { 9 } else { 2 }).unwrap();
        let used = UNIX_EPOCH + Duration::from_secs(time);
        file.set_modified(used).unwrap();
    }
    let left_with = |limit| {
        evict(dir.path(), limit, |path, metadata| {
            match path.file_name().unwrap().to_str() {
                Some("kept") => Retention::Keep,
                Some("abandoned") => Retention::Remove,
                _ => Retention::Weight(metadata.len()),
            }
        });
        let exists = |name: &&str| fs::exists(dir.path().join(name)).unwrap();
        Vec::from_iter(oldest_first.into_iter().filter(exists))
    };
    assert_eq!(left_with(15), ["kept", "small", "large", "z", "a"]);
    assert_eq!(left_with(12), ["kept", "z", "a"]);
    assert_eq!(left_with(2), ["kept", "a"]);
}

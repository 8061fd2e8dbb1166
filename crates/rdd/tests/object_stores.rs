//! Datasets in object stores: in memory, in a directory, and over S3's API.
#![cfg(all(feature = "threads", feature = "object-store"))]

#[cfg(feature = "s3")]
mod faults;

use std::fs;

use rdd::{Context, Objects, Storage};

use crate::datasets::{assert_fails, check_storage};

fn check_store(objects: &Objects) {
    check_storage(&|name| objects.location(name));
    let context = Context::local(2).unwrap();
    let text = |name| context.text_file(objects.location(name), 3);

    // This data is large enough to need a multipart upload, and several range requests per split.
    let lines: Vec<_> = (0..9).map(|n| n.to_string().repeat(1 << 20)).collect();
    context
        .parallelize(lines.clone(), 1)
        .save_as_text_file(objects.location("large"))
        .unwrap();
    assert!(text("large").collect().unwrap() == lines);
    assert_fails(text("large/{.*,_I*}").count(), "no file matches");

    objects.write("logs/a", b"old\n").unwrap();
    let listed = text("logs");
    objects.write("logs/b", b"").unwrap();
    objects.write("logs/c", b"later\n").unwrap();
    assert_eq!(listed.collect().unwrap(), ["old"]);
    objects.write("logs/a", b"new\n").unwrap();
    assert_fails(listed.count(), "changed");
    assert_eq!(text("logs").collect().unwrap(), ["new", "later"]);
    objects.remove("logs/a").unwrap();
    assert_fails(listed.count(), "logs/a");

    objects.write("hadoop/day=1_$folder$", b"no row\n").unwrap();
    objects.write("hadoop/day=1/a", b"row\n").unwrap();
    assert_eq!(text("hadoop").collect().unwrap(), ["row"]);

    // Simulate task attempts that finish after their save has failed or has been committed.
    objects.write("late/.attempt-1", b"late\n").unwrap();
    assert!(text("late").count().is_err());
    context
        .parallelize([1], 1)
        .save_as_text_file(objects.location("late"))
        .unwrap();
    objects.write("late/.attempt-2", b"late\n").unwrap();
    assert_eq!(text("late").collect().unwrap(), ["1"]);

    let storage = std::sync::Arc::new(objects.clone());
    context
        .parallelize(0..9u8, 2)
        .checkpoint(storage.clone(), "zwölf")
        .unwrap();
    assert_eq!(
        context.restore::<u8>(storage, "zwölf").unwrap().count(),
        Ok(9)
    );
}

fn in_directory(directory: &tempfile::TempDir) -> Objects {
    Objects::at(&format!("file://{}", directory.path().display())).unwrap()
}

#[test]
fn stores_hold_committed_datasets() {
    check_store(&Objects::at("memory:///").unwrap());
    check_store(&in_directory(&tempfile::tempdir().unwrap()));
}

#[cfg(feature = "s3")]
#[test]
#[ignore = "`.ci/run s3` starts the store"]
fn long_s3_holds_committed_datasets() {
    // Require these variables. Without them, the client would contact AWS, or ask a metadata
    // service for credentials.
    let variable = |name| std::env::var(name).unwrap_or_else(|_| panic!("set {name}"));
    assert!(variable("AWS_ENDPOINT").starts_with("http://127.0.0.1:"));
    variable("AWS_ACCESS_KEY_ID");
    variable("AWS_SECRET_ACCESS_KEY");
    check_store(&Objects::at("s3://datasets/tests").unwrap());
}

#[test]
fn literal_and_legacy_encoded_keys_are_readable() {
    let (directory, context) = (tempfile::tempdir().unwrap(), Context::local(1).unwrap());
    let (objects, path) = (in_directory(&directory), |name| directory.path().join(name));
    let text = |name| context.text_file(objects.location(name), 1);
    fs::write(path("münchen [1].log"), "new").unwrap();
    text("münchen [1].log")
        .save_as_text_file(objects.location("zürich"))
        .unwrap();
    assert_eq!(fs::read(path("zürich/part-00000")).unwrap(), b"new\n");

    fs::create_dir(path("k%C3%B6ln")).unwrap();
    fs::write(path("k%C3%B6ln/part-00000"), "old").unwrap();
    for name in ["köln", "köln/part-00000", "köln/*", "kö?n"] {
        assert_eq!(text(name).collect().unwrap(), ["old"], "{name}");
    }
    assert_eq!(objects.read("köln/part-00000").unwrap(), b"old");
    objects.remove("köln/part-00000").unwrap();
    assert!(!path("k%C3%B6ln/part-00000").exists());
}

//! Tests the crash states of files.

use std::collections::BTreeSet;

use crash_disk::CrashFiles;

/// The contents of `name` in all states after a power failure.
fn outcomes(files: &CrashFiles, name: &str) -> BTreeSet<Option<Vec<u8>>> {
    let states = files.states().map(|left| {
        let mut after = files.clone();
        after.lose_power(&left);
        after.read(name).map(<[u8]>::to_vec)
    });
    states.collect()
}

fn texts<const N: usize>(texts: [Option<&str>; N]) -> BTreeSet<Option<Vec<u8>>> {
    let bytes = |text: Option<&str>| text.map(|text| text.as_bytes().to_vec());
    texts.into_iter().map(bytes).collect()
}

#[test]
fn durability_needs_file_and_directory_sync() {
    let mut files = CrashFiles::default();
    files.write("log", 0, b"ab");
    let zeros = Some("\0\0");
    assert_eq!(
        outcomes(&files, "log"),
        texts([None, Some(""), zeros, Some("ab")])
    );
    assert!(files.sync("log"));
    assert_eq!(outcomes(&files, "log"), texts([None, Some("ab")]));
    files.sync_names();
    assert_eq!(outcomes(&files, "log"), texts([Some("ab")]));
}

#[test]
fn rename_is_atomic_only_after_fsync() {
    let mut files = CrashFiles::default();
    files.write("data", 0, b"old");
    files.sync("data");
    files.sync_names();
    files.write("new", 0, b"new");
    let mut careful = files.clone();
    assert!(careful.sync("new") && careful.rename("new", "data"));
    assert_eq!(
        outcomes(&careful, "data"),
        texts([Some("old"), Some("new")])
    );

    // Rename without a preceding fsync, so that the new name can reach the disk before the data.
    assert!(files.rename("new", "data"));
    let expected = [Some("old"), Some("new"), Some(""), Some("\0\0\0")];
    assert_eq!(outcomes(&files, "data"), texts(expected));
}

#[test]
fn write_can_be_torn_at_sector_boundaries() {
    let mut files = CrashFiles::default();
    files.set_length("data", 1024);
    files.sync("data");
    files.sync_names();
    files.write("data", 510, &[1; 4]);
    let bytes = |after: Option<Vec<u8>>| after.map(|bytes| bytes[510..514].to_vec());
    let found: BTreeSet<_> = outcomes(&files, "data").into_iter().map(bytes).collect();
    let expected = [[0, 0, 0, 0], [1, 1, 0, 0], [0, 0, 1, 1], [1, 1, 1, 1]];
    assert_eq!(found, expected.map(|bytes| Some(bytes.to_vec())).into());
}

#[test]
fn truncated_bytes_do_not_reappear() {
    let mut files = CrashFiles::default();
    files.write("log", 0, b"abcd");
    files.set_length("log", 1);
    files.set_length("log", 3);
    assert_eq!(files.read("log"), Some(&b"a\0\0"[..]));
    files.sync("log");
    files.sync_names();
    assert_eq!(outcomes(&files, "log"), texts([Some("a\0\0")]));
    assert!(files.remove("log") && !files.remove("log"));
    assert_eq!(files.names().count(), 0);
    assert_eq!(outcomes(&files, "log"), texts([None, Some("a\0\0")]));
}

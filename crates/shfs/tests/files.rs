//! Tests file operations against a model: a map from names to contents.

use std::collections::BTreeMap;

use crate::common::Recorder;
use proptest::prelude::*;
use shfs::{BLOCK, Key, Store};

fn store(blocks: usize) -> Store<Recorder> {
    let medium = vec![0x5a; blocks * BLOCK];
    Store::make(Recorder::new(medium), 2, [3; 16]).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn file_contents_match_a_model_after_random_changes(
        changes in prop::collection::vec(
            (0..6_usize, prop::option::of(0..3 * BLOCK), any::<u8>()),
            1..40,
        )
    ) {
        let mut store = store(20);
        let mut model = BTreeMap::new();
        for (name, length, value) in changes {
            let name = ["a", "b", "c", "d", "e", "f"][name];
            match length {
                // Subtract one block from the length to make empty files frequent. They are a
                // special case, because they have no blocks.
                Some(length) => {
                    let contents = vec![value; length.saturating_sub(BLOCK)];
                    match store.put(name, &contents) {
                        Ok(_) => drop(model.insert(name, contents)),
                        Err(error) => prop_assert!(error.to_string().contains("free piece"), "{}", error),
                    }
                }
                None => prop_assert_eq!(store.remove(Key::Name(name)).unwrap(), model.remove(name).is_some()),
            }
            for (name, contents) in &model {
                let file = store.find(Key::Name(name)).unwrap().unwrap();
                prop_assert_eq!(&store.read(&file).unwrap(), contents);
            }
        }
        // Opens the volume again, like another program.
        let mut store = Store::open(store.into_device()).unwrap();
        let mut names = Vec::new();
        store.list(|listed| {
            names.push(listed.file.length);
            Ok(())
        }).unwrap();
        prop_assert_eq!(names.len(), model.len());
    }
}

#[test]
fn file_can_be_found_by_its_digest() {
    let mut store = store(20);
    let file = store.put("name", b"contents").unwrap();
    store.link(Key::Digest(&file.digest), &file).unwrap();
    assert!(store.remove(Key::Name("name")).unwrap());
    assert_eq!(store.find(Key::Name("name")).unwrap(), None);
    let found = store.find(Key::Digest(&file.digest)).unwrap().unwrap();
    // The file's blocks are still in use.
    store.put("other", &[1; BLOCK]).unwrap();
    assert_eq!(store.read(&found).unwrap(), b"contents");
}

/// An empty file records the first data block as its start, although it owns no blocks.
#[test]
fn removing_empty_file_frees_no_blocks() {
    let mut store = store(20);
    store.put("empty", b"").unwrap();
    let file = store.put("first", &[1; BLOCK]).unwrap();
    store.remove(Key::Name("empty")).unwrap();
    // Try to store one more file than there are free blocks.
    let room = store.volume().files().count() - 1;
    let stored = (0..=room).filter(|number| store.put(&format!("{number}"), &[2; BLOCK]).is_ok());
    assert_eq!(stored.count(), room);
    assert_eq!(store.read(&file).unwrap(), [1; BLOCK]);
}

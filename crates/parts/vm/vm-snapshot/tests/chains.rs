//! Tests incremental snapshots against a plain copy of the machine's memory.

use std::collections::HashMap;
use std::io;

use proptest::prelude::*;
use vm_snapshot::{
    Fill, Limits, Memory, PAGE, PARENTS_MAX, ParentError, Section, Snapshot, SnapshotId, Writer,
};

use crate::common::{CONFIGURATION, page, pages_to_bytes};

const PAGES: u64 = 24;

type Files = HashMap<SnapshotId, Vec<u8>>;

fn find<'f>(files: &'f Files) -> impl FnMut(SnapshotId) -> io::Result<&'f [u8]> {
    |id| {
        files
            .get(&id)
            .map(Vec::as_slice)
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// Creates a snapshot of some pages; all others refer to the parent, or are zero.
fn save(parent: Option<SnapshotId>, pages: &[(u64, [u8; PAGE])]) -> (SnapshotId, Vec<u8>) {
    let mut writer = Writer::new(Vec::new(), CONFIGURATION, parent).unwrap();
    for (number, bytes) in pages {
        writer.pages(*number, bytes).unwrap();
    }
    let fill = parent.map_or(Fill::Zero, |_| Fill::Parent);
    writer.fill(0..PAGES, fill).unwrap();
    writer
        .section(Section::new("cpu", 1), &[pages.len().try_into().unwrap()])
        .unwrap();
    writer.finish().unwrap()
}

/// Generates a list of steps. Each step maps the pages that it writes to a number that determines
/// their new contents; 0 means a page of zeros.
fn steps() -> impl Strategy<Value = Vec<HashMap<u64, u64>>> {
    prop::collection::vec(prop::collection::hash_map(0..PAGES, 0_u64..50, 0..12), 1..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn each_chained_snapshot_restores_its_memory(steps in steps(), reads in prop::collection::vec((0..PAGES, 1..PAGES), 8)) {
        let mut files = Files::new();
        let mut model = vec![0; pages_to_bytes(PAGES)];
        let mut times = Vec::new();
        let mut parent = None;
        for step in steps {
            let bytes = |value| if value == 0 { [0; PAGE] } else { page(value) };
            let pages: Vec<_> = step.into_iter().map(|(number, value)| (number, bytes(value))).collect();
            for (number, bytes) in &pages {
                model[pages_to_bytes(*number)..][..PAGE].copy_from_slice(bytes);
            }
            let (id, file) = save(parent, &pages);
            files.insert(id, file);
            times.push((id, model.clone()));
            parent = Some(id);
        }
        for (id, model) in times {
            let snapshot = Snapshot::open(&files[&id][..]).unwrap();
            let mut memory = Memory::open(snapshot, find(&files)).unwrap();
            for &(first, count) in &reads {
                let count = count.min(PAGES - first);
                let mut read = vec![1; pages_to_bytes(count)];
                memory.read(first, &mut read).unwrap();
                prop_assert!(read == model[pages_to_bytes(first)..][..read.len()]);
            }
            // Reading only the ranges from `next_data` must reproduce the memory, so all skipped
            // pages must be zero.
            let mut restored = vec![0; model.len()];
            let mut at = 0;
            while let Some(pages) = memory.next_data(at) {
                prop_assert!(pages.start >= at && pages.end > pages.start);
                let bytes = &mut restored[pages_to_bytes(pages.start)..pages_to_bytes(pages.end)];
                memory.read(pages.start, bytes).unwrap();
                at = pages.end;
            }
            prop_assert!(restored == model);
        }
    }
}

#[test]
fn errors_identify_missing_wrong_or_damaged_parent() {
    let (first, file) = save(None, &[(1, page(1))]);
    let (other, other_file) = save(None, &[(1, page(2))]);
    let (_, child) = save(Some(first), &[(2, page(3))]);
    let open = |parent: io::Result<&[u8]>| {
        let child = Snapshot::open(&child[..]).unwrap();
        let mut parent = Some(parent);
        Memory::open(child, |_| parent.take().unwrap())
            .map(|_| ())
            .unwrap_err()
    };
    let missing = open(Err(io::ErrorKind::NotFound.into())).to_string();
    assert_eq!(missing, format!("the parent {first} cannot be found"));
    let wrong = open(Ok(&other_file)).to_string();
    let expected = format!("the parent should be {first}, but {other} was found instead");
    assert_eq!(wrong, expected);
    let cut = open(Ok(&file[..file.len() - 1]));
    assert!(matches!(cut, ParentError::Open { id, .. } if id == first));
}

#[test]
fn open_fails_if_parent_lacks_referenced_pages() {
    let (first, file) = save(None, &[]);
    let mut writer = Writer::new(Vec::new(), CONFIGURATION, Some(first)).unwrap();
    writer.fill(0..PAGES + 1, Fill::Parent).unwrap();
    let (_, child) = writer.finish().unwrap();
    let child = Snapshot::open(&child[..]).unwrap();
    let error = Memory::open(child, |_| Ok(&file[..])).unwrap_err();
    assert!(matches!(
        error,
        ParentError::NoPages {
            first: 0,
            end: 25,
            ..
        }
    ));
}

#[test]
fn chain_length_and_index_size_are_limited() {
    let mut files = Files::new();
    let mut parent = None;
    for _ in 0..=PARENTS_MAX {
        let (id, file) = save(parent, &[(0, page(0))]);
        files.insert(id, file);
        parent = Some(id);
    }
    let newest = &files[&parent.unwrap()];
    assert!(Memory::open(Snapshot::open(&newest[..]).unwrap(), find(&files)).is_ok());
    let limits = Limits {
        index: 1_000,
        ..Limits::default()
    };
    let limited = Snapshot::open_with(&newest[..], limits).unwrap();
    let error = Memory::open(limited, find(&files)).unwrap_err();
    assert!(matches!(error, ParentError::Open { .. }));
    let (_, one_more) = save(parent, &[]);
    let error = Memory::open(Snapshot::open(&one_more[..]).unwrap(), find(&files)).unwrap_err();
    assert!(matches!(error, ParentError::TooMany(PARENTS_MAX)));
}

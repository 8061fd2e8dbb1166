//! Tests reading sections, and which readers accept them.

use vm_snapshot::{Limits, OpenError, ReadError, RefusedSection, Section, Snapshot, Writer};

use crate::common::small_snapshot;

#[test]
fn sections_are_read_by_name_and_number() {
    let file = small_snapshot();
    let snapshot = Snapshot::open(&file[..]).unwrap();
    assert_eq!(snapshot.section("cpu", 1).unwrap(), b"registers");
    assert_eq!(snapshot.section("notes", 0).unwrap(), "größer".as_bytes());
    let cpu = &snapshot.find("cpu", 1).unwrap().section;
    assert_eq!((cpu.version, cpu.oldest_reader, cpu.required), (3, 2, true));
    let missing = snapshot.section("cpu", 0).unwrap_err();
    assert_eq!(
        missing.to_string(),
        "the snapshot has no section \"cpu\" number 0"
    );
}

#[test]
fn unknown_sections_fail_if_required_and_are_listed_if_optional() {
    let file = small_snapshot();
    let snapshot = Snapshot::open(&file[..]).unwrap();
    let left_out = snapshot.accept(&[("cpu", 2)]).unwrap();
    let names: Vec<_> = left_out
        .iter()
        .map(|stored| &*stored.section.name)
        .collect();
    assert_eq!(names, ["notes"]);
    assert!(
        snapshot
            .accept(&[("cpu", 9), ("notes", 1)])
            .unwrap()
            .is_empty()
    );
    let name = "cpu".to_owned();
    assert_eq!(
        snapshot.accept(&[("notes", 1)]),
        Err(RefusedSection::Unknown {
            name: name.clone(),
            instance: 1
        })
    );
    assert_eq!(
        snapshot.accept(&[("cpu", 1)]),
        Err(RefusedSection::TooNew {
            name,
            instance: 1,
            needs: 2,
            known: 1
        })
    );
}

#[test]
fn lengths_are_checked_before_memory_is_allocated() {
    let mut writer = Writer::new(Vec::new(), [0; 16], None).unwrap();
    writer.section(Section::new("disk", 1), &[7; 100]).unwrap();
    let (_, file) = writer.finish().unwrap();
    let limits = Limits {
        index: 42,
        section: 99,
    };
    let snapshot = Snapshot::open_with(&file[..], limits).unwrap();
    let refused = snapshot.section("disk", 0).unwrap_err();
    assert!(matches!(
        refused,
        ReadError::TooLarge {
            length: 100,
            limit: 99,
            ..
        }
    ));
    let limits = Limits {
        index: 41,
        section: 100,
    };
    let refused = Snapshot::open_with(&file[..], limits).unwrap_err();
    assert!(matches!(
        refused,
        OpenError::TooLarge {
            length: 42,
            limit: 41
        }
    ));
}

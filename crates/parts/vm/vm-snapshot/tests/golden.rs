//! Tests against files written by the first release. **These files must remain readable forever.**
//! If one of these tests fails, fix the reader, and never change the files.
//!
//! A later version of the format gets its own files in addition.

use std::io;

use vm_snapshot::{Fill, Memory, PAGE, Section, Snapshot, SnapshotId, Writer};

use crate::common::{CONFIGURATION, page};

const WHOLE: &[u8] = include_bytes!("data/v1.snapshot");
const CHILD: &[u8] = include_bytes!("data/v1-child.snapshot");

fn write_golden_snapshots() -> (Vec<u8>, Vec<u8>) {
    let mut writer = Writer::new(Vec::new(), CONFIGURATION, None).unwrap();
    let cpu = Section::new("cpu", 2).readable_since(1);
    writer.section(cpu.clone(), b"first").unwrap();
    writer
        .section(cpu.clone().with_instance(1), b"second")
        .unwrap();
    writer
        .section(Section::new("notes", 1).optional(), b"")
        .unwrap();
    writer
        .pages(16, &[page(16), [0; PAGE], page(18)].concat())
        .unwrap();
    writer.fill(0..32, Fill::Zero).unwrap();
    let (id, whole) = writer.finish().unwrap();
    let mut writer = Writer::new(Vec::new(), CONFIGURATION, Some(id)).unwrap();
    writer.section(cpu, b"later").unwrap();
    writer.pages(17, &[page(17), [0; PAGE]].concat()).unwrap();
    writer.fill(0..32, Fill::Parent).unwrap();
    (whole, writer.finish().unwrap().1)
}

/// Unlike the other tests here, this one may be updated when the writer changes.
#[test]
fn writer_output_matches_golden_files() {
    let (whole, child) = write_golden_snapshots();
    assert!(whole == WHOLE && child == CHILD);
}

#[test]
fn files_of_the_first_release_open() {
    let snapshot = Snapshot::open(WHOLE).unwrap();
    assert_eq!(snapshot.configuration(), CONFIGURATION);
    assert_eq!(snapshot.parent(), None);
    let left_out = snapshot.accept(&[("cpu", 1)]).unwrap();
    assert_eq!(left_out[0].section, Section::new("notes", 1).optional());
    assert_eq!(snapshot.section("cpu", 0).unwrap(), b"first");
    assert_eq!(snapshot.section("cpu", 1).unwrap(), b"second");
    assert_eq!(snapshot.section("notes", 0).unwrap(), b"");
    let expected = [page(16), [0; PAGE], page(18)];
    assert_eq!(read_middle_pages(snapshot), expected.concat());
}

#[test]
fn incremental_snapshots_of_the_first_release_open() {
    let snapshot = Snapshot::open(CHILD).unwrap();
    assert_eq!(snapshot.parent(), Some(Snapshot::open(WHOLE).unwrap().id()));
    assert_eq!(snapshot.section("cpu", 0).unwrap(), b"later");
    let expected = [page(16), page(17), [0; PAGE]];
    assert_eq!(read_middle_pages(snapshot), expected.concat());
}

/// Returns the three middle pages of the snapshot's 32, and checks that all others are zero.
fn read_middle_pages(snapshot: Snapshot<&[u8]>) -> Vec<u8> {
    let find = |_: SnapshotId| -> io::Result<&[u8]> { Ok(WHOLE) };
    let mut memory = Memory::open(snapshot, find).unwrap();
    let mut bytes = vec![1; 32 * PAGE];
    memory.read(0, &mut bytes).unwrap();
    let middle = bytes.drain(16 * PAGE..19 * PAGE).collect();
    assert!(bytes.iter().all(|&byte| byte == 0));
    middle
}

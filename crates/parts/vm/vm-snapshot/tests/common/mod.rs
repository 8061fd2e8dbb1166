//! Helpers that build snapshots for the tests.

use std::io;

use vm_snapshot::{Fill, Memory, PAGE, Section, Snapshot, SnapshotId, Writer};

pub(crate) const CONFIGURATION: [u8; 16] = *b"one disk, 4 cpus";

/// A page that contains its own number.
pub(crate) fn page(number: u64) -> [u8; PAGE] {
    let mut bytes = [0; PAGE];
    for (index, word) in bytes.chunks_mut(8).enumerate() {
        let value = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (index as u64 * 0x1234_5677);
        word.copy_from_slice(&value.to_le_bytes());
    }
    bytes
}

/// Converts a number of pages to bytes.
pub(crate) fn pages_to_bytes(pages: u64) -> usize {
    usize::try_from(pages).unwrap() * PAGE
}

/// Builds the snapshot of a small machine with two sections and four pages, one of which has data.
pub(crate) fn small_snapshot() -> Vec<u8> {
    let mut writer = Writer::new(Vec::new(), CONFIGURATION, None).unwrap();
    let cpu = Section::new("cpu", 3).with_instance(1).readable_since(2);
    writer.section(cpu, b"registers").unwrap();
    writer.pages(2, &page(2)).unwrap();
    let notes = Section::new("notes", 1).optional();
    writer.section(notes, "größer".as_bytes()).unwrap();
    writer.fill(0..4, Fill::Zero).unwrap();
    writer.finish().unwrap().1
}

/// The `find` argument for snapshots without a parent.
pub(crate) fn no_parent_snapshot<S>(_: SnapshotId) -> io::Result<S> {
    panic!("nobody asks for a parent that is not named");
}

/// Everything that can be read from a file: sections and pages.
#[derive(Debug, PartialEq)]
pub(crate) struct Contents {
    pub(crate) configuration: [u8; 16],
    pub(crate) sections: Vec<(Section, Vec<u8>)>,
    pub(crate) pages: Vec<(u64, Vec<u8>)>,
}

pub(crate) fn contents(file: &[u8]) -> Result<Contents, Box<dyn std::error::Error>> {
    let snapshot = Snapshot::open(file)?;
    let mut sections = Vec::new();
    for stored in snapshot.sections() {
        let section = &stored.section;
        let bytes = snapshot.section(&section.name, section.instance)?;
        sections.push((section.clone(), bytes));
    }
    let configuration = snapshot.configuration();
    let ranges: Vec<_> = snapshot.runs().iter().map(|run| run.range()).collect();
    let mut memory = Memory::open(snapshot, |_| Err(io::ErrorKind::NotFound.into()))?;
    let mut pages = Vec::new();
    for number in ranges.into_iter().flatten() {
        let mut bytes = vec![1; PAGE];
        memory.read(number, &mut bytes)?;
        pages.push((number, bytes));
    }
    Ok(Contents {
        configuration,
        sections,
        pages,
    })
}

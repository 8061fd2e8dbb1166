//! Tests the writer's validation, and the layout of the files that it writes.

use std::fs::File;
use std::io::{self, Write};

use vm_snapshot::{Fill, Memory, PAGE, Pages, Section, Snapshot, WriteError, Writer};

use crate::common::{CONFIGURATION, no_parent_snapshot, page};

fn writer() -> Writer<Vec<u8>> {
    Writer::new(Vec::new(), CONFIGURATION, None).unwrap()
}

#[test]
fn pages_are_aligned_and_zeros_omitted() {
    let mut writer = writer();
    writer.section(Section::new("cpu", 1), b"odd").unwrap();
    let memory: Vec<u8> = [page(0), page(1), [0; PAGE], [0; PAGE], page(4)].concat();
    writer.pages(0, &memory).unwrap();
    let (id, file) = writer.finish().unwrap();
    let snapshot = Snapshot::open(&file[..]).unwrap();
    assert_eq!(snapshot.id(), id);
    let runs = snapshot.runs();
    let offsets: Vec<_> = runs
        .iter()
        .map(|run| match run.pages {
            Pages::Raw { offset, .. } => (run.range(), Some(offset)),
            _ => (run.range(), None),
        })
        .collect();
    assert_eq!(
        offsets,
        [(0..2, Some(4096)), (2..4, None), (4..5, Some(12288))]
    );
    assert_eq!(file[4096..12288], memory[..8192]);
}

#[test]
fn page_runs_are_split_at_2_mib() {
    let mut writer = writer();
    let memory = vec![0x55; 1025 * PAGE];
    writer.pages(7, &memory).unwrap();
    let (_, file) = writer.finish().unwrap();
    let snapshot = Snapshot::open(&file[..]).unwrap();
    let ranges: Vec<_> = snapshot.runs().iter().map(|run| run.range()).collect();
    assert_eq!(ranges, [7..519, 519..1031, 1031..1032]);
    let mut memory = Memory::open(snapshot, no_parent_snapshot).unwrap();
    assert_eq!(memory.next_data(0), Some(7..519));
    assert_eq!(memory.next_data(600), Some(600..1031));
    assert_eq!(memory.next_data(1032), None);
    // Read across all three runs, starting in the middle of the first.
    let mut read = vec![0; 1024 * PAGE];
    memory.read(8, &mut read).unwrap();
    assert!(read.iter().all(|&byte| byte == 0x55));
}

#[test]
fn writer_misuse_is_reported() {
    let mut writer = writer();
    writer.pages(4, &[page(4), page(5)].concat()).unwrap();
    let twice = writer.pages(3, &[page(3), page(4)].concat()).unwrap_err();
    assert_eq!(twice.to_string(), "page 0x4 is written twice");
    let twice = writer.pages(5, &page(5)).unwrap_err();
    assert_eq!(twice.to_string(), "page 0x5 is written twice");
    let part = writer.pages(9, &[1; 5000]).unwrap_err();
    assert!(matches!(part, WriteError::NotWholePages(5000)));
    for first in [1 << 52, u64::MAX] {
        let beyond = writer.pages(first, &page(0)).unwrap_err();
        assert!(matches!(beyond, WriteError::NoSuchPage(page) if page == first));
    }
    assert!(writer.fill(0..(1 << 52) + 1, Fill::Zero).is_err());
    let parent = writer.fill(0..8, Fill::Parent).unwrap_err();
    assert!(matches!(parent, WriteError::NoParent));
    writer.section(Section::new("cpu", 1), b"").unwrap();
    let twice = writer.section(Section::new("cpu", 2), b"").unwrap_err();
    assert_eq!(twice.to_string(), "there are two sections \"cpu\" number 0");
    for name in ["", &"x".repeat(256)] {
        let name = writer.section(Section::new(name, 1), b"").unwrap_err();
        assert!(matches!(name, WriteError::Name(_)));
    }
    // None of the rejected calls had an effect.
    writer.fill(0..8, Fill::Zero).unwrap();
    let (_, file) = writer.finish().unwrap();
    let snapshot = Snapshot::open(&file[..]).unwrap();
    let ranges: Vec<_> = snapshot.runs().iter().map(|run| run.range()).collect();
    assert_eq!(ranges, [0..4, 4..6, 6..8]);
}

/// A disk that fills up after the given number of bytes, fails one write, and then has space again.
struct Full(usize);

impl Write for Full {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(self.0);
        self.0 -= count;
        if count == 0 && !bytes.is_empty() {
            self.0 = 1 << 20;
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn writer_cannot_finish_after_a_failed_write() {
    let mut writer = Writer::new(Full(5000), CONFIGURATION, None).unwrap();
    assert!(writer.pages(0, &page(0)).is_err());
    assert!(matches!(writer.pages(1, &page(1)), Err(WriteError::Io(_))));
    assert!(matches!(writer.finish(), Err(WriteError::Io(_))));
}

#[test]
fn files_are_read_in_place() {
    let mut file = tempfile::tempfile().unwrap();
    let mut writer = Writer::new(&mut file, CONFIGURATION, None).unwrap();
    writer
        .section(Section::new("cpu", 1), b"registers")
        .unwrap();
    writer.pages(1, &page(1)).unwrap();
    writer.finish().unwrap();
    let snapshot: Snapshot<File> = Snapshot::open(file).unwrap();
    assert_eq!(snapshot.section("cpu", 0).unwrap(), b"registers");
    let mut memory = Memory::open(snapshot, no_parent_snapshot).unwrap();
    let mut read = [0; PAGE];
    memory.read(1, &mut read).unwrap();
    assert_eq!(read, page(1));
    assert_eq!(
        memory.read(0, &mut read).unwrap_err().to_string(),
        "the snapshot has no page 0x0"
    );
}

#[cfg(feature = "lz4")]
#[test]
fn compressed_pages_round_trip() {
    let noise = page(3);
    let memory = [[7; PAGE], [8; PAGE], [0; PAGE]].concat();
    let mut writer = Writer::with_lz4(Vec::new(), CONFIGURATION, None).unwrap();
    writer.pages(0, &memory).unwrap();
    writer.pages(3, &noise).unwrap();
    let (_, file) = writer.finish().unwrap();
    assert!(file.len() < 2 * PAGE + 1024);
    let snapshot = Snapshot::open(&file[..]).unwrap();
    assert!(matches!(snapshot.runs()[0].pages, Pages::Lz4 { .. }));
    let mut read = vec![1; 4 * PAGE];
    let mut from_file = Memory::open(snapshot, no_parent_snapshot).unwrap();
    from_file.read(0, &mut read).unwrap();
    assert_eq!(read, [&memory[..], &noise].concat());
}

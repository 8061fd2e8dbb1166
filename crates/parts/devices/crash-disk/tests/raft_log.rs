//! Raft's log in files on a disk that loses power.

use std::collections::BTreeMap;

use crash_disk::CrashDisk;
use crash_disk::disk_image::{Disk, SECTOR};
use raft_log::wal::{Storage, StorageError, Wal};
use raft_log::{Entry, HardState, Membership, Payload, PersistentState, Position, Write};

use crate::random;

/// A storage operation issued by the WAL.
enum Step {
    Write(String, u64, Vec<u8>),
    Sync(String),
    Remove(String),
}

#[derive(Default)]
struct Files {
    files: BTreeMap<String, File>,
    steps: Vec<Step>,
}

#[derive(Clone)]
struct File {
    disk: CrashDisk<Vec<u8>>,
    length: usize,
    /// The minimum length after a power failure; `None` while the file itself may be lost.
    durable: Option<usize>,
}

/// A new file has space for one segment of the log.
const FILE_CAPACITY: usize = 32 * SECTOR;
const SEGMENT: u64 = 8192;

impl File {
    fn read(&self, offset: usize, bytes: &mut [u8]) {
        let first = offset / SECTOR;
        let mut sectors = vec![0; (offset + bytes.len()).next_multiple_of(SECTOR) - first * SECTOR];
        self.disk.clone().read(first as u64, &mut sectors).unwrap();
        let start = offset % SECTOR;
        bytes.copy_from_slice(&sectors[start..start + bytes.len()]);
    }

    /// Writes `bytes` by rewriting the whole sectors that contain them, as an operating system's
    /// page cache does.
    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let first = offset / SECTOR * SECTOR;
        let mut sectors = vec![0; (offset + bytes.len()).next_multiple_of(SECTOR) - first];
        self.read(first, &mut sectors);
        sectors[offset - first..][..bytes.len()].copy_from_slice(bytes);
        self.disk.write((first / SECTOR) as u64, &sectors).unwrap();
    }

    /// Simulates a power failure for this file. Returns whether the file still exists afterwards.
    fn lose_power(&mut self, random: &mut impl FnMut() -> u64) -> bool {
        let left = self.disk.draw(&mut *random);
        self.disk.lose_power(&left).unwrap();
        let durable = self.durable.unwrap_or(0);
        if random().is_multiple_of(2) && durable < self.length {
            self.write(durable, &vec![0; self.length - durable]);
            self.length = durable;
        }
        self.durable.is_some() || random().is_multiple_of(2)
    }
}

impl Files {
    fn apply(&mut self, step: &Step) {
        let done = match step {
            Step::Write(name, offset, bytes) => self.write(name, *offset, bytes),
            Step::Sync(name) => self.sync(name),
            Step::Remove(name) => self.remove(name),
        };
        done.unwrap();
    }

    fn after_loss(&self, random: &mut impl FnMut() -> u64) -> Self {
        let mut files = self.files.clone();
        files.retain(|_, file| file.lose_power(random));
        let steps = Vec::new();
        Self { files, steps }
    }
}

impl Storage for Files {
    fn list(&self) -> Result<Vec<String>, StorageError> {
        Ok(self.files.keys().cloned().collect())
    }

    fn len(&self, name: &str) -> Result<u64, StorageError> {
        let file = self.files.get(name).ok_or(StorageError::NotFound)?;
        Ok(file.length as u64)
    }

    fn read(&self, name: &str, offset: u64, bytes: &mut [u8]) -> Result<(), StorageError> {
        let file = self.files.get(name).ok_or(StorageError::NotFound)?;
        let offset = usize::try_from(offset).unwrap();
        if offset + bytes.len() > file.length {
            return Err(StorageError::Failed { code: 0 });
        }
        file.read(offset, bytes);
        Ok(())
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        let step = Step::Write(name.to_owned(), offset, bytes.to_vec());
        self.steps.push(step);
        let file = self.files.entry(name.to_owned()).or_insert_with(|| File {
            disk: CrashDisk::new(vec![0; FILE_CAPACITY]),
            length: 0,
            durable: None,
        });
        let offset = usize::try_from(offset).unwrap();
        file.write(offset, bytes);
        file.length = file.length.max(offset + bytes.len());
        Ok(())
    }

    fn sync(&mut self, name: &str) -> Result<(), StorageError> {
        self.steps.push(Step::Sync(name.to_owned()));
        let file = self.files.get_mut(name).ok_or(StorageError::NotFound)?;
        file.disk.flush().unwrap();
        file.durable = Some(file.length);
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), StorageError> {
        self.steps.push(Step::Remove(name.to_owned()));
        self.files.remove(name);
        Ok(())
    }
}

fn entry(index: u64) -> Entry {
    let bytes = vec![index.to_le_bytes()[0]; 1 + usize::try_from(index * 97 % 1500).unwrap()];
    Entry {
        at: Position { term: 1, index },
        payload: Payload::Command(bytes.into()),
    }
}

/// Simulates power failures at any write and sync of 60 commits. `CRASH_STATES=10000` tries more of
/// them.
#[test]
fn raft_log_keeps_acknowledged_entries() {
    let states = std::env::var("CRASH_STATES").ok();
    let states: usize = states.map_or(400, |states| states.parse().unwrap());
    let first = PersistentState::bootstrap(Membership::of([1, 2, 3]));
    let mut wal = Wal::create(Files::default(), SEGMENT, &first).unwrap();
    let begins = wal.storage().steps.len();
    let entries: Vec<_> = (1..=60).map(entry).collect();
    let mut acknowledged = Vec::new();
    for entry in &entries {
        let hard_state = HardState {
            term: 1,
            ..HardState::default()
        };
        let write = Write {
            ticket: entry.at.index,
            hard_state: Some(hard_state),
            entries: vec![entry.clone()].into(),
            ..Write::default()
        };
        wal.append(write).unwrap();
        wal.sync().unwrap();
        acknowledged.push(wal.storage().steps.len());
    }
    let steps = wal.into_storage().steps;

    let (mut files, mut done) = (Files::default(), 0);
    let mut random = random(7);
    let mut in_flight = 0;
    for state in 0..states {
        let until = begins + (steps.len() - begins) * state / states;
        steps[done..until].iter().for_each(|step| files.apply(step));
        done = until;
        let (_, found) = Wal::open(files.after_loss(&mut random), SEGMENT).unwrap();
        assert!(found.is_intact(), "state {state}: {:?}", found.damage);
        let count = found.boot.entries.len();
        assert!(found.boot.entries == entries[..count], "state {state}");
        let certain = acknowledged.iter().filter(|&&at| at <= until).count();
        assert!(
            (certain..=certain + 1).contains(&count),
            "state {state}: {count} entries, and {certain} were acknowledged"
        );
        in_flight += count - certain;
    }
    assert!(in_flight > 0, "no write was ever under way");
}

//! Files whose unsynchronized changes are lost when the power fails.

use std::collections::BTreeMap;

use disk_image::SECTOR;

use crate::crash_state::{Left, States};

/// An in-memory file system that can simulate power failures.
///
/// It gives the durability guarantees of POSIX, and no more:
///
/// - [`sync`](Self::sync) (`fsync` of a file) makes its bytes and its length durable, but not its
///   name.
/// - [`sync_names`](Self::sync_names) (`fsync` of the parent) makes creations, renames and removals
///   durable. Without it, any prefix of them may have reached the disk.
/// - Other writes reach the disk in any order, sector by sector, with or without the new length.
///   What was never written reads as zeros.
///
/// Replace a file safely:
///
/// ```rust
/// use crash_disk::CrashFiles;
///
/// let mut files = CrashFiles::default();
/// files.write("data", 0, b"old");
/// files.sync("data");
/// files.sync_names();
/// files.write("data.new", 0, b"new");
/// files.sync("data.new"); // without this, some states have an empty file
/// files.rename("data.new", "data");
/// for left in files.states() {
///     let mut after = files.clone();
///     after.lose_power(&left);
///     assert!(matches!(after.read("data"), Some(b"old" | b"new")));
/// }
/// ```
#[derive(Clone, Debug, Default)]
pub struct CrashFiles {
    visible: Files,
    durable: Files,
    /// Changes that are not yet durable, by sequence number.
    changes: BTreeMap<usize, Change>,
    /// The sequence numbers of each [`Part`]'s changes, in order, keyed by the part's ID. Any
    /// prefix of them may reach the disk.
    parts: BTreeMap<u64, Vec<usize>>,
    /// The ID of each part.
    part_ids: BTreeMap<Part, u64>,
    next_change: usize,
    next_file: u64,
}

/// The contents of a directory.
#[derive(Clone, Debug, Default)]
struct Files {
    names: BTreeMap<String, u64>,
    contents: BTreeMap<u64, Vec<u8>>,
}

/// A unit that reaches the disk independently of the others: the directory, a file's length, or a
/// sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Names,
    Length(u64),
    Sector(u64, usize),
}

#[derive(Clone, Debug)]
enum Change {
    Create(String, u64),
    Rename(String, String),
    Remove(String),
    Length(u64, usize),
    Write(u64, usize, Box<[u8]>),
}

impl CrashFiles {
    /// The bytes of a file as the program sees them; `None` if it does not exist.
    #[must_use]
    pub fn read(&self, name: &str) -> Option<&[u8]> {
        let file = self.visible.names.get(name)?;
        self.visible.contents.get(file).map(Vec::as_slice)
    }

    /// The names of all files.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.visible.names.keys().map(String::as_str)
    }

    /// Writes at `offset`, and makes the file longer if needed. Creates it if it does not exist.
    pub fn write(&mut self, name: &str, offset: usize, bytes: &[u8]) {
        let (file, length) = self.open(name);
        let end = offset + bytes.len();
        if end > length {
            self.record_change(Part::Length(file), Change::Length(file, end));
        }
        let (mut at, mut rest) = (offset, bytes);
        while !rest.is_empty() {
            let (piece, after) = rest.split_at(rest.len().min(SECTOR - at % SECTOR));
            let change = Change::Write(file, at, piece.into());
            self.record_change(Part::Sector(file, at / SECTOR), change);
            (at, rest) = (at + piece.len(), after);
        }
    }

    /// Truncates or zero-extends a file, creating it if necessary.
    pub fn set_length(&mut self, name: &str, length: usize) {
        let (file, _) = self.open(name);
        self.record_change(Part::Length(file), Change::Length(file, length));
    }

    /// Renames a file, replacing any file called `to`. Returns `false` if `from` does not exist.
    pub fn rename(&mut self, from: &str, to: &str) -> bool {
        let exists = self.visible.names.contains_key(from);
        if exists && from != to {
            self.record_change(Part::Names, Change::Rename(from.into(), to.into()));
        }
        exists
    }

    /// Removes a file. Returns `false` if it does not exist.
    pub fn remove(&mut self, name: &str) -> bool {
        let exists = self.visible.names.contains_key(name);
        if exists {
            self.record_change(Part::Names, Change::Remove(name.into()));
        }
        exists
    }

    /// Makes the bytes and the length of a file durable. Returns `false` if it does not exist.
    pub fn sync(&mut self, name: &str) -> bool {
        let Some(&file) = self.visible.names.get(name) else {
            return false;
        };
        self.persist_parts(
            |part| matches!(part, Part::Length(of) | Part::Sector(of, _) if of == file),
        );
        true
    }

    /// Makes all directory entries durable.
    pub fn sync_names(&mut self) {
        self.persist_parts(|part| part == Part::Names);
    }

    /// All states that a power failure could leave now. Their number doubles with each sector that
    /// was written.
    #[must_use]
    pub fn states(&self) -> States {
        States::new(self.parts.clone())
    }

    /// Picks one of these states at random, as [`CrashDisk::draw`](crate::CrashDisk::draw) does.
    pub fn draw(&self, random: impl FnMut() -> u64) -> Left {
        Left::draw(&self.parts, self.next_change, random)
    }

    /// Simulates a power failure that leaves the files in the crash state `left`.
    ///
    /// # Panics
    ///
    /// If `left` belongs to other files.
    pub fn lose_power(&mut self, left: &Left) {
        let mut reached = Vec::new();
        for (part, last) in &left.0 {
            let changes = self.parts.get(part).map_or(&[][..], Vec::as_slice);
            let end = changes.iter().position(|change| change == last);
            let end = end.expect("what is left is of these files");
            reached.extend_from_slice(&changes[..=end]);
        }
        reached.sort_unstable();
        for change in reached {
            self.durable.apply(&self.changes[&change]);
        }
        self.visible = self.durable.clone();
        self.changes.clear();
        self.parts.clear();
        self.part_ids.clear();
    }

    /// Opens or creates a file, and returns its ID and length.
    fn open(&mut self, name: &str) -> (u64, usize) {
        if let Some(&file) = self.visible.names.get(name) {
            return (file, self.visible.contents[&file].len());
        }
        let file = self.next_file;
        self.next_file += 1;
        self.record_change(Part::Names, Change::Create(name.into(), file));
        (file, 0)
    }

    fn record_change(&mut self, part: Part, change: Change) {
        self.visible.apply(&change);
        let next_part = self.part_ids.len() as u64;
        let number = *self.part_ids.entry(part).or_insert(next_part);
        self.parts.entry(number).or_default().push(self.next_change);
        self.changes.insert(self.next_change, change);
        self.next_change += 1;
    }

    /// Makes the changes of some parts durable.
    fn persist_parts(&mut self, is_settled: impl Fn(Part) -> bool) {
        let settled = self.part_ids.iter().filter(|&(&part, _)| is_settled(part));
        let settled = settled.filter_map(|(_, number)| self.parts.remove(number));
        let mut settled: Vec<_> = settled.flatten().collect();
        settled.sort_unstable();
        for change in settled
            .iter()
            .filter_map(|change| self.changes.remove(change))
        {
            self.durable.apply(&change);
        }
    }
}

impl Files {
    fn apply(&mut self, change: &Change) {
        match change {
            Change::Create(name, file) => {
                self.names.insert(name.clone(), *file);
                self.contents.entry(*file).or_default();
            }
            Change::Rename(from, to) => {
                if let Some(file) = self.names.remove(from) {
                    self.names.insert(to.clone(), file);
                }
            }
            Change::Remove(name) => {
                self.names.remove(name);
            }
            // Create the file's contents if necessary, because they can become durable before its
            // directory entry does.
            Change::Length(file, length) => {
                self.contents.entry(*file).or_default().resize(*length, 0);
            }
            Change::Write(file, at, bytes) => {
                let contents = self.contents.entry(*file).or_default();
                // Clip the write to the durable file length, because an extension may have been
                // lost.
                let there = contents.get_mut(*at..).unwrap_or_default();
                let length = there.len().min(bytes.len());
                there[..length].copy_from_slice(&bytes[..length]);
            }
        }
    }
}

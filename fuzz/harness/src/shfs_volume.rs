//! Fuzzes shfs with forged entries that have valid checksums.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::hash::Hasher;

use arbitrary::{Result, Unstructured};
use shfs::{BLOCK, Device, Key, SECTOR, Store};
use siphasher::sip::SipHasher24;

use crate::Reached;

const GOALS: &[&str] = &["file read", "volume changed"];

/// Opens `data` as a volume, then one whose entries `data` forges; reads, changes and reads it
/// again.
pub fn shfs_volume(data: &[u8]) -> Reached {
    if let Ok(mut store) = Store::open(Memory(data.to_vec())) {
        read(&mut store);
    }
    Reached::collect(GOALS, data, forged)
}

fn forged(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let buckets = u.int_in_range(1..=2)?;
    let memory = Memory(vec![0; BLOCKS * BLOCK]);
    let mut store = Store::make(memory, buckets, SEED).expect("it has room");
    for name in &NAMES[..u.int_in_range(0..=3)?] {
        let length = u.int_in_range(0..=2 * BLOCK)?;
        let contents = vec![u.arbitrary()?; length];
        // A file may be too long for what is left.
        let _ = store.put(name, &contents);
    }
    let Memory(mut bytes) = store.into_device();
    for _ in 0..u.int_in_range(0..=4)? {
        let block = u.int_in_range(1..=buckets)?;
        let slot = u.int_in_range(0..=15)?;
        let at = usize::try_from(block).expect("small") * BLOCK + slot * ENTRY;
        forge(u, block, &mut bytes[at..at + ENTRY])?;
    }

    let mut store = Store::open(Memory(bytes)).expect("the header is as it was");
    for _ in 0..u.int_in_range(0..=6)? {
        let before = read(&mut store);
        let name = *u.choose(&NAMES)?;
        let length = u.int_in_range(0..=BLOCK + 1)?;
        let contents = vec![u.arbitrary()?; length];
        let mut expected = before.clone();
        let changed = if u.arbitrary()? {
            expected.insert(name, (length, contents.first().copied()));
            store.put(name, &contents).is_ok()
        } else {
            expected.remove(name);
            store.remove(Key::Name(name)).is_ok()
        };
        reached.add("file read", !before.is_empty());
        reached.add("volume changed", changed);
        let expected = if changed { expected } else { before };
        assert_eq!(read(&mut store), expected, "{name}, changed: {changed}");
    }
    Ok(())
}

/// Writes an entry as `crates/shfs/src/entry.rs` describes it.
fn forge(u: &mut Unstructured<'_>, block: u64, entry: &mut [u8]) -> Result<()> {
    if u.ratio(1, 2)? {
        entry[8..].fill(0);
        let name = *u.choose(&NAMES)?;
        entry[64] = u.int_in_range(0..=3)?;
        entry[65] = u8::try_from(name.len()).expect("short");
        entry[72..72 + name.len()].copy_from_slice(name.as_bytes());
    }
    // Use boundary values for sequence number, first block and length.
    for field in [8, 16, 24] {
        let number: u64 = u.int_in_range(0..=5 * BLOCK as u64)?;
        let number = match u.int_in_range(0..=3)? {
            0 => number,
            1 => number % BLOCKS as u64,
            2 => u64::MAX - number % 4,
            _ => continue,
        };
        entry[field..field + 8].copy_from_slice(&number.to_le_bytes());
    }
    let mut hasher = SipHasher24::new_with_key(&SEED);
    hasher.write(&block.to_le_bytes());
    hasher.write(&entry[8..]);
    entry[..8].copy_from_slice(&hasher.finish().to_le_bytes());
    Ok(())
}

/// The files that can be read, each by one look into the table: their lengths and first bytes.
fn read(store: &mut Store<Memory>) -> BTreeMap<&'static str, (usize, Option<u8>)> {
    let mut files = BTreeMap::new();
    for name in NAMES {
        if let Ok(Some(file)) = store.find(Key::Name(name))
            && let Ok(contents) = store.read(&file)
        {
            files.insert(name, (contents.len(), contents.first().copied()));
        }
    }
    let mut listed = 0;
    let _ = store.list(|file| {
        assert!(file.file.start < BLOCKS as u64 || file.file.length > 0);
        listed += 1;
        Ok(())
    });
    assert!(listed <= 16 * BLOCKS);
    files
}

struct Memory(Vec<u8>);

impl Device for Memory {
    type Error = Infallible;

    fn sectors(&self) -> u64 {
        (self.0.len() / SECTOR) as u64
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> std::result::Result<(), Infallible> {
        into.copy_from_slice(&self.0[place(sector)..][..into.len()]);
        Ok(())
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> std::result::Result<(), Infallible> {
        self.0[place(sector)..][..from.len()].copy_from_slice(from);
        Ok(())
    }

    fn flush(&mut self) -> std::result::Result<(), Infallible> {
        Ok(())
    }
}

/// The byte offset of a sector. An access beyond the device is a bug, and panics.
fn place(sector: u64) -> usize {
    usize::try_from(sector).expect("a sector of the device") * SECTOR
}

const SEED: [u8; 16] = *b"known to the foe";
const NAMES: [&str; 4] = ["a", "b", "a/b", "c"];
const BLOCKS: usize = 12;
const ENTRY: usize = 256;

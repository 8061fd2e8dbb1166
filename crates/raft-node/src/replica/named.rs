//! Remembers the commands that their callers have named, so that each is applied once.
//!
//! The hashes of the names form a ring of chunks. An engine stores each chunk as a record, so a
//! batch rewrites only the last one.

use std::collections::{HashMap, VecDeque};

use serde::{Deserialize, Serialize};

/// These three limits affect the replicated state, so they must not change.
const CHUNK_NAMES: usize = 64;
pub(super) const CHUNKS_MAX: usize = 1 << 14;
const RETENTION_MICROS: u64 = 600_000_000;

pub(super) const FULL: &str = "the command was not applied, because the group has had a million \
    IDs within ten minutes: try again later, or use `propose`";

/// The hash of a name.
pub(super) type Name = [u8; 16];

#[derive(Serialize, Deserialize)]
pub(super) struct Chunk {
    /// The number of chunks before this one, forgotten ones included.
    pub(super) number: u64,
    /// The group's elapsed time at the last name.
    elapsed_micros: u64,
    /// Each name, and the hash of its command.
    names: Vec<(Name, u64)>,
}

#[derive(Default)]
pub(super) struct NamedCommands {
    pub(super) chunks: VecDeque<Chunk>,
    names: HashMap<Name, u64>,
    /// How many of the last chunks have changed since an engine last stored them.
    changed: usize,
}

impl NamedCommands {
    pub(super) fn new(chunks: VecDeque<Chunk>) -> Self {
        Self {
            names: chunks.iter().flat_map(|it| &it.names).copied().collect(),
            changed: chunks.len(),
            chunks,
        }
    }

    pub(super) fn command_hash(&self, name: Name) -> Option<u64> {
        self.names.get(&name).copied()
    }

    /// Adds a name. Returns `false` if that would displace names which are too recent.
    pub(super) fn insert(&mut self, name: Name, command_hash: u64, elapsed_micros: u64) -> bool {
        let has_room = (self.chunks.back()).is_some_and(|it| it.names.len() < CHUNK_NAMES);
        if !has_room && !self.begin_chunk(elapsed_micros) {
            return false;
        }
        let chunk = self.chunks.back_mut().expect("one has room");
        chunk.names.push((name, command_hash));
        chunk.elapsed_micros = elapsed_micros;
        self.names.insert(name, command_hash);
        self.changed = self.changed.max(1);
        true
    }

    fn begin_chunk(&mut self, elapsed_micros: u64) -> bool {
        if self.chunks.len() >= CHUNKS_MAX {
            let is_old = |it: &mut Chunk| {
                elapsed_micros.saturating_sub(it.elapsed_micros) >= RETENTION_MICROS
            };
            let Some(oldest) = self.chunks.pop_front_if(is_old) else {
                return false;
            };
            for (name, _) in &oldest.names {
                self.names.remove(name);
            }
        }
        self.chunks.push_back(Chunk {
            number: self.chunk_count(),
            elapsed_micros,
            names: Vec::new(),
        });
        self.changed += 1;
        true
    }

    /// The number of chunks so far, forgotten ones included.
    pub(super) fn chunk_count(&self) -> u64 {
        self.chunks
            .back()
            .map_or(0, |it| it.number.saturating_add(1))
    }

    /// Returns the chunks that have changed since the previous call.
    pub(super) fn take_changed(&mut self) -> impl Iterator<Item = &Chunk> {
        let count = std::mem::take(&mut self.changed);
        self.chunks.iter().rev().take(count)
    }
}

#[test]
fn full_ring_refuses_names_until_its_oldest_have_aged() {
    let mut named = NamedCommands::default();
    let name = |number: u64| u128::from(number).to_le_bytes();
    let capacity = (CHUNKS_MAX * CHUNK_NAMES) as u64;
    assert!((0..capacity).all(|it| named.insert(name(it), 7, it)));
    assert_eq!(named.take_changed().count(), CHUNKS_MAX);
    assert!(!named.insert(name(capacity), 7, RETENTION_MICROS));
    assert!(named.command_hash(name(0)).is_some() && named.command_hash(name(capacity)).is_none());
    assert!(named.insert(name(capacity), 7, RETENTION_MICROS + 63));
    assert!(named.command_hash(name(63)).is_none() && named.command_hash(name(64)).is_some());
    let changed = Vec::from_iter(named.take_changed().map(|it| it.number));
    assert_eq!(changed, [CHUNKS_MAX as u64]);
}

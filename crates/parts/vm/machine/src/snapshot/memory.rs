//! Sparse copies of guest memory.

use std::hash::Hasher;

use guest_boot::kernel::Ram;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use twox_hash::XxHash3_64;

use super::MachineStateError;
use crate::memory::{self, for_each_chunk, is_zero};
use crate::stop::EngineError;

/// Saved guest memory that can be restored into RAM with the same layout.
pub trait KeptMemory {
    /// Returns the start address and length of each memory region.
    fn regions(&self) -> &[(u64, u64)];

    /// Copies the saved memory contents into `ram`.
    ///
    /// # Errors
    ///
    /// If the layouts differ, or the saved memory cannot be read.
    fn put(&self, ram: &Ram) -> Result<(), MachineStateError>;
}

/// A copy of guest memory as 1 MiB chunks in address order, omitting all-zero chunks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CopiedMemory {
    pub(super) regions: Vec<(u64, u64)>,
    pub(super) chunks: Vec<(u64, ByteBuf)>,
}

impl KeptMemory for CopiedMemory {
    fn regions(&self) -> &[(u64, u64)] {
        &self.regions
    }

    fn put(&self, ram: &Ram) -> Result<(), MachineStateError> {
        compare_regions(ram, &self.regions)?;
        for &(start, length) in &self.regions {
            memory::clear(ram, start..start + length)?;
        }
        for (start, bytes) in self.chunks() {
            memory::write(ram, start, bytes)?;
        }
        Ok(())
    }
}

impl CopiedMemory {
    /// All-zero memory with the layout of `ram`.
    pub(super) fn zeroed_like(ram: &Ram) -> Self {
        Self {
            regions: memory::regions(ram),
            chunks: Vec::new(),
        }
    }

    pub(super) fn copy_from_ram(&mut self, ram: &Ram) -> Result<(), EngineError> {
        for_each_chunk(ram, |start, bytes| {
            if !is_zero(bytes) {
                self.chunks.push((start, ByteBuf::from(bytes)));
            }
            Ok(())
        })
    }

    pub(super) fn chunks(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.chunks
            .iter()
            .map(|(start, bytes)| (*start, &bytes[..]))
    }

    /// Returns the first address at which the two copies differ, or `None` if they are equal.
    pub(super) fn difference(&self, other: &Self) -> Option<u64> {
        if self == other {
            return None;
        }
        for ((start, own), (other_start, other)) in self.chunks().zip(other.chunks()) {
            if start != other_start {
                return Some(start.min(other_start));
            }
            if let Some(at) = own.iter().zip(other).position(|(a, b)| a != b) {
                return Some(start + at as u64);
            }
        }
        let shorter = self.chunks.len().min(other.chunks.len());
        let mut longer = self.chunks[shorter..]
            .iter()
            .chain(&other.chunks[shorter..]);
        longer.next().map(|(start, _)| *start)
    }
}

pub(super) fn compare_regions(ram: &Ram, saved: &[(u64, u64)]) -> Result<(), MachineStateError> {
    let is_same = memory::regions(ram) == saved;
    is_same.then_some(()).ok_or(MachineStateError::Memory)
}

/// Adds a chunk to a digest. Shared by live and copied memory, so that their digests agree.
pub(super) fn add_chunk_to_digest(digest: &mut XxHash3_64, start: u64, bytes: &[u8]) {
    digest.write_u64(start);
    digest.write(bytes);
}

//! Copy-on-write for an arena after `fork`.
//!
//! Memory with two addresses must be `MAP_SHARED`, so the kernel does not copy it. Instead, neither
//! process writes to memory that existed at the fork. Each replaces a chunk by a copy at the same
//! addresses before changing it, so return addresses into the arena stay valid.

use std::io;
use std::ops::Range;

use super::{Arena, HUGE_PAGE, Mapping};
use crate::host::fork::ForkEpoch;

const CHUNK: usize = 32 << 10;
/// A process that changes more chunks copies the whole arena, which restores its huge pages.
const CHUNKS_MAX: usize = 64;

/// The parts of an arena that no other process has.
#[derive(Debug)]
pub(super) struct Ownership {
    since: ForkEpoch,
    /// The numbers of the chunks, or `None` for the whole arena.
    chunks: Option<Vec<usize>>,
}

impl Ownership {
    pub(super) fn whole() -> io::Result<Self> {
        let (since, chunks) = (ForkEpoch::now()?, None);
        Ok(Self { since, chunks })
    }
}

impl Arena {
    /// Makes sure that no other process sees a write to `range`.
    #[inline]
    pub(super) fn unshare(&mut self, range: Range<usize>) {
        if self.owned.chunks.is_some() || self.owned.since.has_forked() {
            self.copy_chunks(range)
                .expect("the host has memory for a copy of the code after a fork");
        }
    }

    #[cold]
    fn copy_chunks(&mut self, range: Range<usize>) -> io::Result<()> {
        if self.owned.since.has_forked() {
            self.owned.since = ForkEpoch::now()?;
            self.owned.chunks = Some(Vec::new());
        }
        for chunk in range.start / CHUNK..range.end.div_ceil(CHUNK) {
            match &self.owned.chunks {
                Some(chunks) if chunks.contains(&chunk) => {}
                Some(chunks) if chunks.len() < CHUNKS_MAX => {
                    self.replace(chunk * CHUNK..self.writable.len.min((chunk + 1) * CHUNK))?;
                    self.owned.chunks.get_or_insert_default().push(chunk);
                }
                Some(_) => self.copy_all()?,
                None => break,
            }
        }
        Ok(())
    }

    fn copy_all(&mut self) -> io::Result<()> {
        let (len, [front, back]) = (self.writable.len, self.huge);
        self.replace(0..len)?;
        self.owned.chunks = None;
        for from in [0..front, len - back..len].map(|part| part.step_by(HUGE_PAGE)) {
            from.for_each(|from| self.executable.collapse(from));
        }
        Ok(())
    }

    /// Maps new memory with the same code at `range`.
    fn replace(&mut self, range: Range<usize>) -> io::Result<()> {
        let len = self.writable.len;
        let parts = [0..self.used, len - self.cold..len].map(|part| {
            let [start, end] = [part.start, part.end].map(|at| at.clamp(range.start, range.end));
            let offset = u32::try_from(start).expect("an offset has 32 bits");
            (start, self.bytes(offset, end - start).to_vec())
        });
        // Anonymous memory also works in a process that is out of descriptors.
        (self.map)(&self.writable, &self.executable, range.clone())
            .or_else(|_| Mapping::map_anonymous_code(&self.writable, &self.executable, range))?;
        for (offset, code) in parts {
            self.write_unshared(offset, &code);
        }
        Ok(())
    }
}

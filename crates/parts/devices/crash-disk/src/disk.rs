//! A disk with a write cache that is lost when the power fails.

use std::collections::BTreeMap;
use std::io;

use disk_image::{Disk, SECTOR};

use crate::crash_state::{Left, States};

/// A disk with a write cache, on top of another disk that holds only flushed data.
///
/// Reads see all writes. Writes since the last flush are in the cache: if the power fails, any
/// subset of their sectors may have reached the backing disk.
#[derive(Clone, Debug)]
pub struct CrashDisk<D> {
    below: D,
    /// Writes since the last flush, in order. Each piece reaches the disk completely or not at all.
    cache: Vec<(u64, Box<[u8]>)>,
    /// The indices into `cache` of each block's writes, in order.
    blocks: BTreeMap<u64, Vec<usize>>,
    /// Sectors per block.
    block: u64,
    sectors: usize,
    room: usize,
}

impl<D: Disk> CrashDisk<D> {
    /// Creates a disk with an empty cache.
    #[must_use]
    pub fn new(below: D) -> Self {
        Self {
            below,
            cache: Vec::new(),
            blocks: BTreeMap::new(),
            block: 1,
            sectors: 0,
            room: DEFAULT_CACHE_SECTORS,
        }
    }

    /// Sets how many sectors the disk writes atomically, for example 8 for 4 KiB blocks: a write is
    /// never torn within a block. The default is one sector.
    ///
    /// # Panics
    ///
    /// If something has already been written.
    #[must_use]
    pub fn block(self, sectors: u32) -> Self {
        assert!(
            self.cache.is_empty(),
            "the cache has blocks of another length"
        );
        let block = u64::from(sectors.max(1));
        Self { block, ..self }
    }

    /// Limits the cache size; the default is 128 MiB. When the cache is full, all of it is written
    /// to the backing disk, as if it had been flushed.
    #[must_use]
    pub fn room(self, sectors: usize) -> Self {
        let room = sectors.max(1);
        Self { room, ..self }
    }

    /// The backing disk, which holds the data that survives if the whole cache is lost.
    #[must_use]
    pub fn below(&self) -> &D {
        &self.below
    }

    /// Like [`below`](Self::below), but consumes this disk and drops the cache.
    #[must_use]
    pub fn into_below(self) -> D {
        self.below
    }

    /// Returns the unflushed writes in order. Writes are split so that none crosses a block
    /// boundary.
    pub fn at_risk(&self) -> impl ExactSizeIterator<Item = (u64, &[u8])> {
        let cache = self.cache.iter();
        cache.map(|(sector, bytes)| (*sector, &**bytes))
    }

    /// Returns all states that a power failure could leave now, from losing every cached write to
    /// losing none. With n blocks in the cache there are 2^n states, and more if a block was
    /// written several times.
    #[must_use]
    pub fn states(&self) -> States {
        States::new(self.blocks.clone())
    }

    /// Samples one of these states, using the RNG `random`. The sample is biased towards the states
    /// that programs tend to fail on: no writes, all writes, a prefix, and all but a few.
    pub fn draw(&self, random: impl FnMut() -> u64) -> Left {
        Left::draw(&self.blocks, self.cache.len(), random)
    }

    /// Returns the writes that reach the backing disk in crash state `left`, in order. This lets a
    /// caller update its own copy of that disk.
    ///
    /// # Panics
    ///
    /// If `left` belongs to another cache.
    pub fn written(&self, left: &Left) -> impl Iterator<Item = (u64, &[u8])> {
        left.0.iter().flat_map(|(block, last)| {
            let pieces = self.blocks.get(block).map_or(&[][..], |pieces| pieces);
            let end = pieces.iter().position(|piece| piece == last);
            let end = end.expect("what is left is of this cache");
            pieces[..=end].iter().map(|&piece| self.cached_write(piece))
        })
    }

    /// Simulates a power failure: the writes in `left` reach the backing disk, and the rest are
    /// lost.
    ///
    /// # Errors
    ///
    /// If the backing disk fails. The cache is then kept.
    ///
    /// # Panics
    ///
    /// If `left` belongs to another cache.
    pub fn lose_power(&mut self, left: &Left) -> io::Result<()> {
        let written = self.written(left);
        let written: Vec<_> = written.map(|(at, bytes)| (at, bytes.to_vec())).collect();
        for (sector, bytes) in written {
            self.below.write(sector, &bytes)?;
        }
        self.clear_cache();
        Ok(())
    }

    fn cached_write(&self, piece: usize) -> (u64, &[u8]) {
        let (sector, bytes) = &self.cache[piece];
        (*sector, bytes)
    }

    fn clear_cache(&mut self) {
        self.cache.clear();
        self.blocks.clear();
        self.sectors = 0;
    }

    /// Writes the whole cache to the backing disk.
    fn write_back(&mut self) -> io::Result<()> {
        for (sector, bytes) in &self.cache {
            self.below.write(*sector, bytes)?;
        }
        self.clear_cache();
        Ok(())
    }
}

impl<D: Disk> Disk for CrashDisk<D> {
    fn sectors(&self) -> u64 {
        self.below.sectors()
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> io::Result<()> {
        self.below.read(sector, into)?;
        let end = sector + (into.len() / SECTOR) as u64;
        let blocks = sector / self.block..end.div_ceil(self.block);
        let pieces = self.blocks.range(blocks).flat_map(|(_, pieces)| pieces);
        for &piece in pieces {
            let (first, bytes) = &self.cache[piece];
            for (cached, bytes) in (*first..).zip(bytes.chunks(SECTOR)) {
                if (sector..end).contains(&cached) {
                    let at = usize::try_from(cached - sector).map_err(io::Error::other)? * SECTOR;
                    into[at..at + SECTOR].copy_from_slice(bytes);
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        let count = (from.len() / SECTOR) as u64;
        let end = sector.checked_add(count);
        if !from.len().is_multiple_of(SECTOR) || end.is_none_or(|end| end > self.sectors()) {
            let text = format!(
                "{} bytes at sector {sector} of {}",
                from.len(),
                self.sectors()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        let (mut sector, mut rest) = (sector, from);
        while !rest.is_empty() {
            if self.sectors >= self.room {
                self.write_back()?;
            }
            let block = sector / self.block;
            let until_next = usize::try_from((block + 1) * self.block - sector);
            let length = rest
                .len()
                .min(until_next.unwrap_or(usize::MAX).saturating_mul(SECTOR));
            let (piece, after) = rest.split_at(length);
            self.blocks.entry(block).or_default().push(self.cache.len());
            self.cache.push((sector, piece.into()));
            let written = length / SECTOR;
            self.sectors += written;
            (sector, rest) = (sector + written as u64, after);
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.write_back()?;
        self.below.flush()
    }
}

/// 128 MiB in sectors.
const DEFAULT_CACHE_SECTORS: usize = (128 << 20) / SECTOR;

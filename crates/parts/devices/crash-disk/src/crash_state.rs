//! Enumerates and samples crash states.

use std::collections::BTreeMap;

/// A state that a crash can leave. It maps each changed block to the index of the last write to
/// that block that reached the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Left(pub(crate) BTreeMap<u64, usize>);

impl Left {
    /// Numbers of the blocks that reached the disk, in units of the block size.
    pub fn blocks(&self) -> impl ExactSizeIterator<Item = u64> {
        self.0.keys().copied()
    }

    pub(crate) fn draw(
        blocks: &BTreeMap<u64, Vec<usize>>,
        writes: usize,
        mut random: impl FnMut() -> u64,
    ) -> Self {
        let mut below = |end: usize| {
            let end = u64::try_from(end).unwrap_or(u64::MAX).max(1);
            usize::try_from(random() % end).unwrap_or(0)
        };
        let kind = below(8);
        // Keep only the writes before `until`. A prefix is what a cache that preserves the order
        // would leave.
        let until = match kind {
            0 => 0,
            1..=3 => below(writes + 1),
            _ => writes,
        };
        // Choose the probability, in sixteenths, that a block loses some of its remaining writes
        // and keeps an older version.
        let old = match kind {
            4 | 5 => 1,
            6 => 8,
            7 => 15,
            _ => 0,
        };
        let left = blocks.iter().filter_map(|(&block, own)| {
            let own = &own[..own.partition_point(|&write| write < until)];
            let newest = own.len();
            let version = match below(16) < old {
                true => below(newest),
                false => newest,
            };
            Some((block, *own.get(version.checked_sub(1)?)?))
        });
        Self(left.collect())
    }
}

/// Iterator over all states that a power failure may leave.
#[derive(Clone, Debug)]
pub struct States {
    blocks: BTreeMap<u64, Vec<usize>>,
    /// For each block, how many of its writes reached the disk.
    next: Option<Vec<usize>>,
}

impl States {
    pub(crate) fn new(blocks: BTreeMap<u64, Vec<usize>>) -> Self {
        let next = Some(vec![0; blocks.len()]);
        Self { blocks, next }
    }
}

impl Iterator for States {
    type Item = Left;

    fn next(&mut self) -> Option<Left> {
        let versions = self.next.as_mut()?;
        let chosen = self.blocks.iter().zip(&*versions);
        let left = chosen.filter_map(|((&block, writes), version)| {
            Some((block, writes[version.checked_sub(1)?]))
        });
        let left = Left(left.collect());
        // Increment a mixed-radix counter that has one digit per block.
        let digits = versions.iter_mut().zip(self.blocks.values());
        for (digit, writes) in digits {
            if *digit < writes.len() {
                *digit += 1;
                return Some(left);
            }
            *digit = 0;
        }
        self.next = None;
        Some(left)
    }
}

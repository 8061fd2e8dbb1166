//! Separates hot from cold code: rarely executed parts lie elsewhere in the arena, so that the
//! host's caches hold more hot code.

use std::ops::Range;

use super::emit::{Code, relative};
use super::entry_check::Entries;
use super::lowered::{Link, UncheckedUnit};
use super::unit::Mode;
use crate::arena::Parts;

/// A unit's code, of which some ranges are cold.
pub(crate) struct Split {
    code: Code,
    /// The cold ranges, in ascending order.
    cold: Vec<Range<usize>>,
}

impl Split {
    pub(crate) fn new(code: Code, cold: Vec<Range<usize>>) -> Self {
        Self { code, cold }
    }

    /// Lengths of the hot and the cold code, in bytes.
    pub(crate) fn lengths(&self) -> (usize, usize) {
        let cold = self.cold.iter().map(Range::len).sum();
        (self.code.here() - cold, cold)
    }

    /// The code cache offset of the byte at `offset`. An offset between two ranges belongs to the
    /// second.
    pub(crate) fn place(&self, offset: usize, at: Parts) -> u32 {
        let before = self.cold.iter().take_while(|range| range.end <= offset);
        let skipped: usize = before.map(Range::len).sum();
        let inside = self.cold.iter().find(|range| range.contains(&offset));
        let place = match inside {
            Some(range) => at.cold as usize + skipped + offset - range.start,
            None => at.hot as usize + offset - skipped,
        };
        u32::try_from(place).expect("the arena's offsets have 32 bits")
    }

    /// The code for the offsets in `at`. It has relocations only if it `is_relocatable`.
    pub(crate) fn into_unit(
        self,
        at: Parts,
        mode: Mode,
        entries: Entries,
        links: &[Link],
        is_relocatable: bool,
    ) -> UncheckedUnit {
        let place = |offset| self.place(offset, at);
        let (checked_entry, start) = (place(entries.checked), place(entries.start));
        let links = links
            .iter()
            .map(|link| place(entries.start + link.at))
            .collect();
        let addresses = self.code.addresses.iter().filter(|_| is_relocatable);
        let relocations = addresses.map(|&word| place(word)).collect();
        let (hot, cold) = self.bytes(at);
        UncheckedUnit {
            mode,
            at,
            hot,
            cold,
            checked_entry,
            start,
            links,
            relocations,
        }
    }

    /// Whether the code embeds a guest address that cannot be relocated.
    pub(crate) fn is_fixed(&self) -> bool {
        self.code.is_fixed
    }

    /// Moves the addresses in exits by `by`.
    #[cfg(debug_assertions)]
    pub(crate) fn move_exits(&mut self, by: u64) {
        for &at in &self.code.exits {
            let word = self.code.bytes[at..].first_chunk_mut();
            let word = word.expect("eight bytes were written there");
            *word = u64::from_le_bytes(*word).wrapping_add(by).to_le_bytes();
        }
    }

    /// The hot and the cold bytes, with their jumps adjusted to the offsets in `at`.
    pub(crate) fn bytes(mut self, at: Parts) -> (Vec<u8>, Vec<u8>) {
        for (from, target) in std::mem::take(&mut self.code.bound) {
            let (from_place, target) = (self.place(from, at), self.place(target, at));
            let distance = relative(from_place as usize, target as usize);
            self.code.bytes[from..from + 4].copy_from_slice(&distance.to_le_bytes());
        }
        let (hot, cold) = self.lengths();
        let (mut hot, mut cold, mut end) = (Vec::with_capacity(hot), Vec::with_capacity(cold), 0);
        for range in self.cold {
            hot.extend_from_slice(&self.code.bytes[end..range.start]);
            cold.extend_from_slice(&self.code.bytes[range.clone()]);
            end = range.end;
        }
        hot.extend_from_slice(&self.code.bytes[end..]);
        (hot, cold)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jumps_between_hot_and_cold_code_are_relocated() {
        let mut code = Code::default();
        let there = code.jmp();
        let cold = code.here();
        code.bind(there, cold);
        let back = code.jmp();
        let hot = code.here();
        code.bind(back, hot);
        code.put(&[0xc3]);
        let end = code.here();
        code.put(&[0xcc]);
        let split = Split::new(code, vec![cold..hot, end..end + 1]);
        assert_eq!(split.lengths(), (6, 6));
        let at = Parts {
            hot: 16,
            cold: 1000,
        };
        assert_eq!(split.place(hot, at), 21);
        let (hot, cold) = split.bytes(at);
        // Distances are relative to the end of each jump.
        assert_eq!(hot, [0xe9, 0xd3, 0x03, 0, 0, 0xc3], "{hot:x?}");
        assert_eq!(cold, [0xe9, 0x28, 0xfc, 0xff, 0xff, 0xcc], "{cold:x?}");
    }
}

//! A template is host code with a list of relocations (patches) that has not been assigned an
//! address yet. Every unit is instantiated from a template, which is newly generated, relocated, or
//! loaded from the store.

use std::ops::Range;

use smallvec::SmallVec;

use super::lowered::{LinkKind, UncheckedUnit};
use super::site::Site;
use super::unit::{Mode, UnitId};
use crate::host::arena::Parts;
use crate::memory::layout::UnitPages;

/// A range of linear addresses within which guest code can move by whole pages and keep its
/// translation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Region {
    /// User space. Guest addresses are encoded as 64-bit immediates.
    Programs,
    /// The top 2 GiB. Guest addresses are encoded as sign-extended 32-bit immediates, as in the
    /// kernel code model.
    Kernel,
}

impl Region {
    pub(crate) fn of(rip: u64) -> Option<Self> {
        /// Starts at 8 GiB, so that no RIP-relative address (within 2 GiB) fits in 32 bits.
        const PROGRAM_ADDRESSES: Range<u64> = 1 << 33..1 << 47;
        match is_short_address(rip) {
            true => Some(Self::Kernel),
            false => PROGRAM_ADDRESSES.contains(&rip).then_some(Self::Programs),
        }
    }
}

/// Returns whether `address` is in the highest 2 GiB.
pub(super) fn is_short_address(address: u64) -> bool {
    address.leading_ones() > 32
}

/// A relocation type. It determines the value that each instance of a template adds to a field in
/// the code. Fields are 32 bits wide, except for `Address` and `Exit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Patch {
    /// The displacement of a jump from hot to cold code.
    ToCold,
    /// The displacement of a jump from cold to hot code.
    ToHot,
    /// A [`Site`].
    Site,
    /// The unit's number.
    Unit,
    /// A link's number.
    Link,
    /// The frame offset of the byte that says whether the unit's first page is mapped.
    FirstPage,
    SecondPage,
    /// An address relative to the guest's RIP, in [`Region::Kernel`].
    ShortAddress,
    /// An address relative to the guest's RIP.
    Address,
    /// Like `Address`, but in an exit stub that also reports its link or unit number. It is not
    /// patched when an installed unit is relocated, because the exit handler adds the distance.
    Exit,
}

impl Patch {
    /// All variants, ordered by discriminant.
    pub(crate) const ALL: [Self; 10] = [
        Self::ToCold,
        Self::ToHot,
        Self::Site,
        Self::Unit,
        Self::Link,
        Self::FirstPage,
        Self::SecondPage,
        Self::ShortAddress,
        Self::Address,
        Self::Exit,
    ];

    fn is_wide(self) -> bool {
        matches!(self, Self::Address | Self::Exit)
    }
}

/// A direct jump out of a template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TemplateLink {
    pub(crate) at: u32,
    /// The guest target address, relative to the RIP of the unit's first instruction.
    pub(crate) distance: u64,
    pub(crate) kind: LinkKind,
}

/// Relocatable host code, with unit, link and page IDs relative to 0.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Template {
    /// RIP at the first instruction.
    pub(crate) rip: u64,
    /// The hot code, directly followed by the cold code. Offsets in the other fields refer to this
    /// buffer.
    pub(crate) code: Vec<u8>,
    pub(crate) cold_start: u32,
    /// The entry point for jumps from other pages. Any code before it is the entry point for calls.
    pub(crate) checked_entry: u32,
    pub(crate) start: u32,
    pub(crate) links: Vec<TemplateLink>,
    pub(crate) patches: Vec<(u32, Patch)>,
    /// Number of instructions that are left to the interpreter.
    pub(crate) untranslated: u8,
    /// Set if the code cannot be relocated, because it depends on `rip` in a way that no patch
    /// describes.
    pub(crate) is_fixed: bool,
}

/// The location and IDs with which a template is instantiated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Instance {
    pub(crate) at: Parts,
    pub(crate) id: UnitId,
    pub(crate) first_link: u32,
    pub(crate) pages: UnitPages,
    /// The unit may move with its guest code.
    pub(crate) is_relocatable: bool,
}

impl Template {
    /// Returns the lengths of the hot and the cold code, in bytes.
    pub(crate) fn lengths(&self) -> (usize, usize) {
        let hot = self.cold_start as usize;
        (hot, self.code.len() - hot)
    }

    /// Returns whether all patches lie inside the code and refer only to the unit's own links and
    /// `instructions`. The other methods assume this. Entry points and links are verified later, by
    /// the checker.
    pub(crate) fn is_well_formed(&self, instructions: usize) -> bool {
        let is_valid = |&(at, patch): &(u32, Patch)| {
            let field = self.code.get(at as usize..).unwrap_or_default();
            let Some(value) = field.first_chunk().copied().map(u32::from_le_bytes) else {
                return false;
            };
            let site = Site(value);
            match patch {
                Patch::Site => {
                    site.unit() == UnitId(0)
                        && site.first() < site.end()
                        && site.end() <= instructions
                }
                Patch::Link => (value as usize) < self.links.len(),
                _ => !patch.is_wide() || field.len() >= size_of::<u64>(),
            }
        };
        self.cold_start as usize <= self.code.len() && self.patches.iter().all(is_valid)
    }

    /// Relocates the template for a copy of the same guest code at `rip`, which must have the same
    /// page offset. If this returns `false`, the template is unusable and the code must be
    /// generated again.
    #[must_use]
    pub(crate) fn relocate(&mut self, rip: u64) -> bool {
        let (delta, region) = (rip.wrapping_sub(self.rip), Region::of(rip));
        if delta == 0 {
            return true;
        }
        if self.is_fixed || region.is_none() || region != Region::of(self.rip) {
            return false;
        }
        self.rip = rip;
        self.patches.iter().all(|&(at, patch)| match patch {
            Patch::ShortAddress => {
                let field = field(&mut self.code, at);
                let address = delta.wrapping_add_signed(i32::from_le_bytes(*field).into());
                *field = (address as u32).to_le_bytes();
                is_short_address(address)
            }
            Patch::Address | Patch::Exit => {
                add_to_word(&mut self.code, at, delta);
                region == Some(Region::Programs)
            }
            _ => true,
        })
    }

    /// Adds `delta` to the guest addresses in exit stubs only.
    #[cfg(debug_assertions)]
    pub(crate) fn move_exits(&mut self, delta: u64) {
        for &(at, _) in self.patches.iter().filter(|it| it.1 == Patch::Exit) {
            add_to_word(&mut self.code, at, delta);
        }
    }

    /// Applies the patches for `instance`, moving the code out of this template.
    pub(crate) fn instantiate(&mut self, mode: Mode, instance: Instance) -> UncheckedUnit {
        let Instance { at, id, pages, .. } = instance;
        // Hot and cold code are adjacent in the template, but apart in the code cache.
        let gap = at.cold.wrapping_sub(at.hot + self.cold_start);
        let map_offset = |offset: u32| {
            let skipped = if offset < self.cold_start { 0 } else { gap };
            at.hot.wrapping_add(offset).wrapping_add(skipped)
        };
        // Use a lookup table, because branching on each patch's kind would often be mispredicted.
        let addends = Patch::ALL.map(|patch| match patch {
            Patch::ToCold => gap,
            Patch::ToHot => gap.wrapping_neg(),
            Patch::Site => Site(0).of(id).0,
            Patch::Unit => id.0,
            Patch::Link => instance.first_link,
            Patch::FirstPage => pages.first.0,
            Patch::SecondPage => pages.second.unwrap_or(pages.first).0,
            Patch::ShortAddress | Patch::Address | Patch::Exit => 0,
        });
        let mut relocations = SmallVec::new();
        for &(offset, patch) in &self.patches {
            let field = field(&mut self.code, offset);
            *field =
                (u32::from_le_bytes(*field).wrapping_add(addends[patch as usize])).to_le_bytes();
            if instance.is_relocatable && patch == Patch::Address {
                relocations.push(map_offset(offset));
            }
        }
        UncheckedUnit {
            mode,
            at,
            cold: self.code.split_off(self.cold_start as usize),
            hot: std::mem::take(&mut self.code),
            checked_entry: map_offset(self.checked_entry),
            start: map_offset(self.start),
            links: self.links.iter().map(|link| map_offset(link.at)).collect(),
            relocations,
        }
    }
}

fn field<const BYTES: usize>(code: &mut [u8], at: u32) -> &mut [u8; BYTES] {
    let field = code[at as usize..].first_chunk_mut();
    field.expect("patches lie inside the code")
}

fn add_to_word(code: &mut [u8], at: u32, delta: u64) {
    let word = field(code, at);
    *word = u64::from_le_bytes(*word).wrapping_add(delta).to_le_bytes();
}

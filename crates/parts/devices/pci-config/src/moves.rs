//! Tracks where the VMM has mapped a function's BARs, and detects when the guest moves them.

use crate::bar::{Bar, BarKind};
use crate::config_space::ConfigSpace;

/// The index of the expansion ROM in a [`BarMove`].
const ROM: usize = 6;

/// A BAR that the VMM must remap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BarMove {
    /// The base address register, 0 to 5; 6 for the expansion ROM.
    pub index: usize,
    /// The address at which the BAR is mapped now.
    pub from: u64,
    /// The address that the guest has programmed.
    pub to: u64,
    /// Length in bytes.
    pub size: u64,
    /// Kind of the range.
    pub kind: BarKind,
}

/// The addresses at which a function's BARs and ROM are mapped, for VMMs that move the mappings
/// instead of removing them.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(from = "Addresses", into = "Addresses"))]
pub struct BarPlaces {
    addresses: [Option<u64>; ROM + 1],
    /// The latest move of each BAR, newest last. BARs can overlap, so an address alone does not
    /// identify one.
    moves: Vec<BarMove>,
}

impl PartialEq for BarPlaces {
    fn eq(&self, other: &Self) -> bool {
        self.addresses == other.addresses
    }
}

impl Eq for BarPlaces {}

/// The stored form of [`BarPlaces`].
#[cfg(feature = "serde")]
#[derive(serde::Serialize, serde::Deserialize)]
#[serde(rename = "BarPlaces")]
struct Addresses([Option<u64>; ROM + 1]);

#[cfg(feature = "serde")]
impl From<Addresses> for BarPlaces {
    fn from(Addresses(addresses): Addresses) -> Self {
        let moves = Vec::new();
        Self { addresses, moves }
    }
}

#[cfg(feature = "serde")]
impl From<BarPlaces> for Addresses {
    fn from(places: BarPlaces) -> Self {
        Self(places.addresses)
    }
}

impl BarPlaces {
    /// The index of the expansion ROM, after those of the six BARs.
    pub const ROM: usize = ROM;

    /// Where the VMM has mapped BAR `index`; `None` if it has not.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<u64> {
        *self.addresses.get(index)?
    }

    /// Writes an address to a BAR (0 to 5) or to the [ROM](Self::ROM)'s register, as firmware does,
    /// and records that the VMM has mapped the range there. Other indices are ignored.
    pub fn put(&mut self, space: &mut ConfigSpace, index: usize, address: u64) {
        let Some(place) = self.addresses.get_mut(index) else {
            return;
        };
        *place = Some(address);
        self.moves.retain(|moved| moved.index != index);
        space.set_address(index, address);
    }

    /// Reverts a move that [`update`](Self::update) reported but the VMM could not carry out. The
    /// BAR goes back from address `to` to address `from`.
    ///
    /// Snapshots do not store moves. If a snapshot is restored between `update` and this call, and
    /// several BARs are at `to`, this does nothing. In that case, use [`put`](Self::put) with
    /// [`BarMove::index`].
    pub fn undo(&mut self, space: &mut ConfigSpace, from: u64, to: u64) {
        let recorded = self
            .moves
            .iter()
            .rfind(|moved| (moved.from, moved.to) == (from, to));
        let index = recorded.map(|moved| moved.index).or_else(|| {
            let mut candidates = (0..=ROM).filter(|&index| self.get(index) == Some(to));
            let is_undone = self.addresses.contains(&Some(from));
            candidates
                .next()
                .filter(|_| !is_undone && candidates.next().is_none())
        });
        if let Some(index) = index {
            self.put(space, index, from);
        }
    }

    /// Returns the mapped BARs that a guest write to `space` has moved, and records their new
    /// addresses. A BAR does not move while it is disabled or the guest probes its size.
    pub fn update(&mut self, space: &ConfigSpace) -> Vec<BarMove> {
        let wanted = |index| match index {
            ROM => space.rom(),
            _ => space.bar(index),
        };
        let places = self.addresses.iter_mut().enumerate();
        let moved = places.filter_map(|(index, place)| {
            let bar: Bar = wanted(index).filter(|bar| bar.enabled)?;
            let from = (*place).filter(|&from| from != bar.address)?;
            *place = Some(bar.address);
            Some(BarMove {
                index,
                from,
                to: bar.address,
                size: bar.size,
                kind: bar.kind,
            })
        });
        let moved: Vec<_> = moved.collect();
        self.moves
            .retain(|old| moved.iter().all(|new| new.index != old.index));
        self.moves.extend(&moved);
        moved
    }
}

//! The regions as the caller mapped them. Unlike the emulator's, they are never merged.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;

use x86_dbt::emulator::Protection;

use super::{Engine, UserData};

/// Answers a read of a device. It gets the offset and the size.
pub type MmioRead = extern "C" fn(&Engine, u64, u32, UserData) -> u64;
/// Performs a write to a device. It gets the offset, the size and the value.
pub type MmioWrite = extern "C" fn(&Engine, u64, u32, u64, UserData);

#[derive(Clone, Copy)]
pub(crate) struct Device {
    pub(crate) read: Option<(MmioRead, UserData)>,
    pub(crate) write: Option<(MmioWrite, UserData)>,
}

#[derive(Clone, Copy)]
pub(crate) struct Region {
    pub(crate) last: u64,
    pub(crate) protection: Protection,
    pub(super) device: Option<Device>,
}

impl Region {
    pub(super) fn is_write_only_device(&self) -> bool {
        let lacks_callback = self.device.is_some_and(|device| device.read.is_none());
        lacks_callback && self.protection == Protection::WRITE
    }
}

/// Regions by their first address. Clones share them until one changes.
#[derive(Clone, Default)]
pub(crate) struct Regions {
    all: Rc<BTreeMap<u64, Region>>,
    /// The region that was found last, with its first address.
    recent: Cell<Option<(u64, Region)>>,
}

impl Regions {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&u64, &Region)> {
        self.all.iter()
    }

    /// Returns the region that contains `address`, with its first address.
    #[inline]
    pub(super) fn find(&self, address: u64) -> Option<(u64, Region)> {
        let contains = |&(first, region): &(u64, Region)| (first..=region.last).contains(&address);
        self.recent.get().filter(contains).or_else(|| {
            let (&first, &region) = self.all.range(..=address).next_back()?;
            self.recent.set(Some((first, region)));
            self.recent.get().filter(contains)
        })
    }

    fn all_mut(&mut self) -> &mut BTreeMap<u64, Region> {
        self.recent.set(None);
        Rc::make_mut(&mut self.all)
    }

    /// Returns the `size` bytes at `address` as a range, if there are any and all are mapped.
    pub(super) fn mapped(&self, address: u64, size: u64) -> Option<RangeInclusive<u64>> {
        let last = address.checked_add(size.checked_sub(1)?)?;
        let mut covered = self.find(address)?.1.last;
        while covered < last {
            covered = self.all.get(&(covered + 1))?.last;
        }
        Some(address..=last)
    }

    pub(super) fn insert(&mut self, first: u64, region: Region) {
        self.all_mut().insert(first, region);
    }

    pub(super) fn protect(&mut self, range: RangeInclusive<u64>, protection: Protection) {
        for (_, region) in self.split_around(&range).range_mut(range) {
            region.protection = protection;
        }
    }

    pub(super) fn remove(&mut self, range: &RangeInclusive<u64>) {
        let regions = self.split_around(range);
        while let Some((&first, _)) = regions.range(range.clone()).next() {
            regions.remove(&first);
        }
    }

    fn split_around(&mut self, range: &RangeInclusive<u64>) -> &mut BTreeMap<u64, Region> {
        for address in [*range.start(), range.end().wrapping_add(1)] {
            if let Some((first, region)) = self.find(address).filter(|it| it.0 != address) {
                let last = address - 1;
                self.insert(first, Region { last, ..region });
                self.insert(address, region);
            }
        }
        self.all_mut()
    }
}

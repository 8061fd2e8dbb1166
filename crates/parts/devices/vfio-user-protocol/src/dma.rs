//! The client's memory that the device may access.

use std::collections::BTreeMap;

use crate::errno;
use crate::message::{Direction, DmaMap};

/// Maximum number of regions in a session: eight times the number that libvfio-user's clients are
/// known to need.
pub const DMA_REGIONS_MAX: usize = 4096;

/// Memory that the device may access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DmaRegion {
    /// Address of the first byte.
    pub address: u64,
    /// Number of bytes, not zero; the address of the last byte fits into 64 bits.
    pub size: u64,
    /// The accesses that the device may make.
    pub direction: Direction,
    /// Offset of the region in its file, if there is one. The file may be shorter than the region.
    pub offset: u64,
}

/// All regions, without overlaps.
#[derive(Debug, Default)]
pub(crate) struct DmaTable(BTreeMap<u64, DmaRegion>);

/// Why memory cannot be mapped or unmapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DmaError {
    /// The range is empty, or exceeds the address space or the maximum file size.
    #[error("invalid range: {size:#x} bytes at {address:#x}, file offset {offset:#x}")]
    Range {
        /// Address of the first byte.
        address: u64,
        /// Number of bytes.
        size: u64,
        /// Offset in the file.
        offset: u64,
    },
    /// The range overlaps a mapped region.
    #[error("memory at {address:#x} is mapped already")]
    Overlap {
        /// Start address of the requested range.
        address: u64,
    },
    /// The maximum number of regions is reached.
    #[error("more than {DMA_REGIONS_MAX} regions")]
    Full,
    /// The range contains no region.
    #[error("nothing is mapped at {address:#x}")]
    Absent {
        /// Start address of the requested range.
        address: u64,
    },
    /// The range contains only a part of a region.
    #[error("the region at {address:#x} cannot be unmapped in part")]
    Part {
        /// Start address of the partly covered region.
        address: u64,
    },
}

impl DmaError {
    pub(crate) fn errno(self) -> u32 {
        match self {
            Self::Range { .. } | Self::Part { .. } => errno::EINVAL,
            Self::Overlap { .. } => errno::EEXIST,
            Self::Full => errno::ENOSPC,
            Self::Absent { .. } => errno::ENOENT,
        }
    }
}

impl DmaTable {
    /// Returns the region for `map`, if it is valid.
    pub(crate) fn check(&self, map: &DmaMap) -> Result<DmaRegion, DmaError> {
        let DmaMap {
            direction,
            offset,
            address,
            size,
        } = *map;
        let range = DmaError::Range {
            address,
            size,
            offset,
        };
        let last = last_address(address, size).ok_or(range)?;
        let end = offset.checked_add(size).ok_or(range)?;
        if i64::try_from(end).is_err() {
            return Err(range);
        }
        if self.overlapping(address, last).next().is_some() {
            return Err(DmaError::Overlap { address });
        }
        if self.0.len() == DMA_REGIONS_MAX {
            return Err(DmaError::Full);
        }
        Ok(DmaRegion {
            address,
            size,
            direction,
            offset,
        })
    }

    pub(crate) fn insert(&mut self, region: DmaRegion) {
        self.0.insert(region.address, region);
    }

    /// Returns the regions that make up a range.
    pub(crate) fn regions_in_range(
        &self,
        address: u64,
        size: u64,
    ) -> Result<Vec<DmaRegion>, DmaError> {
        let range = DmaError::Range {
            address,
            size,
            offset: 0,
        };
        let end = last_address(address, size).ok_or(range)?;
        let regions: Vec<_> = self.overlapping(address, end).copied().collect();
        let inside =
            |region: &&DmaRegion| region.address >= address && region.last_address() <= end;
        if let Some(part) = regions.iter().find(|region| !inside(region)) {
            let address = part.address;
            return Err(DmaError::Part { address });
        }
        if regions.is_empty() {
            return Err(DmaError::Absent { address });
        }
        Ok(regions)
    }

    pub(crate) fn remove(&mut self, regions: &[DmaRegion]) {
        for region in regions {
            self.0.remove(&region.address);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = DmaRegion> + '_ {
        self.0.values().copied()
    }

    /// Returns whether the device may access a whole range, which may span several regions.
    pub(crate) fn allows(&self, address: u64, size: u64, write: bool) -> bool {
        let Some(end) = last_address(address, size) else {
            return size == 0;
        };
        let mut next = address;
        for region in self.overlapping(address, end) {
            let permitted = if write {
                region.direction.write
            } else {
                region.direction.read
            };
            if region.address > next || !permitted {
                return false;
            }
            if region.last_address() >= end {
                return true;
            }
            next = region.last_address() + 1;
        }
        false
    }

    /// Returns the regions that overlap the range, in ascending order.
    fn overlapping(&self, first: u64, last: u64) -> impl Iterator<Item = &DmaRegion> {
        let before = self.0.range(..first).next_back();
        let before = before.filter(|(_, region)| region.last_address() >= first);
        before
            .into_iter()
            .chain(self.0.range(first..=last))
            .map(|(_, region)| region)
    }
}

impl DmaRegion {
    fn last_address(&self) -> u64 {
        self.address + (self.size - 1)
    }
}

/// Returns the last address of a range; `None` if it is empty or exceeds the address space.
fn last_address(address: u64, size: u64) -> Option<u64> {
    address.checked_add(size.checked_sub(1)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOTH: Direction = Direction {
        read: true,
        write: true,
    };

    fn map(address: u64, size: u64) -> DmaMap {
        DmaMap {
            direction: BOTH,
            offset: 0,
            address,
            size,
        }
    }

    fn table(regions: &[(u64, u64)]) -> DmaTable {
        let mut table = DmaTable::default();
        for &(address, size) in regions {
            let region = table.check(&map(address, size)).unwrap();
            table.insert(region);
        }
        table
    }

    #[test]
    fn regions_do_not_overlap() {
        let table = table(&[(0x1000, 0x1000), (0x3000, 0x1000)]);
        for (address, size) in [(0x1fff, 1), (0, 0x1001), (0x2000, 0x1001), (0, 1 << 62)] {
            let overlap = DmaError::Overlap { address };
            assert_eq!(table.check(&map(address, size)), Err(overlap));
        }
        table.check(&map(0x2000, 0x1000)).unwrap();
    }

    #[test]
    fn invalid_range_ends_are_rejected() {
        let table = DmaTable::default();
        table.check(&map(u64::MAX, 1)).unwrap();
        for (address, size) in [(0, 0), (1, u64::MAX), (u64::MAX, 2)] {
            table.check(&map(address, size)).unwrap_err();
        }
        let far = DmaMap {
            offset: i64::MAX as u64,
            ..map(0, 1)
        };
        table.check(&far).unwrap_err();
    }

    #[test]
    fn unmap_range_must_cover_whole_regions() {
        let table = table(&[(0x1000, 0x1000), (0x3000, 0x1000)]);
        assert_eq!(table.regions_in_range(0, 0x10000).unwrap().len(), 2);
        assert_eq!(table.regions_in_range(0x1000, 0x1000).unwrap().len(), 1);
        let part = DmaError::Part { address: 0x3000 };
        assert_eq!(table.regions_in_range(0x1000, 0x2001), Err(part));
        let absent = DmaError::Absent { address: 0x2000 };
        assert_eq!(table.regions_in_range(0x2000, 0x1000), Err(absent));
    }

    #[test]
    fn access_must_be_fully_mapped() {
        let mut table = table(&[(0x1000, 0x1000), (0x2000, 0x1000)]);
        let read_only = DmaMap {
            direction: Direction {
                read: true,
                write: false,
            },
            ..map(0x3000, 0x1000)
        };
        let region = table.check(&read_only).unwrap();
        table.insert(region);
        assert!(table.allows(0x1ff0, 0x20, true), "two regions");
        assert!(table.allows(0x2ff0, 0x20, false));
        assert!(!table.allows(0x2ff0, 0x20, true), "the second is read only");
        assert!(!table.allows(0x3ff0, 0x20, false), "past the end");
        assert!(!table.allows(0xff0, 0x20, false), "before the beginning");
        assert!(!table.allows(u64::MAX, 2, false));
    }

    #[test]
    fn region_count_is_bounded() {
        let mut table = DmaTable::default();
        for number in 0..DMA_REGIONS_MAX as u64 {
            let region = table.check(&map(number << 12, 1)).unwrap();
            table.insert(region);
        }
        assert_eq!(table.check(&map(0x800, 1)), Err(DmaError::Full));
    }
}

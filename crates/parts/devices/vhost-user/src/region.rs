//! The memory that a front end shares.

/// Maximum number of regions in a memory table.
pub const REGIONS_MAX: usize = 8;

/// A region of the front end's memory, with its own file descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Region {
    /// Guest physical address of the first byte, used for buffers.
    pub guest_address: u64,
    /// Number of bytes.
    pub size: u64,
    /// Address in the front end's process, used for rings.
    pub user_address: u64,
    /// Offset in the file.
    pub file_offset: u64,
}

/// Why a memory table was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegionError {
    /// There is no region, or more than [`REGIONS_MAX`].
    #[error("{count} memory regions are too many")]
    Count {
        /// The number of regions.
        count: usize,
    },
    /// A region is empty.
    #[error("region {index} is empty")]
    Empty {
        /// Index of the region.
        index: usize,
    },
    /// An end address or the end of the file range exceeds 2^64.
    #[error("region {index} wraps around")]
    Wraps {
        /// Index of the region.
        index: usize,
    },
    /// Two regions overlap in guest physical or user addresses.
    #[error("regions {first} and {second} overlap")]
    Overlap {
        /// Index of the first region.
        first: usize,
        /// Index of the second region.
        second: usize,
    },
}

/// Regions that are valid and do not overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Regions(Vec<Region>);

impl Regions {
    /// Checks a table.
    ///
    /// # Errors
    ///
    /// Returns the first rule that is violated.
    pub fn new(regions: Vec<Region>) -> Result<Self, RegionError> {
        let count = regions.len();
        if count == 0 || count > REGIONS_MAX {
            return Err(RegionError::Count { count });
        }
        for (index, region) in regions.iter().enumerate() {
            if region.size == 0 {
                return Err(RegionError::Empty { index });
            }
            let starts = [
                region.guest_address,
                region.user_address,
                region.file_offset,
            ];
            if starts
                .iter()
                .any(|at| at.checked_add(region.size).is_none())
            {
                return Err(RegionError::Wraps { index });
            }
            let before = regions.iter().take(index).enumerate();
            for (first, other) in before {
                if region.overlaps(other) {
                    return Err(RegionError::Overlap {
                        first,
                        second: index,
                    });
                }
            }
        }
        Ok(Self(regions))
    }

    /// The regions, in the order of the table.
    #[must_use]
    pub fn as_slice(&self) -> &[Region] {
        &self.0
    }

    /// Converts an address in the front end's process to a guest physical one.
    #[must_use]
    pub fn guest_address(&self, user_address: u64) -> Option<u64> {
        self.0.iter().find_map(|region| {
            let offset = user_address.checked_sub(region.user_address)?;
            (offset < region.size).then(|| region.guest_address + offset)
        })
    }
}

impl Region {
    /// Whether two valid regions overlap.
    fn overlaps(&self, other: &Self) -> bool {
        let meet = |a: u64, b: u64| a < b + other.size && b < a + self.size;
        meet(self.guest_address, other.guest_address) || meet(self.user_address, other.user_address)
    }
}

//! Clips IOMMU mappings to RAM. A pass-through mapping, for example, covers every address.

use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};
use vtd::shadow::Mapping;

use crate::memory::Ram;

/// An IOVA range that maps into one RAM region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DmaRange {
    /// First device address.
    pub iova: u64,
    /// The first guest-physical address.
    pub address: u64,
    /// Size in bytes.
    pub size: u64,
    /// The device may read it.
    pub read: bool,
    /// The device may write it.
    pub write: bool,
}

/// The ranges of `mapping`, in ascending order.
pub(super) fn ranges(ram: &Ram, iova: u64, mapping: &Mapping) -> Vec<DmaRange> {
    let last = mapping.address + (mapping.bytes - 1);
    let range = |start: u64, length: u64| {
        let first = start.max(mapping.address);
        let end = last.min(start + (length - 1));
        (first <= end).then(|| DmaRange {
            iova: iova + (first - mapping.address),
            address: first,
            size: end - first + 1,
            read: mapping.read,
            write: mapping.write,
        })
    };
    ram.iter()
        .filter_map(|region| range(region.start_addr().0, region.len()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use vm_memory::GuestAddress;

    fn mapped_ranges(address: u64, bytes: u64) -> Vec<(u64, u64, u64)> {
        let regions = [(GuestAddress(0), 0x3000), (GuestAddress(0x10000), 0x1000)];
        let ram = Ram::from_ranges(&regions).unwrap();
        let mapping = Mapping {
            address,
            bytes,
            read: true,
            write: true,
        };
        let found = ranges(&ram, 0x5000, &mapping).into_iter();
        found
            .map(|range| (range.iova, range.address, range.size))
            .collect()
    }

    #[test]
    fn mapping_is_clipped_to_ram() {
        let all = [(0x5000, 0, 0x3000), (0x15000, 0x10000, 0x1000)];
        assert_eq!(mapped_ranges(0, 1 << 46), all);
        assert_eq!(mapped_ranges(0x2000, 0x2000), [(0x5000, 0x2000, 0x1000)]);
    }

    #[test]
    fn mapping_outside_ram_is_empty() {
        assert_eq!(mapped_ranges(0x4000, 0x1000), []);
        assert_eq!(mapped_ranges(1 << 45, 0x1000), []);
    }
}

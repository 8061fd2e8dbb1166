//! A device's configuration, and its format for the driver: virtio 1.3, 5.2.4.

use disk_image::SECTOR;

use crate::features::BlkFeatures;

/// The configuration of a device: start from [`new`](Self::new) and change fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlkConfig {
    /// Size of the disk in sectors.
    pub sectors: u64,
    /// Whether writes are rejected.
    pub read_only: bool,
    /// The disk's serial number for the driver (`/dev/disk/by-id` in Linux). Its first 20 bytes are
    /// used.
    pub serial: String,
    /// Preferred size of reads and writes in bytes: a power of two, at least 512. This is only a
    /// hint; requests may consist of any number of sectors.
    pub block_size: u32,
    /// The preferred alignment of transfers.
    pub topology: Topology,
    /// Number of queues, at least 1.
    pub queues: u16,
    /// Maximum number of buffers per request, without header and status: at least 2 less than the
    /// queue has descriptors.
    pub segments_max: u32,
    /// Maximum length of a buffer in bytes, if limited.
    pub segment_bytes_max: Option<u32>,
    /// Maximum number of sectors in one range of a discard or write-zeroes request.
    pub range_sectors_max: u32,
    /// Maximum number of ranges per request.
    pub ranges_max: u32,
    /// Preferred alignment of discards in sectors.
    pub discard_alignment: u32,
    /// Features to offer, from [`BlkFeatures::ALL`] and [`BlkFeatures::ACCESS_PLATFORM`]. Those
    /// that conflict with other fields are removed.
    pub features: BlkFeatures,
}

/// Hints for transfers, in blocks of [`BlkConfig::block_size`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// Logarithm to base 2 of the number of blocks in a physical block.
    pub physical_block_exponent: u8,
    /// The first block that starts a physical block.
    pub alignment_offset: u8,
    /// Minimum size of an efficient transfer in blocks.
    pub transfer_min: u16,
    /// Optimal size of a transfer in blocks; 0 if there is none.
    pub transfer_best: u32,
}

impl BlkConfig {
    /// A writable disk of `sectors` sectors, with one queue, all features, and no serial number.
    ///
    /// Blocks have 512 bytes, and physical blocks 4 KiB, as on most disks and file systems. A
    /// request has up to 126 buffers, for queues of 128 descriptors, or 16 ranges of 32 MiB.
    #[must_use]
    pub fn new(sectors: u64) -> Self {
        Self {
            sectors,
            read_only: false,
            serial: String::new(),
            block_size: 512,
            topology: Topology {
                physical_block_exponent: 3,
                ..Topology::default()
            },
            queues: 1,
            segments_max: 126,
            segment_bytes_max: None,
            range_sectors_max: 1 << 16,
            ranges_max: 16,
            discard_alignment: 8,
            features: BlkFeatures::ALL,
        }
    }

    /// Returns the features that are consistent with the other fields.
    pub(crate) fn offered(&self) -> BlkFeatures {
        let mut offered = self.features.known();
        if self.read_only {
            // Required by 5.2.6.2 for a device that rejects writes.
            offered = offered.with(BlkFeatures::RO);
            offered = offered.without(BlkFeatures::DISCARD.with(BlkFeatures::WRITE_ZEROES));
        } else {
            offered = offered.without(BlkFeatures::RO);
        }
        if self.queues == 1 {
            offered = offered.without(BlkFeatures::MQ);
        }
        if self.segment_bytes_max.is_none() {
            offered = offered.without(BlkFeatures::SIZE_MAX);
        }
        if !offered.contains(BlkFeatures::FLUSH) {
            // 5.2.5.2: CONFIG_WCE requires FLUSH.
            offered = offered.without(BlkFeatures::CONFIG_WCE);
        }
        offered
    }

    /// Panics if the configuration is invalid.
    pub(crate) fn assert_valid(&self) {
        let block = self.block_size;
        let sector = u32::try_from(SECTOR).unwrap_or(u32::MAX);
        assert!(
            block.is_power_of_two() && block >= sector,
            "a block is a power of two of at least 512 bytes"
        );
        assert!(self.queues > 0, "a device has a queue");
    }

    /// The serial number in the format of its request: 5.2.6.
    pub(crate) fn id(&self) -> [u8; ID_LENGTH] {
        let mut id = [0; ID_LENGTH];
        for (to, from) in id.iter_mut().zip(self.serial.bytes()) {
            *to = from;
        }
        id
    }

    /// Encodes `struct virtio_blk_config`, up to the fields of features that are never offered.
    pub(crate) fn encode(&self, writeback: bool) -> [u8; CONFIG_LENGTH] {
        let Topology {
            physical_block_exponent,
            alignment_offset,
            transfer_min,
            transfer_best,
        } = self.topology;
        let mut bytes = [0; CONFIG_LENGTH];
        let mut put = |at: usize, value: &[u8]| bytes[at..at + value.len()].copy_from_slice(value);
        put(0, &self.sectors.to_le_bytes());
        put(8, &self.segment_bytes_max.unwrap_or(0).to_le_bytes());
        put(12, &self.segments_max.to_le_bytes());
        put(20, &self.block_size.to_le_bytes());
        put(24, &[physical_block_exponent, alignment_offset]);
        put(26, &transfer_min.to_le_bytes());
        put(28, &transfer_best.to_le_bytes());
        put(WRITEBACK, &[writeback.into()]);
        put(34, &self.queues.to_le_bytes());
        put(36, &self.range_sectors_max.to_le_bytes());
        put(40, &self.ranges_max.to_le_bytes());
        put(44, &self.discard_alignment.to_le_bytes());
        put(48, &self.range_sectors_max.to_le_bytes());
        put(52, &self.ranges_max.to_le_bytes());
        // Set `write_zeroes_may_unmap`: the device may deallocate zeroed sectors.
        put(56, &[1]);
        bytes
    }
}

/// Length of the configuration in bytes: up to `unused1`.
pub(crate) const CONFIG_LENGTH: usize = 60;
/// Offset of the field in which the driver selects the cache mode.
pub(crate) const WRITEBACK: usize = 32;
/// Length of a serial number in bytes.
pub(crate) const ID_LENGTH: usize = 20;

//! Virtio disks that lose unflushed writes on a power failure.

use std::io;
use std::sync::Arc;

use crash_disk::CrashDisk;
use machine::Board;
use machine::cluster::virtual_lan::SplitMix64;
use machine::devices::disk_image::{BLOCK, Disk, DiskImage};
use machine::devices::virtio::{Backed, Backend};
use machine::devices::{PlugError, Section, StateError, VirtioSlot};
use machine::kernel::Ram;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use virtio_blk::{BlkConfig, BlkState, VirtioBlk};

/// A disk that is shared between a VM and the fault injector.
#[derive(Clone, Debug)]
pub(crate) struct LossyDisk(Arc<Mutex<CrashDisk<DiskImage>>>);

#[derive(Serialize, Deserialize)]
struct Saved {
    device: BlkState,
    /// The flushed blocks, each with its first sector.
    durable: Vec<(u64, ByteBuf)>,
    /// The writes since the last flush, in order.
    cached: Vec<(u64, ByteBuf)>,
}

impl LossyDisk {
    /// Creates a zeroed disk.
    pub(crate) fn new(bytes: u64) -> io::Result<Self> {
        let bytes = usize::try_from(bytes).map_err(io::Error::other)?;
        let disk = CrashDisk::new(DiskImage::from(vec![0; bytes])).block(BLOCK_SECTORS);
        Ok(Self(Arc::new(Mutex::new(disk))))
    }

    /// Attaches the disk to a board as a virtio-blk device.
    pub(crate) fn plug(&self, board: &mut Board, ram: &Ram) -> Result<(), PlugError> {
        let device = VirtioBlk::new(BlkConfig::new(self.sectors()));
        let disk = Backed::over("disk that loses power", device, self.clone());
        board.plug(|socket| VirtioSlot::new(disk, ram, socket))
    }

    /// Simulates a power failure; `rng` decides which unflushed writes survive.
    pub(crate) fn lose_power(&self, mut rng: SplitMix64) -> io::Result<()> {
        let mut disk = self.0.lock();
        let left = disk.draw(|| rng.draw());
        disk.lose_power(&left)
    }
}

impl Disk for LossyDisk {
    fn sectors(&self) -> u64 {
        Disk::sectors(&*self.0.lock())
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> io::Result<()> {
        self.0.lock().read(sector, into)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        self.0.lock().write(sector, from)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.lock().flush()
    }
}

impl Backend<VirtioBlk> for LossyDisk {
    const NEEDS_RETRIES: bool = false;

    fn save(&mut self, device: &VirtioBlk) -> Result<Section, StateError> {
        let disk = self.0.lock();
        let durable = disk.below().overlay_blocks();
        let saved = Saved {
            device: device.state(),
            durable: durable
                .map(|(sector, block)| (sector, ByteBuf::from(&block[..])))
                .collect(),
            cached: disk
                .at_risk()
                .map(|(sector, bytes)| (sector, ByteBuf::from(bytes)))
                .collect(),
        };
        Ok(Section::new(1, &saved))
    }

    fn restore(&mut self, device: &mut VirtioBlk, saved: &Section) -> Result<(), StateError> {
        let saved: Saved = saved.get(1)?;
        device.restore(&saved.device).map_err(StateError::invalid)?;
        let mut disk = self.0.lock();
        let mut below = disk.below().fork().ok_or(StateError::Unsupported)?;
        let blocks = saved.durable.iter();
        let blocks =
            blocks.map(|(sector, block)| Ok((*sector, <&[u8; BLOCK]>::try_from(&block[..])?)));
        let blocks: Result<Vec<_>, std::array::TryFromSliceError> = blocks.collect();
        let restored = below.restore(blocks.map_err(StateError::invalid)?);
        restored.map_err(StateError::invalid)?;
        *disk = CrashDisk::new(below).block(BLOCK_SECTORS);
        for (sector, bytes) in &saved.cached {
            disk.write(*sector, bytes).map_err(StateError::invalid)?;
        }
        Ok(())
    }
}

/// The number of sectors that a node's disk writes atomically. Current disks have 4 KiB blocks, and
/// ext4 relies on its superblock never being torn.
pub const BLOCK_SECTORS: u32 = 8;

#[cfg(test)]
mod tests {
    use machine::devices::disk_image::SECTOR;

    use super::*;

    #[test]
    fn restored_disk_loses_same_writes_for_same_seed() {
        let mut disk = LossyDisk::new(1 << 20).unwrap();
        disk.write(3, &[1; 4 * SECTOR]).unwrap();
        disk.flush().unwrap();
        disk.write(5, &[2; 40 * SECTOR]).unwrap();
        let mut device = VirtioBlk::new(BlkConfig::new(disk.sectors()));
        let saved = disk.save(&device).unwrap();
        let contents = |disk: &mut LossyDisk| {
            let mut sectors = vec![0; 64 * SECTOR];
            disk.read(0, &mut sectors).unwrap();
            sectors
        };
        let whole = contents(&mut disk);
        let mut losses = Vec::new();
        for seed in [0, 1, 2, 3, 0] {
            assert_eq!(disk.0.lock().at_risk().len(), 6);
            disk.lose_power(SplitMix64::of([seed])).unwrap();
            losses.push(contents(&mut disk));
            disk.restore(&mut device, &saved).unwrap();
            assert!(contents(&mut disk) == whole);
        }
        assert!(losses[0] == losses[4]);
        assert!(losses.iter().any(|left| *left != whole));
        let durable = |left: &Vec<u8>| left[3 * SECTOR..5 * SECTOR] == [1; 2 * SECTOR];
        assert!(losses.iter().all(durable));
    }
}

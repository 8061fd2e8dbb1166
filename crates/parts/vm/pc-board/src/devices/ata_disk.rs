//! The PCI IDE controller and the disks on its two ATA channels.

mod medium;
#[cfg(test)]
mod tests;

use std::io;

use disk_image::MovableImage;
use pc_chipset::{
    Claimed, Claims, Context, Device, HostSide, PciFunction, Place, Saved, Section, StateError,
};
use pc_devices::{Ata, AtaState, SECTOR};
use serde::{Deserialize, Serialize};

use super::ide::{IdeTiming, ide_function};
use super::image;
use medium::{Medium, Writes};

/// One to four ATA disks, which any guest can drive and firmware can boot from; see
/// [`Board::attach_ata`](crate::Board::attach_ata).
#[derive(Debug)]
pub struct AtaDisk {
    /// The disks in order: first the two on the primary channel, then the two on the secondary.
    disks: Vec<Ata<Medium>>,
    timing: IdeTiming,
}

#[derive(Serialize, Deserialize)]
struct SavedParts {
    channel: AtaState,
    timing: IdeTiming,
    writes: Writes,
}

impl AtaDisk {
    /// Maximum number of disks.
    pub const MAX: usize = 4;

    /// A disk backed by `image`. ATA cannot advertise a read-only disk, so writes to a read-only
    /// image fail.
    #[must_use]
    pub fn new(image: disk_image::DiskImage) -> Self {
        Self::movable(image.into())
    }

    /// Like [`new`](Self::new), for a VM that may migrate; see
    /// [`VirtioDisk::movable`](crate::VirtioDisk::movable).
    #[must_use]
    pub fn movable(image: MovableImage) -> Self {
        Self {
            disks: vec![Ata::new(Medium::new(image))],
            timing: IdeTiming::default(),
        }
    }

    /// Adds another disk.
    ///
    /// # Panics
    ///
    /// If there would be more than [`MAX`](Self::MAX) disks.
    #[must_use]
    pub fn and(mut self, image: disk_image::DiskImage) -> Self {
        let number = self.disks.len();
        assert!(number < Self::MAX, "two channels have four disks");
        let disk = Ata::new(Medium::new(image.into()));
        let is_second = number % 2 == 1;
        self.disks
            .push(if is_second { disk.second() } else { disk });
        if number == 2 {
            self.timing = IdeTiming::both_channels_enabled();
        }
        self
    }

    /// Sets the last disk's model and serial number, which udev uses for `/dev/disk/by-id`.
    #[must_use]
    pub fn with_identity(mut self, model: &str, serial: &str) -> Self {
        let last = self.disks.pop();
        self.disks
            .extend(last.map(|disk| disk.with_identity(model, serial)));
        self
    }

    /// The disks on the channel that owns `port`, and the equivalent port of the primary channel.
    fn channel(&mut self, port: u16) -> (&mut [Ata<Medium>], u16) {
        let on_first = self.disks.len().min(2);
        let (first, second) = self.disks.split_at_mut(on_first);
        let disks = if port & FIRST_CHANNEL != 0 {
            first
        } else {
            second
        };
        (disks, port | FIRST_CHANNEL)
    }
}

/// Creates an in-memory disk. A trailing partial sector is dropped.
impl From<Vec<u8>> for AtaDisk {
    fn from(mut bytes: Vec<u8>) -> Self {
        bytes.truncate(bytes.len() / SECTOR * SECTOR);
        Self::new(bytes.into())
    }
}

impl Claimed for AtaDisk {
    fn claims(&mut self) -> Claims {
        let function = Claims::function(ide_function());
        let claims = function.and_ports(Ata::<Medium>::PORTS);
        if self.disks.len() <= 2 {
            return claims;
        }
        Ata::<Medium>::PORTS
            .iter()
            .fold(claims, |claims, &(first, count)| {
                claims.and_ports(&[(first & !FIRST_CHANNEL, count)])
            })
    }
}

impl Device for AtaDisk {
    fn name(&self) -> &'static str {
        "ATA disk"
    }

    fn read(&mut self, at: Place, data: &mut [u8], board: &mut Context<'_>) {
        use_pio_4_latency(board);
        let (disks, port) = self.channel(at.port());
        // Device 0 responds on behalf of an absent device 1.
        let selected = disks.iter().position(Ata::is_selected).unwrap_or(0);
        if let Some(disk) = disks.get_mut(selected) {
            disk.read(port, data);
        }
    }

    fn write(&mut self, at: Place, data: &[u8], board: &mut Context<'_>) {
        use_pio_4_latency(board);
        let (disks, port) = self.channel(at.port());
        for disk in disks {
            disk.write(port, data);
        }
    }

    fn lines(&self) -> u32 {
        let lines = self.disks.chunks(2).zip(Ata::<Medium>::IRQ..);
        lines.fold(0, |lines, (disks, line)| {
            lines | u32::from(disks.iter().any(Ata::irq)) << line
        })
    }

    fn pci(&mut self) -> Option<&mut dyn PciFunction> {
        Some(self)
    }

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }

    fn host(&mut self) -> Option<&mut dyn HostSide> {
        Some(self)
    }
}

impl PciFunction for AtaDisk {
    fn after_config_read(&mut self, register: u16, data: &mut [u8]) {
        self.timing.read(register, data);
    }

    fn after_config_write(&mut self, register: u16, data: &[u8], _: &mut Context<'_>) {
        self.timing.write(register, data);
    }
}

impl Saved for AtaDisk {
    fn save(&mut self) -> Result<Section, StateError> {
        let timing = self.timing;
        let saved = self.disks.iter().map(|disk| {
            Ok(SavedParts {
                channel: disk.state(),
                timing,
                writes: disk.disk().save_writes()?,
            })
        });
        let saved = saved.collect::<Result<Vec<_>, StateError>>()?;
        Ok(match &saved[..] {
            // Use the version 1 format for a single disk, and version 2 for several.
            [saved] => Section::new(1, saved),
            _ => Section::new(2, &saved),
        })
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        let saved: Vec<SavedParts> = match saved.version() {
            2 => saved.get(2)?,
            _ => vec![saved.get(1)?],
        };
        if saved.len() != self.disks.len() {
            let (saved, here) = (saved.len(), self.disks.len());
            return Err(StateError::invalid(format!(
                "the snapshot has {saved} disks on ATA channels, but this VM has {here}"
            )));
        }
        for (disk, saved) in self.disks.iter_mut().zip(saved) {
            disk.disk_mut().restore_writes(saved.writes)?;
            self.timing = saved.timing;
            let restored = disk.set_state(saved.channel);
            restored.map_err(StateError::invalid)?;
        }
        Ok(())
    }
}

impl HostSide for AtaDisk {
    fn take_error(&mut self) -> Option<io::Error> {
        let mut disks = self.disks.iter_mut();
        disks.find_map(|disk| disk.disk_mut().error.take())
    }

    fn finish(&mut self) -> io::Result<()> {
        // Flush all disks, even if one fails.
        let finished = self
            .disks
            .iter()
            .map(|disk| image::finish(&disk.disk().image));
        finished.fold(Ok(()), io::Result::and)
    }

    fn contents(&mut self) -> Option<u64> {
        let contents = self
            .disks
            .iter()
            .filter_map(|disk| disk.disk().base_image_hash());
        contents.reduce(|all, one| all.rotate_left(1) ^ one)
    }
}

/// Shortens the port latency to approximate PIO mode 4.
fn use_pio_4_latency(board: &mut Context<'_>) {
    board.set_access_ns(board.access_ns() / 8);
}

/// The port address bit that is set for the primary channel, and clear for the secondary.
const FIRST_CHANNEL: u16 = 0x80;

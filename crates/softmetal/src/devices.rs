//! Opens and attaches the optional devices, except the NIC.

use std::fs::File;

use anyhow::Context;
use linux_guests::initramfs::ScratchDisk;
use machine::Board;
use machine::devices::disk_image::{Access, DiskImage, MovableImage, Options};
use machine::devices::virtio_balloon::BalloonFeatures;
use machine::devices::virtio_scsi::ScsiDisk;
use machine::devices::{
    AtaDisk, SerialPort, SerialTerminal, VirtioDisk, VirtioEntropy, VirtioScsiDisks, VirtioSlot,
    VirtioTerminal,
};
use machine::kernel::Ram;
use qemu_compat::{Chardev, DebugExit, VgaRegisters, VirtioSerial};
use rustix::process::{Resource, getrlimit};

use crate::config::{Bus, ConsoleArg, Resolution};
use crate::console::Console;
use crate::description::{Description, Entropy};
use crate::shares::Shares;
use crate::{payload, private_cache, streams};

/// Devices that are open but not yet attached.
pub(crate) struct Devices {
    ram: Ram,
    /// ATA disks with model and serial number. In lockstep, each VM gets a fork.
    ata: Vec<(DiskImage, String, String)>,
    /// virtio-blk disks with their serial numbers.
    disks: Vec<(MovableImage, String)>,
    /// The file behind the disk of `--private`.
    pub(crate) scratch_file: Option<File>,
    scsi_disks: Vec<(MovableImage, ScsiDisk)>,
    shares: Shares,
    ports: Vec<VirtioSerial>,
    /// Backends of COM2 to COM4.
    lines: Vec<Chardev>,
    screen: Option<VgaRegisters>,
    /// QEMU's `isa-debug-exit` devices, which replace the board's own.
    exits: Option<Vec<DebugExit>>,
    terminal: Option<VirtioTerminal>,
    terminal_size: Option<(u16, u16)>,
    entropy: Option<VirtioEntropy>,
    /// The initial balloon size in bytes.
    balloon: Option<u64>,
    gpu: Option<Resolution>,
    ac97: bool,
}

impl Devices {
    /// Opens the configured images, directories and backends.
    pub(crate) fn open(
        guest: &Description,
        ram: &Ram,
        console: &Console,
        shares: Shares,
    ) -> anyhow::Result<Self> {
        let qemu = guest.qemu.as_ref();
        let (mut ata, mut disks, mut scsi_disks) = (Vec::new(), Vec::new(), Vec::new());
        for disk in &guest.devices.disks {
            let options = Options {
                format: disk.format,
                backing: guest.devices.backing,
                ..disk.access.into()
            };
            let image = DiskImage::open(&disk.file, options)?;
            let serial = disk.serial.clone();
            match disk.bus {
                Bus::Virtio => disks.push((image.into(), serial)),
                Bus::Scsi => {
                    let image = MovableImage::from(image);
                    let about = ScsiDisk::new(image.sectors()).with_serial(&serial);
                    // Only QEMU command lines create SCSI disks, so use QEMU's names.
                    let about = about.with_names("QEMU", &disk.model, "2.5+");
                    scsi_disks.push((image, about.with_id(&disk.id)));
                }
                Bus::Cdrom => {
                    let image = MovableImage::from(image);
                    let about = ScsiDisk::new(image.sectors()).with_serial(&serial);
                    let about = about.with_names("QEMU", "QEMU CD-ROM", "2.5+").cdrom();
                    scsi_disks.push((image, about));
                }
                Bus::Ata => {
                    let number = (ata.len() + 1).to_string();
                    let serial = Some(serial).filter(|serial| !serial.is_empty());
                    ata.push((image, disk.model.clone(), serial.unwrap_or(number)));
                }
            }
        }
        let scratch_file = guest
            .files
            .scratch_disk
            .as_ref()
            .map(create_scratch_file)
            .transpose()
            .context("cannot create the scratch disk of --private")?;
        if let Some(file) = &scratch_file {
            let image = DiskImage::from_file(file.try_clone()?, Access::Write)?;
            // Only a movable image can be in a warm snapshot.
            disks.push((MovableImage::new(image), "scratch".to_owned()));
        }
        let lines = qemu.iter().flat_map(|qemu| &qemu.serials);
        let lines: Result<_, _> = lines.map(Chardev::open).collect();
        let terminal = (guest.streams.console == ConsoleArg::Virtio)
            .then(|| streams::terminal(guest, Box::new(console.clone())));
        let entropy = guest
            .devices
            .entropy
            .map(create_entropy_device)
            .transpose()?;
        Ok(Self {
            ram: ram.clone(),
            entropy,
            balloon: guest.devices.balloon,
            gpu: guest.devices.gpu,
            ac97: guest.devices.has_ac97,
            ata,
            disks,
            scratch_file,
            scsi_disks,
            shares,
            ports: qemu.map_or_else(Vec::new, |qemu| qemu.ports.clone()),
            lines: lines?,
            screen: qemu.map(|_| VgaRegisters::default()),
            exits: qemu.map(|qemu| qemu.exits.clone()),
            terminal_size: guest.streams.console_size,
            terminal,
        })
    }

    pub(crate) fn attach(&mut self, board: &mut Board) -> anyhow::Result<()> {
        // Attach copy-on-write forks of the ATA disks, so that a second board can get its own. An
        // image that is written in place cannot be forked, so in that case attach the originals.
        let forks = self
            .ata
            .iter()
            .map(|(disk, model, serial)| Some((disk.fork()?, model.clone(), serial.clone())));
        let disks = forks.collect::<Option<Vec<_>>>();
        let disks = disks.unwrap_or_else(|| std::mem::take(&mut self.ata));
        let disks =
            disks
                .into_iter()
                .fold(None, |disks: Option<AtaDisk>, (disk, model, serial)| {
                    let disks = match disks {
                        Some(disks) => disks.and(disk),
                        None => AtaDisk::new(disk),
                    };
                    Some(disks.with_identity(&model, &serial))
                });
        if let Some(disks) = disks {
            board.attach_ata(disks);
        }
        let ram = &self.ram;
        for (disk, serial) in self.disks.drain(..) {
            let disk = VirtioDisk::with_serial(disk, &serial);
            board.plug(|socket| VirtioSlot::new(disk, ram, socket))?;
        }
        if !self.scsi_disks.is_empty() {
            let disks = VirtioScsiDisks::described(std::mem::take(&mut self.scsi_disks));
            board.plug(|socket| VirtioSlot::new(disks, ram, socket))?;
        }
        let ports = [SerialPort::com2, SerialPort::com3, SerialPort::com4];
        for (port, line) in ports.into_iter().zip(self.lines.drain(..)) {
            board.add(SerialTerminal::over(port, Box::new(line)))?;
        }
        std::mem::take(&mut self.shares).attach(board, ram)?;
        for device in self.ports.drain(..) {
            device.attach(board, ram)?;
        }
        if let Some(screen) = self.screen.take() {
            board.add(screen)?;
        }
        if let Some(exits) = self.exits.take() {
            board.remove_debug_exit();
            for exit in exits {
                board.add(exit)?;
            }
        }
        if let Some(entropy) = self.entropy.take() {
            board.plug(|socket| VirtioSlot::new(entropy, ram, socket))?;
        }
        if let Some(bytes) = self.balloon.take() {
            board.add_balloon(ram, BalloonFeatures::ALL)?;
            board.with_balloon(|own| own.set_target(bytes));
        }
        if let Some(Resolution { width, height }) = self.gpu.take() {
            board.add_graphics(ram, width, height)?;
        }
        if std::mem::take(&mut self.ac97) {
            board.add_sound(ram)?;
        }
        if let Some(mut terminal) = self.terminal.take() {
            if let Some((columns, rows)) = self.terminal_size {
                terminal.set_size(columns, rows);
            }
            board.plug(|socket| VirtioSlot::new(terminal, ram, socket))?;
        }
        Ok(())
    }
}

/// Creates a sparse file without a name. It is not in `/tmp`, which may be the host's memory.
fn create_scratch_file(disk: &ScratchDisk) -> anyhow::Result<File> {
    let limit = getrlimit(Resource::Fsize).current;
    anyhow::ensure!(
        limit.is_none_or(|limit| limit >= disk.bytes()),
        "its {} MiB exceed the limit on file sizes: raise ulimit -f",
        disk.bytes() >> 20
    );
    let file = private_cache::root()
        .and_then(tempfile::tempfile_in)
        .or_else(|_| tempfile::tempfile_in("/var/tmp"))?;
    file.set_len(disk.bytes())?;
    Ok(file)
}

fn create_entropy_device(source: Entropy) -> anyhow::Result<VirtioEntropy> {
    Ok(match source {
        Entropy::Host => VirtioEntropy::of_the_host(),
        Entropy::FixedSeed => VirtioEntropy::seeded([0; 32]),
        Entropy::RandomSeed => VirtioEntropy::seeded(payload::random()?),
    })
}

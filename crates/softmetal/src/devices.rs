//! Opens and attaches the optional devices, except the NIC.

use anyhow::{Context, bail};
use machine::Board;
use machine::devices::disk_image::{Backing, DiskImage, MovableImage, Options};
use machine::devices::virtio_balloon::BalloonFeatures;
use machine::devices::virtio_scsi::ScsiDisk;
use machine::devices::{
    AtaDisk, SerialPort, SerialTerminal, VirtioDisk, VirtioEntropy, VirtioScsiDisks, VirtioSlot,
    VirtioTerminal,
};
use machine::kernel::Ram;
use qemu_compat::{Chardev, DebugExit, VgaRegisters, VirtioSerial};

use crate::config::{Bus, Check, Config, ConsoleArg, Resolution, StreamsArg};
use crate::console::Console;
use crate::shares::Shares;
use crate::streams;

/// Devices that are open but not yet attached.
pub(crate) struct Devices {
    ram: Ram,
    /// ATA disks with model and serial number. In lockstep, each VM gets a fork.
    ata: Vec<(DiskImage, String, String)>,
    /// virtio-blk disks with their serial numbers.
    disks: Vec<(MovableImage, String)>,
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

/// Whether the guest needs a PCI bus.
pub(crate) fn needs_pci(config: &Config) -> bool {
    config.network.net.is_some()
        || !config.storage.disk.is_empty()
        || config.devices.ac97
        || needs_virtio(config)
}

/// Whether there are virtio devices other than the NIC.
pub(crate) fn needs_virtio(config: &Config) -> bool {
    let disks = config.storage.disk.iter().any(|disk| disk.bus != Bus::Ata);
    let qemu = config.qemu.as_ref();
    let by_name = qemu.is_some_and(|qemu| !qemu.dirs.is_empty() || !qemu.ports.is_empty());
    disks
        || by_name
        || !config.storage.share.is_empty()
        || config.devices.console == ConsoleArg::Virtio
        || config.devices.rng
        || config.devices.balloon.is_some()
        || config.devices.gpu.is_some()
}

impl Devices {
    /// Opens the configured images, directories and backends.
    pub(crate) fn open(
        config: &Config,
        ram: &Ram,
        console: &Console,
        shares: Shares,
    ) -> anyhow::Result<Self> {
        if config.processor.check == Some(Check::Lockstep) && needs_virtio(config) {
            bail!(
                "--check lockstep runs two VMs, which cannot share virtio devices: remove those devices"
            );
        }
        let qemu = config.qemu.as_ref();
        let (mut ata, mut disks, mut scsi_disks) = (Vec::new(), Vec::new(), Vec::new());
        for disk in &config.storage.disk {
            let options = Options {
                format: disk.format,
                // Allow backing files in any directory for a QEMU command line, as QEMU does.
                backing: qemu.map_or_else(Backing::default, |_| Backing::Anywhere),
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
                Bus::Ata if ata.len() < AtaDisk::MAX => {
                    let number = (ata.len() + 1).to_string();
                    let serial = Some(serial).filter(|serial| !serial.is_empty());
                    ata.push((image, disk.model.clone(), serial.unwrap_or(number)));
                }
                Bus::Ata => bail!(
                    "ATA channels have {} disks: {}",
                    AtaDisk::MAX,
                    too_many_disks_remedy(config)
                ),
            }
        }
        let lines = qemu.iter().flat_map(|qemu| &qemu.serials);
        let lines: Result<_, _> = lines.map(Chardev::open).collect();
        let terminal = (config.devices.console == ConsoleArg::Virtio)
            .then(|| streams::terminal(config, Box::new(console.clone())));
        let is_console_used = matches!(config.program.streams, None | Some(StreamsArg::Terminal));
        let entropy = config
            .devices
            .rng
            .then(|| create_entropy_device(config))
            .transpose()?;
        Ok(Self {
            ram: ram.clone(),
            entropy,
            balloon: config.devices.balloon.map(|mib| mib << 20),
            gpu: config.devices.gpu,
            ac97: config.devices.ac97,
            ata,
            disks,
            scsi_disks,
            shares,
            ports: qemu.map_or_else(Vec::new, |qemu| qemu.ports.clone()),
            lines: lines?,
            screen: qemu.map(|_| VgaRegisters::default()),
            exits: qemu.map(|qemu| qemu.exits.clone()),
            // Query the terminal size only if needed. The query may start `tput`, and a
            // deterministic run must not depend on the size.
            terminal_size: (terminal.is_some() && !config.processor.icount && is_console_used)
                .then(crossterm::terminal::size)
                .and_then(Result::ok),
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

/// Returns the advice to show when there are too many ATA disks.
fn too_many_disks_remedy(config: &Config) -> &'static str {
    match config.qemu {
        Some(_) => "further ones are virtio disks (if=virtio)",
        None => "write --disk FILE,snapshot for further ones",
    }
}

/// Creates the entropy source. The host's RNG is not recorded, so a replayable run uses a seeded
/// RNG whose seed is stored in the snapshot.
fn create_entropy_device(config: &Config) -> anyhow::Result<VirtioEntropy> {
    let mut seed = [0; 32];
    if config.processor.icount {
        return Ok(VirtioEntropy::seeded(seed));
    }
    if config.state.record.is_none() && config.state.gdb.is_none() {
        return Ok(VirtioEntropy::of_the_host());
    }
    getrandom::fill(&mut seed).context("cannot read the host's RNG")?;
    Ok(VirtioEntropy::seeded(seed))
}

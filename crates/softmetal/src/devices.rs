//! Disks, a shared folder and the second console: what the command line puts on the board beside
//! the network.

use anyhow::{Context, bail};
use linux_guests::initramfs::{SHARE, TOOLS};
use linux_guests::share;
use machine::disk_image::{Backing, DiskImage, MovableImage, Options};
use machine::kernel::Ram;
use machine::virtio_9p::Folder;
use machine::virtio_balloon::BalloonFeatures;
use machine::virtio_fs::ReadOnlyFolder;
use machine::virtio_scsi::ScsiDisk;
use machine::{
    AtaDisk, Board, SerialPort, SerialTerminal, VirtioDisk, VirtioEntropy, VirtioFiles,
    VirtioScsiDisks, VirtioShare, VirtioSlot, VirtioTerminal,
};
use qemu_compat::{DebugExit, End, PortsDevice, Screen};

use crate::args::{Args, Bus, Check, ConsoleArg, Monitor};
use crate::console::Console;
use crate::streams;

/// What is to be put on the board.
pub(crate) struct Extra {
    ram: Ram,
    /// On the ATA channels, with their models and serial numbers; two machines in lockstep have
    /// them each.
    ata: Vec<(DiskImage, String, String)>,
    /// With the serial numbers that they have.
    disks: Vec<(MovableImage, String)>,
    /// On the SCSI host.
    scsi_disks: Vec<(MovableImage, ScsiDisk)>,
    shares: Vec<(String, Folder)>,
    /// The host's root, unless it is among `shares`.
    tools: Option<ReadOnlyFolder>,
    ports: Vec<PortsDevice>,
    /// Further serial ports.
    lines: Vec<End>,
    screen: Option<Screen>,
    /// The ports at which QEMU's guests end the machine, in place of the board's own.
    exits: Option<Vec<DebugExit>>,
    terminal: Option<VirtioTerminal>,
    terminal_size: Option<(u16, u16)>,
    entropy: Option<VirtioEntropy>,
    /// Bytes that the guest is to do without.
    balloon: Option<u64>,
    gpu: Option<Monitor>,
    ac97: bool,
}

/// The tags of shared folders, in order.
pub(crate) fn tags() -> impl Iterator<Item = String> {
    let more = (1..).map(|number| format!("{SHARE}{number}"));
    std::iter::once(SHARE.to_owned()).chain(more)
}

/// Whether the host's programs come by virtio-fs, which saves most of 9p's requests.
///
/// Saved machines, recordings, counts of instructions and RAM disks for other VMMs rely on 9p.
pub(crate) fn has_virtio_fs(args: &Args) -> bool {
    let is_saved = args.state.save.is_some() || args.state.restore.is_some() || args.program.warm;
    args.storage.host_tools
        && args.processor.direct.is_some()
        && !is_saved
        && args.payload.boots_debians_kernel()
}

/// Whether the guest has to look for a PCI bus.
pub(crate) fn need_pci(args: &Args) -> bool {
    args.network.net.is_some()
        || !args.storage.disk.is_empty()
        || args.devices.ac97
        || need_virtio(args)
}

/// Whether there are virtio devices beside the network.
pub(crate) fn need_virtio(args: &Args) -> bool {
    let disks = args.storage.disk.iter().any(|disk| disk.bus != Bus::Ata);
    let front = args.front.as_ref();
    let by_name = front.is_some_and(|front| !front.folders.is_empty() || !front.ports.is_empty());
    disks
        || by_name
        || !args.storage.share.is_empty()
        || args.devices.console == ConsoleArg::Virtio
        || args.devices.rng
        || args.devices.balloon.is_some()
        || args.devices.gpu.is_some()
}

impl Extra {
    /// Opens what the command line names.
    pub(crate) fn open(args: &Args, ram: &Ram, console: &Console) -> anyhow::Result<Self> {
        if args.processor.check == Some(Check::Lockstep) && need_virtio(args) {
            bail!(
                "--check lockstep needs two machines alike, and a virtio disk or a shared folder has one user"
            );
        }
        let front = args.front.as_ref();
        let (mut ata, mut disks, mut scsi_disks) = (Vec::new(), Vec::new(), Vec::new());
        for disk in &args.storage.disk {
            let options = Options {
                format: disk.format,
                // As QEMU has it.
                backing: front.map_or_else(Backing::default, |_| Backing::Anywhere),
                ..disk.access.into()
            };
            let image = DiskImage::open(&disk.file, options)?;
            let serial = disk.serial.clone();
            match disk.bus {
                Bus::Virtio => disks.push((image.into(), serial)),
                Bus::Scsi => {
                    let image = MovableImage::from(image);
                    let about = ScsiDisk::new(image.sectors()).with_serial(&serial);
                    // As QEMU has it, which alone has such disks.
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
                    more_disks(args)
                ),
            }
        }
        let mut shares = Vec::new();
        for (tag, folder) in tags().zip(args.shared_folders()?) {
            shares.push((tag, share::open(&folder.path, folder.read_only)?));
        }
        for folder in front.iter().flat_map(|front| &front.folders) {
            let open = share::open(&folder.path, folder.read_only)?;
            shares.push((folder.tag.clone(), open));
        }
        let tools = has_virtio_fs(args).then(|| ReadOnlyFolder::open("/"));
        let mut tools = tools.transpose().context("cannot share /")?;
        if args.storage.host_tools && tools.is_none() {
            let root = Folder::open("/", true).context("cannot share /")?;
            shares.push((TOOLS.to_owned(), root));
        }
        if let Some(guest) = args.storage.shown_owner {
            let host = share::host_user();
            let map = |(tag, folder): (_, Folder)| (tag, folder.with_mapped_owners(host, guest));
            shares = shares.into_iter().map(map).collect();
            tools = tools
                .map(|root| root.with_mapped_owner((host.uid, host.gid), (guest.uid, guest.gid)));
        }
        if args.count.count {
            let all = shares.into_iter();
            shares = all
                .map(|(tag, folder)| (tag, folder.repeatable()))
                .collect();
        }
        let lines = front.iter().flat_map(|front| &front.serials);
        let lines: Result<_, _> = lines.map(End::open).collect();
        let terminal = (args.devices.console == ConsoleArg::Virtio)
            .then(|| streams::terminal(args, Box::new(console.clone())));
        let entropy = args.devices.rng.then(|| entropy(args)).transpose()?;
        Ok(Self {
            ram: ram.clone(),
            entropy,
            balloon: args.devices.balloon.map(|mib| mib << 20),
            gpu: args.devices.gpu,
            ac97: args.devices.ac97,
            ata,
            disks,
            scsi_disks,
            shares,
            tools,
            ports: front.map_or_else(Vec::new, |front| front.ports.clone()),
            lines: lines?,
            screen: front.map(|_| Screen::default()),
            exits: front.map(|front| front.exits.clone()),
            terminal,
            // A run that repeats must not depend on the window.
            terminal_size: crossterm::terminal::size()
                .ok()
                .filter(|_| !args.processor.icount),
        })
    }

    pub(crate) fn put_on(&mut self, board: &mut Board) -> anyhow::Result<()> {
        // One that is written in place has one user.
        let twins = self
            .ata
            .iter()
            .map(|(disk, model, serial)| Some((disk.fork()?, model.clone(), serial.clone())));
        let disks = twins.collect::<Option<Vec<_>>>();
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
        for (tag, folder) in self.shares.drain(..) {
            let share = VirtioShare::new(&tag, folder)?;
            board.plug(|socket| VirtioSlot::new(share, ram, socket))?;
        }
        if let Some(root) = self.tools.take() {
            let files = VirtioFiles::new(TOOLS, root)?;
            board.plug(|socket| VirtioSlot::new(files, ram, socket))?;
        }
        for device in self.ports.drain(..) {
            device.put_on(board, ram)?;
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
        if let Some(Monitor { width, height }) = self.gpu.take() {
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

/// How to have more than one.
fn more_disks(args: &Args) -> &'static str {
    match args.front {
        Some(_) => "further ones are virtio disks (if=virtio)",
        None => "write --disk FILE,snapshot for further ones",
    }
}

/// The host's random numbers are in no log: a run that is to be had again begins with a seed, which
/// is saved with the machine.
fn entropy(args: &Args) -> anyhow::Result<VirtioEntropy> {
    let mut seed = [0; 32];
    if args.processor.icount {
        return Ok(VirtioEntropy::seeded(seed));
    }
    if args.state.record.is_none() && args.state.gdb.is_none() {
        return Ok(VirtioEntropy::of_the_host());
    }
    getrandom::fill(&mut seed).context("the host gives no random numbers")?;
    Ok(VirtioEntropy::seeded(seed))
}

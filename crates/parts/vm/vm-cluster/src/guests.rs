//! Builds each node's guest: Debian's kernel, and an initramfs with servers and clients.

use std::fmt;

use linux_guests::initramfs::{self, Addressing, RamDisk};
use linux_guests::{Flavour, Net, debian, kernel};
use machine::kernel::KernelImage;
use machine::{Machine, MachineBuilder};

use crate::disks::LossyDisk;
use crate::error::Result;
use crate::pypi;

/// The software that the nodes run. Commands see `$NODE`, `$NODES` and `$RESTARTS`; all but `start`
/// also see `$SEED`.
#[derive(Debug, Default)]
pub struct Software {
    /// Debian packages, installed with their dependencies, or Python packages as `pypi:NAME`.
    pub packages: Vec<String>,
    /// Executables for `/usr/bin`: name and contents.
    pub programs: Vec<(String, Vec<u8>)>,
    /// Shell commands that start the servers, and exit when the servers are ready.
    pub start: Option<String>,
    /// An executable that every node runs instead of `commands`.
    pub workload: Option<Vec<u8>>,
    /// Environment variables for servers and clients, as shell assignments such as `READ=lease`.
    pub environment: Vec<String>,
    /// Shell commands for each node. Nodes beyond the list run the last entry.
    pub commands: Vec<String>,
    /// The size in bytes of each node's disk, which is mounted at `/data`.
    pub disk: Option<u64>,
}

/// The kernel, initramfs images and disks of all nodes.
pub struct Guests {
    kernel: KernelImage,
    initrds: Vec<Vec<u8>>,
    memory: u64,
    /// The disk of each node. Empty if the nodes have no disks.
    pub(crate) disks: Vec<LossyDisk>,
}

impl Guests {
    /// Builds the guests of `count` nodes with `memory` bytes of RAM each. Packages are downloaded
    /// once and cached.
    ///
    /// # Errors
    ///
    /// If the kernel or a package cannot be downloaded or read.
    pub fn new(software: &Software, count: usize, memory: u64) -> Result<Self> {
        let files = debian::obtain(Flavour::Cloud, Some(Net::Virtio))?;
        let busybox =
            std::fs::read(&files.busybox).map_err(|source| linux_guests::Error::File {
                path: files.busybox.clone(),
                source,
            })?;
        let packages = software.packages.iter();
        let (pypi, debian): (Vec<_>, Vec<_>) = packages.partition(|name| name.starts_with(PYPI));
        let mut names: Vec<_> = debian.into_iter().map(String::as_str).collect();
        let mut disk_modules = Vec::new();
        if software.disk.is_some() {
            names.push("e2fsprogs");
            disk_modules = files.modules(&["virtio_pci", "virtio_blk"])?;
        }
        let mut directories = debian::packages(&names)?;
        for name in pypi {
            directories.push(pypi::package(&name[PYPI.len()..])?);
        }
        let installed = match &directories[..] {
            [] => Vec::new(),
            directories => initramfs::of_folders(directories)?,
        };
        let workload = software.workload.iter();
        let workload = workload.map(|program| (WORKLOAD, program));
        let programs = software.programs.iter();
        let programs = programs.map(|(name, program)| (name.as_str(), program));
        let programs = programs.chain(workload);
        let programs: Vec<_> = programs
            .map(|(name, program)| (format!("usr/bin/{name}"), program.clone()))
            .collect();
        let initrds = (0..count).map(|number| {
            let script = software.script(number, count);
            let disk = RamDisk::new(&busybox, Addressing::Manual)
                .with_commands(Some(&script))
                .with_disk(&disk_modules)
                .with_network(&files.modules)
                .with_programs(&programs);
            let mut disk = disk.build()?;
            disk.extend_from_slice(&installed);
            Ok(disk)
        });
        let disks = (0..count).filter_map(|_| software.disk);
        let disks = disks.map(LossyDisk::new);
        Ok(Self {
            kernel: kernel::read(&files.kernel)?,
            initrds: initrds.collect::<Result<_>>()?,
            memory,
            disks: disks.collect::<Result<_, _>>()?,
        })
    }

    /// Removes the disks, for callers that add a disk of their own to each VM's builder.
    pub fn remove_disks(&mut self) {
        self.disks.clear();
    }

    pub(crate) fn count(&self) -> usize {
        self.initrds.len()
    }

    /// Returns the configuration of one node's VM, without a network. The guest reads two lines
    /// from its console before it runs its commands: the restart count, then the seed.
    ///
    /// # Panics
    ///
    /// If there is no such node.
    pub fn builder(&self, number: usize) -> MachineBuilder {
        let machine = Machine::builder(self.kernel.clone())
            .initrd(self.initrds[number].clone())
            .command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests")
            .memory(self.memory)
            .board(|config| config.unix_seconds = 1_800_000_000);
        match self.disks.get(number).cloned() {
            Some(disk) => machine.device(move |board, ram| disk.plug(board, ram)),
            None => machine,
        }
    }
}

impl fmt::Debug for Guests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guests")
            .field("count", &self.count())
            .field("memory", &self.memory)
            .finish_non_exhaustive()
    }
}

impl Software {
    /// The node's init script. It reads the restart count from the console, and the seed only once
    /// the servers are ready, so one checkpoint serves all seeds.
    ///
    /// Any change to the script's bytes changes the run that a seed produces.
    fn script(&self, number: usize, count: usize) -> String {
        let names: String = (0..count)
            .map(|other| format!("{} n{other}\\n", node_ip_address(other)))
            .collect();
        let start = self.start.as_ref().map(|start| {
            let start = initramfs::quoted(start);
            format!("sh -c {start} || {{ echo \"{END_MARKER}$?\"; exit; }}\n")
        });
        let disk = self.disk.map_or("", |_| DISK);
        // A separate shell keeps an `exit` in the commands from skipping the end marker.
        let commands = match &self.workload {
            Some(_) => WORKLOAD.to_owned(),
            None => {
                let commands = self.commands.get(number).or_else(|| self.commands.last());
                let commands = commands.map_or("", |own| own);
                format!("sh -c {}", initramfs::quoted(commands))
            }
        };
        let exports = self.environment.iter();
        let exports: String = exports.map(|pair| format!("export {pair}\n")).collect();
        format!(
            "stty -echo\nread -r RESTARTS\n\
             hostname n{number}\nifconfig lo 127.0.0.1 up\nifconfig eth0 {} netmask 255.255.255.0 up\n\
             printf '{names}' >> /etc/hosts\nexport NODE={number} NODES={count} RESTARTS\n\
             {exports}{disk}{}echo {READY_MARKER}\nread -r SEED\nexport SEED\n{CLOCK}echo {BEGIN_MARKER}\n{commands} < /dev/null\necho \"{END_MARKER}$?\"\n",
            node_ip_address(number),
            start.unwrap_or_default(),
        )
    }
}

fn node_ip_address(number: usize) -> String {
    format!("10.0.0.{}", number + 1)
}

/// The guest script that mounts the disk. It formats the disk on the first boot only; after a power
/// failure, ext4 replays its journal.
const DISK: &str = "mkdir /data
[ $RESTARTS != 0 ] || mkfs.ext4 -q /dev/vda
mount -t ext4 /dev/vda /data || { echo 'the disk cannot be mounted'; exit; }
";
/// The guest script that steps the clock by the number of seconds in each further line of console
/// input.
const CLOCK: &str = "exec 3<&0
while read -r STEP; do
    date -s \"@$(($(date +%s) + STEP))\"
done <&3 > /dev/null &
exec 3<&-
";
/// Printed by a guest when its servers are ready.
pub(crate) const READY_MARKER: &str = "cluster: the servers serve";
/// Printed by a guest before it runs its commands.
pub const BEGIN_MARKER: &str = "cluster: the commands begin";
/// Printed by a guest after its commands, followed by their exit status.
pub(crate) const END_MARKER: &str = "cluster: the commands ended with ";
/// The prefix that marks a Python package.
const PYPI: &str = "pypi:";
/// The file name of the workload in the guest.
const WORKLOAD: &str = "cluster-workload";

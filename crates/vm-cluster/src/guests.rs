//! Debian's kernel with busybox, an address and its neighbours' names, servers and their clients.

use std::fmt;

use linux_guests::initramfs::{self, Addressing, RamDisk};
use linux_guests::{Flavour, Net, debian, kernel};
use machine::kernel::KernelImage;
use machine::{Machine, MachineBuilder};

use crate::disks::LossyDisk;
use crate::error::Result;
use crate::pypi;

/// What machines run.
#[derive(Debug, Default)]
pub struct Software {
    /// Debian's packages.
    pub packages: Vec<String>,
    /// Programs by name.
    pub programs: Vec<(String, Vec<u8>)>,
    /// What starts the servers, and ends when they serve.
    pub start: Option<String>,
    /// A program for all machines, in place of commands.
    pub workload: Option<Vec<u8>>,
    /// Environment variables for servers and clients, as shell assignments such as `READ=lease`.
    pub environment: Vec<String>,
    /// Those of the first machine, the second, and so on.
    pub commands: Vec<String>,
    /// Bytes of each machine's disk, if it has one.
    pub disk: Option<u64>,
}

/// What all machines start with.
pub struct Guests {
    kernel: KernelImage,
    initrds: Vec<Vec<u8>>,
    memory: u64,
    /// One for each machine, or none.
    pub(crate) disks: Vec<LossyDisk>,
}

impl Guests {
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
        let mut folders = debian::packages(&names)?;
        for name in pypi {
            folders.push(pypi::package(&name[PYPI.len()..])?);
        }
        let installed = match &folders[..] {
            [] => Vec::new(),
            folders => initramfs::of_folders(folders)?,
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

    pub fn describe(&self, number: usize) -> MachineBuilder {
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
    /// What a machine does. The host types how often it was switched on again, and then the seed:
    /// what is before that is the same for all seeds.
    fn script(&self, number: usize, count: usize) -> String {
        let names: String = (0..count)
            .map(|other| format!("{} n{other}\\n", address(other)))
            .collect();
        let start = self.start.as_ref().map(|start| {
            let start = initramfs::quoted(start);
            format!("sh -c {start} || {{ echo \"{ENDS}$?\"; exit; }}\n")
        });
        let disk = self.disk.map_or("", |_| DISK);
        // In a shell of their own, so that none of them keeps the end from being told.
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
             {exports}{disk}{}echo {READY}\nread -r SEED\nexport SEED\n{CLOCK}echo {BEGINS}\n{commands} < /dev/null\necho \"{ENDS}$?\"\n",
            address(number),
            start.unwrap_or_default(),
        )
    }
}

fn address(number: usize) -> String {
    format!("10.0.0.{}", number + 1)
}

/// Only a new disk is empty: after a loss of power ext4 has its journal.
const DISK: &str = "mkdir /data
[ $RESTARTS != 0 ] || mkfs.ext4 -q /dev/vda
mount -t ext4 /dev/vda /data || { echo 'the disk cannot be mounted'; exit; }
";
/// What is typed later is by how much to set the clock.
const CLOCK: &str = "exec 3<&0
while read -r STEP; do
    date -s \"@$(($(date +%s) + STEP))\"
done <&3 > /dev/null &
exec 3<&-
";
/// What a guest prints when its servers serve, before its commands, and after them, with their exit
/// code.
pub(crate) const READY: &str = "cluster: the servers serve";
pub const BEGINS: &str = "cluster: the commands begin";
pub(crate) const ENDS: &str = "cluster: the commands ended with ";
/// What packages that are not Debian's begin with.
const PYPI: &str = "pypi:";
/// What the guest's workload is called.
const WORKLOAD: &str = "cluster-workload";

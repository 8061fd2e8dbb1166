//! The Debian guest that migrates: its kernel, the drivers for its devices, and its programs.

use anyhow::{Context, Result};
use linux_guests::initramfs::{Addressing, HostFiles, RamDisk};
use linux_guests::{Flavour, Net, debian};
use machine::boot::{PciRoot, StartState, acpi_tables};
use machine::kernel::{ElfEntry, Guest, Loader, Ram};

use crate::network::Address;
use crate::shape::GuestConfig;

/// The guest's workload during migration: a client uses a TCP connection and prints the answers,
/// and another process writes memory.
const SCRIPT: &str = "\
(while :; do dd if=/dev/urandom of=/tmp/x bs=64k count=64 2>/dev/null; done) &
(n=0; while :; do n=$((n+1)); echo tick $n; usleep 4000; done) | nc 10.0.2.2 7";

/// The workload of a guest whose clients are on other hosts: an echo service that prefixes each
/// line with its line number.
const SERVICE: &str = "\
(while :; do dd if=/dev/urandom of=/tmp/x bs=64k count=64 2>/dev/null; done) &
echo serves at port 7
nc -ll -p 7 -e /bin/sh -c 'n=0; while read -r line; do n=$((n+1)); echo \"$n $line\"; [ $((n%100)) = 0 ] && echo \"answers $n\" > /dev/console; done'";

/// The guest's workload.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Task<'a> {
    /// Shell commands in addition to the service.
    pub(crate) commands: Option<&'a str>,
    /// The text that the guest prints when it is ready to migrate.
    pub(crate) after: Option<&'a str>,
    /// Whether the guest is on the host's network.
    pub(crate) serves: bool,
    /// The guest's address on the host's network; if `None`, the guest asks a DHCP server.
    pub(crate) address: Option<Address>,
}

impl Task<'_> {
    /// The text that the guest prints when it is ready to migrate.
    pub(crate) fn ready_marker(&self) -> &str {
        self.after.unwrap_or(if self.serves {
            SERVES
        } else {
            CLIENT_CONNECTED
        })
    }

    fn shell_script(&self) -> String {
        let address = match self.address {
            Some(own) => own.commands(),
            // Start a DHCP client to renew the lease that was obtained at boot, which would
            // otherwise expire.
            None if self.serves => RENEW.to_owned(),
            None => String::new(),
        };
        let commands = self.commands;
        let beside = commands.map_or_else(String::new, |run| format!("(\n{run}\n) &\n"));
        address + &beside + if self.serves { SERVICE } else { SCRIPT }
    }
}

const RENEW: &str = "udhcpc -f -i eth0 -s /etc/udhcpc >/dev/null 2>&1 &\n";
/// An answer that shows that the client is connected.
const CLIENT_CONNECTED: &str = "tick 100";
/// Printed by the guest when clients can connect.
pub(crate) const SERVES: &str = "serves at port 7";

/// Loads Debian into `ram`.
pub(crate) fn load(ram: &Ram, shape: &GuestConfig, task: Task<'_>) -> Result<StartState> {
    let share = shape.storage.shared_folder();
    // The cloud kernel does not support shared directories.
    let flavour = if share.is_some() {
        Flavour::Full
    } else {
        Flavour::Cloud
    };
    let files = debian::obtain(flavour, Some(Net::Virtio))?;
    let busybox = std::fs::read(&files.busybox).context("busybox")?;
    let modules = files.modules(&shape.storage.kernel_modules())?;
    let script = task.shell_script();
    let addressing = match task.address {
        Some(_) => Addressing::Manual,
        None => Addressing::Dhcp,
    };
    let host_files = share.map(|_| HostFiles {
        at: "/mnt".to_owned(),
        tools: false,
    });
    let initrd = RamDisk::new(&busybox, addressing)
        .with_commands(Some(&script))
        .with_network(&files.modules)
        .with_disk(&modules)
        .with_host_files(host_files.as_ref())
        .with_virtio_fs(share.is_some() && !shape.storage.uses_9p)
        .with_share_agent(share.is_some())
        .with_uncached_9p(true)
        .build();
    let initrd = initrd.context("cannot make the initial RAM disk")?;
    let image = linux_guests::kernel::read(&files.kernel)?;
    let acpi = acpi_tables(shape.cpus, PciRoot::Shown, None);
    let guest = Guest {
        kernel: &image,
        initrd: Some(&initrd),
        command_line: "console=ttyS0 quiet panic=-1 cryptomgr.notests",
        entry: ElfEntry::Auto,
        acpi: Some(&acpi),
    };
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).context("the host provides no random numbers")?;
    Ok(Loader::new(guest).with_seed(seed).load(ram)?)
}

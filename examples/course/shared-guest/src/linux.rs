//! Debian's cloud kernel as the guest.

use anyhow::{Context, Result};
use linux_guests::Flavour;
use linux_guests::debian::{self, Files};
use linux_guests::initramfs::{self, Addressing};
use machine::boot::{PciRoot, StartState, acpi_tables};
use machine::kernel::{ElfEntry, Guest, KernelImage, Loader, Ram};

/// The kernel, and an initramfs that runs the given commands.
pub(crate) struct Linux {
    kernel: KernelImage,
    initrd: Vec<u8>,
    command_line: String,
}

impl Linux {
    /// Adds parameters to the kernel's command line.
    pub(crate) fn new(commands: &str, append: &str) -> Result<Self> {
        let Files {
            kernel, busybox, ..
        } = debian::obtain(Flavour::Cloud, None)?;
        let busybox = std::fs::read(busybox).context("busybox")?;
        Ok(Self {
            kernel: linux_guests::kernel::read(&kernel)?,
            initrd: initramfs::build(&busybox, Some(commands), &[], Addressing::Manual)?,
            // Time is the host's, which is the same for the vCPUs of both processes.
            command_line: format!(
                "console=ttyS0 quiet panic=-1 cryptomgr.notests tsc=reliable {append}"
            ),
        })
    }

    pub(crate) fn load(&self, ram: &Ram, processors: u8) -> Result<StartState> {
        let acpi = acpi_tables(processors, PciRoot::Hidden, None);
        let guest = Guest {
            kernel: &self.kernel,
            initrd: Some(&self.initrd),
            command_line: &self.command_line,
            entry: ElfEntry::Auto,
            acpi: Some(&acpi),
        };
        let loader = Loader::new(guest).with_seed(*b"the same numbers again each time");
        Ok(loader.load(ram)?)
    }
}

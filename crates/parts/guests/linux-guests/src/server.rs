//! Server guests. Each runs on its own thread in host time, and clients reach it through a
//! forwarded host port.

mod generations;
mod ready;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use linux_images::internal::ErrorContext;
use machine::boot::{PciRoot, acpi_tables};
use machine::devices::disk_image::{Access, DiskImage};
use machine::devices::{VirtioDisk, VirtioSlot};
use machine::engines::IdleTime;
use machine::kernel::{self, ElfEntry, Guest as Loaded, KernelImage, Loader};
use machine::network::Wire;
use machine::{Machine, MachineBuilder, Running};
use rustix::time::{ClockId, clock_gettime};

use crate::Result;
use crate::outside::Outside;

pub(crate) use generations::Generations;
pub(crate) use ready::{boot, stamp_boot_time};

/// A server guest's configuration.
#[derive(Debug)]
pub struct Description {
    /// The kernel or unikernel image.
    pub kernel: KernelImage,
    /// An optional initramfs.
    pub initrd: Option<Vec<u8>>,
    /// The command line.
    pub command_line: String,
    /// Bytes of memory.
    pub memory: u64,
    /// An optional read-only virtio disk.
    pub disk: Option<PathBuf>,
    /// The guest port on which the server listens.
    pub port: u16,
    /// The console text that signals readiness.
    pub ready: String,
    /// Whether the guest's console is shown on standard error.
    pub shown: bool,
}

/// A running server guest, which stops when dropped.
#[derive(Debug)]
pub struct Guest {
    /// The host address that is forwarded to the server.
    pub address: SocketAddr,
    /// The time from the first instruction until the server was ready.
    pub ready_after: Duration,
    machine: Running,
}

impl Guest {
    /// Starts a guest behind a free host port, and waits until it is ready.
    ///
    /// # Errors
    ///
    /// If the guest fails to load, exits or times out. The error includes its output.
    pub fn start(description: Description, limit: Duration) -> Result<Self> {
        Self::start_at(0, description, limit)
    }

    /// Like [`start`](Self::start), on the given port of 127.0.0.1.
    ///
    /// # Errors
    ///
    /// As [`start`](Self::start), and when the port is in use.
    pub fn start_at(port: u16, description: Description, limit: Duration) -> Result<Self> {
        let mut network = Outside::new()?;
        let port = network
            .forward(port, description.port)
            .doing(|| format!("forward port {port}"))?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let ready = description.ready.clone();
        let machine = Running::new(move || build_machine(description, network))?;
        let began = Instant::now();
        machine.run();
        machine.wait_for(&ready, limit)?;
        Ok(Self {
            address,
            ready_after: began.elapsed(),
            machine,
        })
    }

    /// The guest's output so far.
    #[must_use]
    pub fn console(&self) -> String {
        self.machine.console()
    }

    /// Waits until the guest exits on its own.
    pub fn wait(self) {
        let _ = self.machine.wait();
    }

    /// The CPU time used by the VM and its devices, which is largely independent of host load.
    #[must_use]
    pub fn processor_time(&self) -> Duration {
        let time = self.machine.with(|_| clock_gettime(ClockId::ThreadCPUTime));
        time.map_or(Duration::ZERO, |time| time.try_into().unwrap_or_default())
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // Pause now, so that this guest does not disturb later measurements.
        let _ = self.machine.pause();
    }
}

fn build_machine(description: Description, cable: impl Wire + 'static) -> Result<Machine> {
    let ram = kernel::allocate_ram(description.memory)?;
    let acpi = acpi_tables(1, PciRoot::Shown, None);
    let loaded = Loaded {
        kernel: &description.kernel,
        initrd: description.initrd.as_deref(),
        command_line: &description.command_line,
        entry: ElfEntry::Auto,
        acpi: Some(&acpi),
    };
    let start = Loader::new(loaded).load(&ram)?;
    let mut builder = Machine::loaded(ram, start)
        .time(IdleTime::WithHost)
        .network_to(cable);
    if let Some(disk) = description.disk {
        builder = with_disk(builder, &disk)?;
    }
    if description.shown {
        builder = builder.show_console();
    }
    Ok(builder.build()?)
}

/// Adds `file` as a read-only virtio disk.
///
/// # Errors
///
/// If the file cannot be opened as a disk image.
pub fn with_disk(builder: MachineBuilder, file: &Path) -> Result<MachineBuilder> {
    let disk = DiskImage::open(file, Access::Read).doing(|| format!("use {}", file.display()))?;
    Ok(builder.device(|board, ram| {
        board.plug(|socket| VirtioSlot::new(VirtioDisk::new(disk), ram, socket))
    }))
}

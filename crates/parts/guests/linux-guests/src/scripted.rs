//! A deterministic Debian guest that runs a script and powers off, for measurements.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use linux_images::internal::ErrorContext;
use machine::boot::{PciRoot, StartState, acpi_tables};
use machine::iommu::Capabilities;
use machine::kernel::Ram;
use machine::kernel::{self, ElfEntry, Guest, KernelImage, Loader};
use machine::network::AdapterKind;
use machine::{Board, Machine, Outcome, Stop};
use parking_lot::Mutex;

use crate::initramfs::{Addressing, RamDisk};
use crate::{Error, Result};
use crate::{Flavour, Net, debian, initramfs};

/// A guest that can be booted repeatedly.
#[derive(Debug)]
pub struct Scripted {
    kernel: KernelImage,
    busybox: Vec<u8>,
    files: debian::Files,
}

/// The settings for one boot.
#[derive(Clone, Debug)]
pub struct Setup<'a> {
    /// Shell commands; the last of them must succeed.
    pub script: &'a str,
    /// Additional kernel command-line arguments.
    pub command_line: &'a str,
    /// The NIC, which is attached to an isolated network.
    pub adapter: AdapterKind,
    /// Whether the NIC supports MSI or MSI-X.
    pub messages: bool,
    /// The NIC's delay before it processes queued work, in nanoseconds.
    pub service_ns: u64,
    /// Guest nanoseconds for each instruction.
    pub ns_per_instruction: u64,
    /// Whether to trace the guest's interrupts and irqchip accesses.
    pub record_interrupts: bool,
}

impl Scripted {
    /// Obtains Debian's full kernel, which supports all NICs, and the modules for `net`.
    ///
    /// # Errors
    ///
    /// If the packages are unavailable.
    pub fn new(net: Option<Net>) -> Result<Self> {
        let files = debian::obtain(Flavour::Full, net)?;
        Ok(Self {
            kernel: crate::kernel::read(&files.kernel)?,
            busybox: std::fs::read(&files.busybox).at(&files.busybox)?,
            files,
        })
    }

    /// Loads the guest and its script into `ram`, for one vCPU and an optional IOMMU.
    ///
    /// # Errors
    ///
    /// When a module cannot be read, or `ram` is too small.
    pub fn load(
        &self,
        ram: &Ram,
        script: &str,
        command_line: &str,
        iommu: Option<&Capabilities>,
    ) -> Result<StartState> {
        let initrd = initramfs::build(
            &self.busybox,
            Some(script),
            &self.files.modules,
            Addressing::Dhcp,
        )
        .doing(|| "build the initramfs".into())?;
        load(ram, 1, &self.kernel, &initrd, command_line, iommu, SEED)
    }

    /// Boots, runs the script, powers off.
    ///
    /// # Errors
    ///
    /// If the script fails or the guest does not power off. The error includes its output.
    pub fn run(&self, setup: &Setup<'_>) -> Result<Board> {
        self.run_on(setup, |_| ())
    }

    /// Like [`run`](Self::run), but calls `prepare` on the board first.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run).
    pub fn run_on(&self, setup: &Setup<'_>, prepare: impl FnOnce(&mut Board)) -> Result<Board> {
        let script = format!("{}\necho \"{DONE}$?\"", setup.script);
        let ram = kernel::allocate_ram(RAM)?;
        let start = self.load(&ram, &script, setup.command_line, None)?;
        let (service_ns, messages) = (setup.service_ns, setup.messages);
        let ns_per_instruction = setup.ns_per_instruction;
        let described = Machine::loaded(ram, start)
            .adapter(setup.adapter)
            .network()
            .time_limit(LIMIT)
            .board(move |config| {
                config.unix_seconds = 1_800_000_000;
                config.ns_per_instruction = ns_per_instruction;
                if let Some(network) = &mut config.network {
                    (network.service_ns, network.messages) = (service_ns, messages);
                }
            });
        let mut machine = described.build()?;
        prepare(machine.board_mut());
        if setup.record_interrupts {
            machine.board_mut().record_interrupts();
        }
        let stop = machine.run_to_end()?;
        let printed = machine.console();
        if stop != Stop::Outcome(Outcome::PowerOff) {
            let reason = format!("the guest ended with {stop:?}");
            return Err(Error::Guest { reason, printed });
        }
        if !printed.contains(&format!("{DONE}0")) {
            let reason = "the script failed".into();
            return Err(Error::Guest { reason, printed });
        }
        Ok(machine.into_parts().1)
    }
}

/// Loads Debian's cloud kernel into `ram` with virtio-net, the named `drivers` and a script, for
/// `processors` vCPUs. `seed` seeds the kernel's RNG.
///
/// # Errors
///
/// If the packages are unavailable, or `ram` is too small.
pub fn load_cloud(
    ram: &Ram,
    processors: u8,
    script: &str,
    drivers: &[&str],
    addressing: Addressing,
    seed: [u8; 32],
) -> Result<StartState> {
    let files = debian::obtain(Flavour::Cloud, Some(Net::Virtio))?;
    let busybox = std::fs::read(&files.busybox).at(&files.busybox)?;
    let initrd = RamDisk::new(&busybox, addressing)
        .with_commands(Some(script))
        .with_network(&files.modules)
        .with_disk(&files.modules(drivers)?)
        .build()
        .doing(|| "build the initramfs".into())?;
    let image = crate::kernel::read(&files.kernel)?;
    load(
        ram,
        processors,
        &image,
        &initrd,
        "cryptomgr.notests",
        None,
        seed,
    )
}

/// Loads any kernel and initramfs into `ram`, for one vCPU and an optional IOMMU.
///
/// # Errors
///
/// When `ram` is too small.
pub fn load_own(
    ram: &Ram,
    kernel: &KernelImage,
    initrd: &[u8],
    command_line: &str,
    iommu: Option<&Capabilities>,
) -> Result<StartState> {
    load(ram, 1, kernel, initrd, command_line, iommu, SEED)
}

fn load(
    ram: &Ram,
    processors: u8,
    kernel: &KernelImage,
    initrd: &[u8],
    command_line: &str,
    iommu: Option<&Capabilities>,
    seed: [u8; 32],
) -> Result<StartState> {
    let acpi = acpi_tables(processors, PciRoot::Shown, iommu);
    let guest = Guest {
        kernel,
        initrd: Some(initrd),
        command_line: &format!("console=ttyS0 quiet panic=-1 {command_line}"),
        entry: ElfEntry::Auto,
        acpi: Some(&acpi),
    };
    Ok(Loader::new(guest).with_seed(seed).load(ram)?)
}

/// Captures the guest's output. Clones share the buffer.
#[derive(Clone, Debug, Default)]
pub struct Console {
    kept: Arc<Mutex<Vec<u8>>>,
    shown: bool,
}

impl Console {
    /// A console that also echoes to standard output.
    #[must_use]
    pub fn shown() -> Self {
        Self {
            shown: true,
            ..Self::default()
        }
    }

    /// The guest's output so far.
    #[must_use]
    pub fn text(&self) -> String {
        let kept = self.kept.lock();
        String::from_utf8_lossy(&kept).into_owned()
    }
}

impl Write for Console {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut kept = self.kept.lock();
        kept.extend_from_slice(bytes);
        if self.shown {
            // A closed stdout must not stop the guest.
            let mut out = io::stdout();
            let _ = out.write_all(bytes).and_then(|()| out.flush());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A fixed seed for the kernel's RNG.
const SEED: [u8; 32] = *b"the same numbers again each time";
const RAM: u64 = 256 << 20;
const LIMIT: Duration = Duration::from_secs(120);
const DONE: &str = "the script ended with ";

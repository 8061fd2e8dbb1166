//! A VMM on KVM with a thread for each vCPU and for each device. An e1000, a virtio disk and an
//! entropy source are behind an IOMMU, which also remaps their interrupts.
//!
//! This file builds the VM, and pauses and resumes it.
#![forbid(unsafe_code)]

mod dirty_log;
mod disk;
mod entropy;
mod io_thread;
mod legacy;
mod reflector;
mod slow_flush;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use apic::{IoApic, IoApicVersion};
use disk_image::{Access, DiskImage};
use e1000::{Compat, E1000, E1000Config};
use example_support::program;
use guest_boot::kernel::{ElfEntry, Guest, KernelImage, Loader, ram_ranges};
use guest_boot::layout::{IOAPIC, IOAPIC_ID};
use guest_boot::{AcpiTables, PciRoot, StartState};
use kvm_host::{E1000Function, MemorySlots, PciHostBridge, Ram, SplitIrqchip, VcpuThreads, vcpu};
use kvm_ioctls::{Kvm, VcpuFd, VmFd};
use soft_kvm as _; // Emulates /dev/kvm on hosts without it.
use vm_device::bus::{MmioAddress, MmioRange};
use vm_device::device_manager::{IoManager, MmioManager};
use vtd::dmar::Dmar;
use vtd::{Capabilities, SourceId, Unit};

use crate::disk::{Disk, Transport};
use crate::entropy::EntropyFunction;
use crate::io_thread::IoThread;
use crate::legacy::LegacyDevices;
use crate::reflector::Reflector;
use crate::slow_flush::{FlushGate, GatedImage};

/// A panic becomes a triple fault, which ends the VMM. There is no keyboard controller.
const KERNEL_OPTIONS: &str = "console=ttyS0 quiet panic=-1 reboot=t intel_iommu=on iommu.strict=1 \
                              i8042.nokbd i8042.noaux cryptomgr.notests";
const IOMMU: u64 = 0xfed9_0000;
const IOAPIC_SOURCE: SourceId = SourceId::new(0xff, 0, 0);
/// Three unused pages, which KVM needs on Intel processors.
const TSS: usize = 0xfeff_d000;
const NIC_SLOT: u8 = 3;
const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

/// Boot Linux on KVM, and run it until it powers off.
#[derive(clap::Parser)]
#[command(name = "kvm-vmm", version)]
struct Args {
    /// A bzImage or vmlinux.
    kernel: PathBuf,
    /// The initramfs.
    initrd: PathBuf,
    /// The image of /dev/vda, which the guest may write.
    disk: PathBuf,
    /// How the guest reaches the disk.
    #[arg(long, value_enum, default_value_t = Transport::Pci)]
    disk_transport: Transport,
    /// Further options for the kernel's command line.
    #[arg(long, value_name = "OPTIONS", default_value = "")]
    append: String,
    /// The number of vCPUs.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
    cpus: u8,
    /// The size of RAM.
    #[arg(long, value_name = "MiB", default_value_t = 256)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    memory: u32,
    /// Copy memory as a live migration does, and compare the copy, so many times.
    #[arg(long, value_name = "ROUNDS", default_value_t = 0)]
    check_dirty_log: u32,
    /// Hold so many flushes of the disk for 3 s each, and then until the guest uses the network.
    #[arg(long, value_name = "ROUNDS", default_value_t = 0)]
    #[arg(conflicts_with = "check_dirty_log")]
    check_slow_flush: u32,
    /// Fail after this many seconds.
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u32>,
}

struct Vm {
    ram: Ram,
    slots: MemorySlots,
    irqchip: SplitIrqchip,
    bus: Arc<IoManager>,
    legacy: Arc<LegacyDevices>,
    nic: Arc<E1000Function>,
    disk: Disk,
    entropy: Arc<EntropyFunction>,
    flushes: Arc<FlushGate>,
    deadline: Option<Instant>,
}

/// The threads of a VM that is not paused.
struct Running {
    vcpus: VcpuThreads,
    nic: IoThread<Reflector>,
    disk: IoThread<()>,
    entropy: IoThread<Arc<EntropyFunction>>,
}

/// What the threads of a paused VM hand back.
type Paused = (Vec<VcpuFd>, Reflector);

fn main() -> ExitCode {
    program::run("kvm-vmm", |args| run(&args))
}

fn run(args: &Args) -> Result<()> {
    let kvm = Kvm::new().context("cannot open /dev/kvm")?;
    let vm_fd = Arc::new(kvm.create_vm()?);
    vm_fd.set_tss_address(TSS)?;
    let iommu = Capabilities::legacy();
    let vm = Vm::new(args, &vm_fd, iommu)?;
    let start = load_linux(args, &vm.ram, &iommu)?;
    let vcpus = vcpu::create_all(&kvm, &vm_fd, args.cpus, &start)?;

    let mut running = vm.resume((vcpus, Reflector::default()))?;
    for round in 1..=args.check_dirty_log {
        running = dirty_log::check(&vm, running).with_context(|| format!("round {round}"))?;
    }
    if args.check_dirty_log > 0 {
        vm.legacy.type_line("checked")?;
    }
    running = slow_flush::check(&vm, running, args.check_slow_flush)?;
    vm.run_until(running, || vm.legacy.is_powered_off())?
        .pause()?;
    vm.disk
        .with(|_, image| image.image.flush())
        .context("cannot flush the disk image")?;
    let counters = vm.irqchip.iommu().with_unit(|unit, _| unit.counters());
    eprintln!(
        "IOMMU: {} page walks, {} invalidation descriptors, {} faults",
        counters.walks, counters.descriptors, counters.faults_recorded
    );
    Ok(())
}

impl Vm {
    fn new(args: &Args, vm: &Arc<VmFd>, iommu: Capabilities) -> Result<Self> {
        let ram = Ram::from_ranges(&ram_ranges(u64::from(args.memory) << 20))
            .context("cannot allocate RAM")?;
        let slots = MemorySlots::new(vm.clone(), ram.clone())?;
        let ioapic = IoApic::new(IOAPIC_ID, IoApicVersion::V20);
        let irqchip = SplitIrqchip::new(
            vm.clone(),
            ram.clone(),
            Unit::new(iommu),
            ioapic,
            IOAPIC_SOURCE,
        )?;

        let adapter = E1000::new(E1000Config {
            mac: MAC,
            compat: Compat::Qemu,
        });
        let nic = Arc::new(E1000Function::new(&irqchip, NIC_SLOT, adapter)?);
        let pci = Arc::new(PciHostBridge::new(vm.clone()));
        pci.insert(nic.clone())?;

        let mut bus = IoManager::new();
        let flushes = Arc::new(FlushGate::new(args.check_slow_flush == 0));
        let image = GatedImage {
            image: DiskImage::open(&args.disk, Access::Write)?,
            gate: flushes.clone(),
        };
        let disk = match args.disk_transport {
            Transport::Pci => Disk::on_pci(image, &irqchip, &pci)?,
            Transport::Mmio => Disk::on_mmio(image, &irqchip, vm, &ram, &mut bus)?,
        };
        let entropy = entropy::on_pci(&irqchip, &pci)?;
        let page = |address| MmioRange::new(MmioAddress(address), 0x1000);
        bus.register_mmio(page(IOAPIC)?, Arc::new(irqchip.clone()))?;
        bus.register_mmio(page(IOMMU)?, Arc::new(irqchip.iommu().clone()))?;
        pci.register(&mut bus)?;
        let legacy = LegacyDevices::register(&mut bus, &irqchip)?;
        let timeout = args
            .timeout
            .map(|seconds| Duration::from_secs(seconds.into()));
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        Ok(Self {
            ram,
            slots,
            irqchip,
            bus: Arc::new(bus),
            legacy,
            nic,
            disk,
            entropy,
            flushes,
            deadline,
        })
    }

    fn resume(&self, (vcpus, network): Paused) -> Result<Running> {
        let (adapter, device) = (self.nic.clone(), self.disk.clone());
        let nic = IoThread::start("nic", self.nic.eventfd(), network, move |network| {
            Ok(adapter.poll(network).timeout)
        })?;
        let disk = IoThread::start("disk", self.disk.eventfd(), (), move |()| device.poll())?;
        let function = self.entropy.clone();
        let entropy = IoThread::start("entropy", self.entropy.eventfd(), function, |function| {
            Ok(function.poll())
        })?;
        let vcpus = VcpuThreads::start(vcpus, &self.bus, &self.irqchip)?;
        Ok(Running {
            vcpus,
            nic,
            disk,
            entropy,
        })
    }

    /// Fails if the guest or a thread ends first.
    fn run_until(&self, running: Running, is_done: impl Fn() -> bool) -> Result<Running> {
        loop {
            let has_ended = running.has_ended() || self.legacy.is_powered_off();
            self.legacy.check()?;
            if is_done() {
                return Ok(running);
            }
            let is_late = self
                .deadline
                .is_some_and(|deadline| Instant::now() >= deadline);
            if has_ended || is_late {
                // A thread that waits for a flush could not be stopped.
                self.flushes.open();
            }
            if has_ended {
                running.pause()?;
                anyhow::bail!("the guest powered off too early: see its output");
            }
            ensure!(!is_late, "the guest timed out: raise --timeout");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Running {
    fn has_ended(&self) -> bool {
        self.vcpus.has_ended()
            || self.nic.has_ended()
            || self.disk.has_ended()
            || self.entropy.has_ended()
    }

    /// Afterwards nothing writes guest memory. The vCPUs stop first, because one may be waiting
    /// for the disk's thread.
    fn pause(self) -> Result<Paused> {
        let vcpus = self.vcpus.stop()?;
        self.disk.stop()?;
        // An asynchronous device still has requests when its I/O thread has stopped.
        self.entropy.stop()?.drain();
        Ok((vcpus, self.nic.stop()?))
    }
}

/// The guest finds its vCPUs, the PCI bus, the IOMMU and an MMIO disk in the ACPI tables.
fn load_linux(args: &Args, ram: &Ram, iommu: &Capabilities) -> Result<StartState> {
    let dmar = Dmar::single_unit(iommu, IOMMU, IOAPIC_ID, IOAPIC_SOURCE);
    let dmar = dmar.table(AcpiTables::OEM, AcpiTables::OEM_TABLE, 1);
    let mut acpi = AcpiTables::new(args.cpus).with_pci(PciRoot::Shown);
    if args.disk_transport == Transport::Mmio {
        acpi = acpi.with_table(disk::mmio_table());
    }
    let initrd = std::fs::read(&args.initrd).context("cannot read the initramfs")?;
    let guest = Guest {
        kernel: &KernelImage::read(&args.kernel)?,
        initrd: Some(&initrd),
        command_line: &format!("{KERNEL_OPTIONS} {}", args.append),
        entry: ElfEntry::Linux64,
        acpi: Some(&acpi.with_table(dmar.as_slice().to_vec()).bytes()),
    };
    Ok(Loader::new(guest).load_into(ram)?)
}

//! A small VMM that boots Linux on one emulated vCPU, with two PCI devices behind an IOMMU.
//!
//! This file builds the VM and runs it. `nic` attaches an existing device model, and `rng`
//! implements a new virtio device. Everything runs on one thread.
#![forbid(unsafe_code)]

mod nic;
mod rng;

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use guest_boot::kernel::{ElfEntry, Guest, Loader, allocate_ram};
use guest_boot::{PciRoot, StartState};
use linux_images::initramfs::{Addressing, RamDisk, quoted};
use linux_images::{Flavour, debian, host};
use pc_chipset::{Board, BoardConfig, IommuConfig, Outcome, TSC_HZ, VirtioSlot};
use vm_memory::GuestMemoryMmap;
use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Ram, Registers, Segment, State, Vendor};

/// `panic=-1` turns a kernel panic into a reset, which the run loop can see.
const KERNEL_OPTIONS: &str = "console=ttyS0 quiet panic=-1 intel_iommu=on cryptomgr.notests";
const NO_DRIVER: &str = "the kernel has no e1000 driver, or its modules were not found";
const RAM_BYTES: u64 = 256 << 20;
/// The run loop regains control after at most this many instructions.
const TIME_SLICE: u64 = 1_000_000;

/// Boot Linux, run shell commands in it, and exit with their status.
#[derive(clap::Parser)]
#[command(name = "vmm", version)]
struct Args {
    /// Commands for the guest's shell.
    #[arg(default_value = "uname -sr && ping -c 1 10.0.0.2 && head -c 16 /dev/hwrng | xxd -p")]
    commands: String,
    /// The kernel to boot. By default it is Debian's, or the host's own if the host has no apt.
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Further options for the kernel's command line.
    #[arg(long, value_name = "OPTIONS", default_value = "")]
    append: String,
    /// Fail after this many seconds of the guest's time.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u64,
}

fn main() -> ExitCode {
    run(&cli_output::arguments()).unwrap_or_else(|error| fail(&error))
}

fn run(args: &Args) -> Result<ExitCode> {
    let ram = allocate_ram(RAM_BYTES)?;
    let iommu = vtd::Capabilities::legacy();
    let mut board = create_board(&ram, iommu)?;
    // The guest finds its vCPU, the PCI bus and the IOMMU in the ACPI tables.
    let acpi = pc_chipset::describe(1, PciRoot::Shown, Some(&iommu));
    let entry = load_linux(args, &ram, &acpi.bytes())?;
    let mut vcpu = create_vcpu(ram, &entry)?;

    // Time is virtual: it advances with the instruction count, not with the host's clock.
    while Duration::from_nanos(board.now()).as_secs() < args.timeout {
        // Unlike KVM_RUN, this does not return for PIO or MMIO: it calls the board directly.
        match (vcpu.resume(&mut board, TIME_SLICE), board.outcome()) {
            (_, Some(Outcome::DebugExit(status))) => return Ok(u8::try_from(status)?.into()),
            (_, Some(Outcome::Reset)) => bail!("the guest panicked or rebooted: see its output"),
            (_, Some(_)) => bail!("the guest powered off before its commands had ended"),
            (ExitReason::Shutdown, None) => bail!("the guest caused a triple fault"),
            // With no input from the host, only a timer can end HLT, so the clock jumps to it.
            (ExitReason::Halt, None) => ensure!(board.skip_idle(), "the guest halted forever"),
            (_, None) => {}
        }
    }
    bail!("the guest timed out: raise --timeout")
}

/// Adds the IOMMU and the devices to a PC's chipset: irqchip, timers, serial port and PCI bus.
fn create_board(ram: &GuestMemoryMmap, iommu: vtd::Capabilities) -> Result<Board> {
    let mut config = BoardConfig::new(RAM_BYTES, Box::new(Console));
    config.iommu = Some(IommuConfig {
        capabilities: iommu,
        ram: ram.clone(),
    });
    let mut board = Board::try_new(config)?;
    // Each PCI slot has its own view of memory, in which addresses are IOVAs: the IOMMU translates
    // them with the page tables that the guest has set up for that device, or blocks the access.
    // The view implements `GuestMemory`, so neither device knows about the IOMMU.
    board.plug(|socket| nic::Nic::new(socket.memory(ram)))?;
    // `VirtioSlot` adds the virtio-pci transport.
    board.plug(|socket| VirtioSlot::new(rng::Rng::default(), ram, socket))?;
    Ok(board)
}

/// Loads the kernel, an initramfs and the ACPI tables, so the VM needs no firmware.
fn load_linux(args: &Args, ram: &GuestMemoryMmap, acpi: &[u8]) -> Result<StartState> {
    let files = match &args.kernel {
        Some(kernel) => debian::beside(kernel, None)?,
        None if debian::has_apt() => debian::obtain(Flavour::Full, None)?,
        None => host::obtain(None)?,
    };
    let busybox = std::fs::read(&files.busybox).context("cannot read busybox")?;
    // `stty` drains the console. The status then goes to the board's debug-exit port, 0xf4.
    let script = format!(
        "[ -e /sys/class/net/eth0 ] || {{ echo {NO_DRIVER}; poweroff -f; }}
         ip address add 10.0.0.1/24 dev eth0
         until grep -q up /sys/class/net/eth0/operstate; do sleep 0.1; done
         sh -c {} < /dev/null
         status=$?
         stty cs8
         printf %02x $status | xxd -r -p | dd of=/dev/port bs=1 seek=$((0xf4))",
        quoted(&args.commands)
    );
    let initramfs = RamDisk::new(&busybox, Addressing::Manual)
        .with_network(&files.modules(&["e1000", "virtio_pci", "virtio-rng"])?)
        .with_commands(Some(&script))
        .build()?;
    let guest = Guest {
        kernel: &linux_images::kernel::read(&files.kernel)?,
        initrd: Some(&initramfs),
        command_line: &format!("{KERNEL_OPTIONS} {}", args.append),
        entry: ElfEntry::Linux64,
        acpi: Some(acpi),
    };
    Ok(Loader::new(guest).load(ram)?)
}

/// Creates the vCPU in the state that Linux's 64-bit boot protocol requires.
fn create_vcpu(ram: GuestMemoryMmap, entry: &StartState) -> Result<Cpu> {
    let cpuid = Cpuid::new(Vendor::Amd, Features::DEFAULT, TSC_HZ);
    let mut vcpu = Cpu::new(cpuid, Ram::new(ram)?.with_reported_writes())?;
    let [code, data] = [entry.cs, entry.data].map(|segment| Segment {
        selector: segment.selector,
        attributes: segment.access,
        limit: segment.limit,
        base: segment.base,
    });
    let mut state = vcpu.state();
    state.segments.fill(data);
    state.segments[State::CS] = code;
    (state.gdtr.base, state.gdtr.limit) = (entry.gdt.base, entry.gdt.limit);
    (state.cr0, state.cr3, state.cr4, state.efer) = (entry.cr0, entry.cr3, entry.cr4, entry.efer);
    state.registers.rip = entry.rip;
    state.registers.gpr[Registers::RSP] = entry.rsp;
    state.registers.gpr[Registers::RSI] = entry.rsi; // The address of `boot_params`.
    vcpu.set_state(&state);
    Ok(vcpu)
}

/// The serial port's output. A UART cannot report a host error, so a failed write ends the VMM.
struct Console;

impl Write for Console {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut stdout = cli_output::Stdout;
        let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
        match written.context("cannot write to standard output") {
            Ok(()) => Ok(bytes.len()),
            Err(error) => fail(&error),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Exits with a status that the guest's commands are unlikely to have, as `docker run` does.
fn fail(error: &anyhow::Error) -> ! {
    eprintln!("vmm: {error:#}");
    std::process::exit(125)
}

//! A small VMM that boots Linux on one emulated vCPU, with two PCI devices behind an IOMMU.
//!
//! This file builds the VM and runs it. `nic` attaches an existing device model, `rng`
//! implements a new virtio device, and `console` connects the standard streams. Everything runs on
//! one thread.
#![forbid(unsafe_code)]

mod console;
mod nic;
mod rng;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use guest_boot::kernel::{ElfEntry, Guest, Loader, allocate_ram};
use guest_boot::{PciRoot, StartState};
use linux_images::initramfs::{self, Addressing, quoted};
use linux_images::{Flavour, debian, host, output};
use pc_chipset::{Board, BoardConfig, IommuConfig, Outcome, SerialPort, TSC_HZ, VirtioSlot};
use vm_memory::GuestMemoryMmap;
use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Ram, Registers, Segment, State, Vendor};

use crate::console::{Console, Input};

/// `panic=-1` turns a kernel panic into a reset, which the run loop can see.
const KERNEL_OPTIONS: &str = "console=ttyS0 quiet panic=-1 intel_iommu=on cryptomgr.notests";
const NO_DRIVER: &str = "the kernel has no e1000 driver, or its modules were not found";
const RAM_BYTES: u64 = 256 << 20;
/// The run loop regains control after at most this many instructions.
const TIME_SLICE: u64 = 1_000_000;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
const RFLAGS_IF: u64 = 1 << 9;
/// As for `docker run`, a status that the guest's commands are unlikely to have.
const VMM_FAILED: u8 = 125;
/// The status that a shell reports for a program that SIGPIPE has ended.
const OUTPUT_CLOSED: u8 = 141;

const TOUR: &str = r"set -e
    printf '\n1. Linux has booted on x86-dbt, an emulated processor that needs no KVM:\n'
    uname -sr
    printf '\n2. A ping crosses the e1000 NIC, whose DMA goes through the VT-d IOMMU:\n'
    ping -c 1 10.0.0.2
    printf '\n3. A virtio device that is built on virtqueue supplies 16 random bytes:\n'
    head -c 16 /dev/hwrng | xxd -p
    printf '\nFor a shell in this guest, run: cargo run --release -p example-vmm -- sh\n'";

/// Boot Linux, run shell commands in it, and exit with their status.
#[derive(Parser)]
#[command(name = "vmm", version)]
struct Args {
    /// Commands for the guest, which get the standard input; `sh` gives a shell. By default, the
    /// guest shows its processor and its devices.
    commands: Option<String>,
    /// The kernel to boot. By default it is Debian's, or the host's own if the host has no apt.
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Further options for the kernel's command line.
    #[arg(long, value_name = "OPTIONS", default_value = "")]
    append: String,
    /// Fail after this many seconds of the guest's time [default: 60, but no limit for commands
    /// at a terminal].
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
}

fn main() -> ExitCode {
    let mut logger = env_logger::builder();
    logger
        .parse_filters("warn,progress=info")
        .parse_default_env()
        .init();
    run(&Args::parse()).unwrap_or_else(|error| {
        output::complain(format_args!("vmm: {error:#}"));
        VMM_FAILED.into()
    })
}

fn run(args: &Args) -> Result<ExitCode> {
    let input = match args.commands {
        Some(_) => Input::of_this_process(),
        None => Input::None,
    };
    let timeout = match args.timeout {
        Some(seconds) => Duration::from_secs(seconds),
        None if input == Input::Terminal => Duration::MAX,
        None => DEFAULT_TIMEOUT,
    };
    let (mut console, serial_ports) = Console::new(input);
    let ram = allocate_ram(RAM_BYTES)?;
    let iommu = vtd::Capabilities::legacy();
    let mut board = create_board(&ram, iommu, serial_ports)?;
    // The guest finds its vCPU, the PCI bus and the IOMMU in the ACPI tables.
    let acpi = pc_chipset::describe(1, PciRoot::Shown, Some(&iommu));
    let entry = load_linux(args, input, &ram, &acpi.bytes())?;
    let mut vcpu = create_vcpu(ram, &entry)?;

    // Time is virtual: it advances with the instruction count, not with the host's clock.
    while Duration::from_nanos(board.now()) < timeout {
        // Unlike KVM_RUN, this does not return for PIO or MMIO: it calls the board directly.
        let exit = vcpu.resume(&mut board, TIME_SLICE);
        if !console.write_output()? {
            return Ok(OUTPUT_CLOSED.into());
        }
        console.forward_input(&mut board, Duration::ZERO)?;
        match (exit, board.outcome()) {
            (_, Some(Outcome::DebugExit(status))) => return Ok(u8::try_from(status)?.into()),
            (_, Some(Outcome::Reset)) => bail!("the guest panicked or rebooted: see its output"),
            (_, Some(_)) => bail!("the guest powered off before its commands had ended"),
            (ExitReason::Shutdown, None) => bail!("the guest caused a triple fault"),
            (ExitReason::Halt, None) => wait_for_interrupt(&vcpu, &mut board, &mut console)?,
            (_, None) => {}
        }
    }
    bail!("the guest timed out: raise --timeout")
}

/// Lets time pass for a vCPU that has executed HLT.
fn wait_for_interrupt(vcpu: &Cpu, board: &mut Board, console: &mut Console) -> Result<()> {
    let takes_interrupts = vcpu.registers().rflags & RFLAGS_IF != 0;
    ensure!(takes_interrupts, "the guest halted forever");
    if !console.wants_input() || board.requests_interrupt() {
        // With no input to wait for, only a timer can end HLT, so the clock jumps to it.
        ensure!(board.skip_idle(), "the guest halted forever");
        return Ok(());
    }
    // Input comes at the host's pace, so the guest's clock must not run ahead of the host's.
    let until_timer = board
        .next_deadline()
        .unwrap_or(u64::MAX)
        .saturating_sub(board.now());
    let start = Instant::now();
    console.forward_input(board, Duration::from_nanos(until_timer))?;
    let waited = u64::try_from(start.elapsed().as_nanos())?;
    board.skip_idle_to(board.now() + waited.min(until_timer));
    Ok(())
}

/// Adds the IOMMU and the devices to a PC's chipset: irqchip, timers, serial port and PCI bus.
fn create_board(
    ram: &GuestMemoryMmap,
    iommu: vtd::Capabilities,
    [com1, com2]: [pc_chipset::Console; 2],
) -> Result<Board> {
    let mut config = BoardConfig::new(RAM_BYTES, com1);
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
    board.plug(|socket| VirtioSlot::new(rng::Rng, ram, socket))?;
    board.plug(|_| SerialPort::com2(com2))?;
    Ok(board)
}

/// Loads the kernel, an initramfs and the ACPI tables, so the VM needs no firmware.
fn load_linux(args: &Args, input: Input, ram: &GuestMemoryMmap, acpi: &[u8]) -> Result<StartState> {
    let files = match &args.kernel {
        Some(kernel) => debian::beside(kernel, None)?,
        None if debian::has_apt() => debian::obtain(Flavour::Full, None)?,
        None => host::obtain(None)?,
    };
    let busybox = std::fs::read(&files.busybox).context("cannot read busybox")?;
    let connect_input = input.guest_script()?;
    let commands = quoted(args.commands.as_deref().unwrap_or(TOUR));
    // `stty` drains the console. The status then goes to the board's debug-exit port, 0xf4.
    let script = format!(
        "[ -e /sys/class/net/eth0 ] || {{ echo {NO_DRIVER}; poweroff -f; }}
         ip address add 10.0.0.1/24 dev eth0
         until grep -q up /sys/class/net/eth0/operstate; do sleep 0.1; done
         ln -s fd/0 /dev/stdin; ln -s fd/1 /dev/stdout; ln -s fd/2 /dev/stderr
         {connect_input}
         sh -c {commands}
         status=$?
         trap '' TTOU
         stty -F /dev/ttyS0 cs8
         printf %02x $status | xxd -r -p | dd of=/dev/port bs=1 seek=$((0xf4)) 2> /dev/null"
    );
    let modules = files.modules(&["e1000", "virtio_pci", "virtio-rng"])?;
    let initramfs = initramfs::build(&busybox, Some(&script), &modules, Addressing::Manual)?;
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

//! Debian's Xen with Debian's kernel as its Dom0, which is stopped at each entry to Xen.

use anyhow::{Context, Result, bail};
use linux_guests::initramfs::{Addressing, READY, RamDisk};
use linux_guests::{Flavour, debian};
use machine::boot::{PciRoot, acpi_tables};
use machine::kernel::{self, ElfEntry, Guest, KernelImage, Loader, Ram};
use machine::x86_dbt::debug::StopReason;
use machine::x86_dbt::{Cpu, Registers, Vector};
use machine::{Machine, Outcome, Progress, Stop};

/// A machine that runs Xen.
pub(crate) struct Dom0(Machine);

/// Dom0 at the point where it is about to enter Xen.
#[derive(Clone, Copy, Debug)]
pub(crate) struct XenEntry {
    pub(crate) trap: Trap,
    /// The frame of the current level 4 table.
    pub(crate) root: u64,
    pub(crate) registers: Registers,
}

impl XenEntry {
    /// Kernel and programs both run in ring 3; the kernel is in the upper half of the address
    /// space.
    pub(crate) fn is_kernel(&self) -> bool {
        self.registers.rip >> 63 != 0
    }
}

/// How the processor enters Xen from a paravirtual guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trap {
    /// SYSCALL: a hypercall of the kernel, or a system call that Xen forwards to the kernel.
    SystemCall,
    /// #PF, by the address that could not be accessed.
    PageFault(u64),
    /// #GP: an instruction that Xen executes for the kernel.
    Protection,
}

const MEMORY: u64 = 1 << 30;
const XEN: &str = "com1=115200,8n1 console=com1 dom0_mem=512M";
/// Number of instructions between two checks of the guest's output.
const SLICE: u64 = 1_000_000;
/// Several times the number of instructions of a boot.
const INSTRUCTIONS_MAX: u64 = 200_000_000_000;

impl Dom0 {
    /// Loads Xen into `ram`, with a Dom0 that runs `commands` and powers off.
    pub(crate) fn load(ram: &Ram, commands: &str) -> Result<Self> {
        let xen = debian::package("xen-hypervisor-4.17-amd64")
            .context("Xen 4.17, which comes with Debian 12")?;
        let xen = KernelImage::read(&xen.join("boot/xen-4.17-amd64.gz"))?.decompressed()?;
        let files = debian::obtain(Flavour::Full, None)?;
        let linux = kernel::read_file(&files.kernel)?;
        let busybox = std::fs::read(&files.busybox).context("busybox")?;
        let disk = RamDisk::new(&busybox, Addressing::Manual);
        let disk = disk.with_commands(Some(commands)).build()?;
        let guest = Guest {
            kernel: &xen,
            initrd: None,
            command_line: XEN,
            entry: ElfEntry::Auto,
            acpi: Some(&acpi_tables(1, PciRoot::Hidden, None)),
        };
        let loader = Loader::new(guest)
            .with_module(&linux, "vmlinuz console=hvc0 quiet")
            .with_module(&disk, "initrd.img");
        let start = loader.load(ram)?;
        Ok(Self(Machine::loaded(ram.clone(), start).build()?))
    }

    /// Allocates memory for [`load`](Self::load).
    pub(crate) fn allocate_ram() -> Result<Ram> {
        Ok(kernel::allocate_ram(MEMORY)?)
    }

    /// Runs until Dom0's user space has started.
    pub(crate) fn boot(&mut self) -> Result<()> {
        while !self.console().contains(READY) {
            if self.run()?.is_none() {
                bail!("Dom0 ended early:\n{}", self.console());
            }
        }
        self.processor().debug_mut().catch_system_calls(true);
        Ok(())
    }

    /// Sets whether faults also stop the machine.
    pub(crate) fn stop_at_faults(&mut self, stops: bool) {
        let vectors = [Vector::PageFault, Vector::GeneralProtection];
        let vectors = vectors.map(|vector| 1 << vector as u32);
        let vectors = if stops { vectors[0] | vectors[1] } else { 0 };
        self.processor().debug_mut().catch_exceptions(vectors);
    }

    /// Runs until Dom0 is about to enter Xen; returns `None` when it has powered off.
    pub(crate) fn next_trap(&mut self) -> Result<Option<XenEntry>> {
        loop {
            let Some(stop) = self.run()? else {
                return Ok(None);
            };
            let trap = match stop {
                Some(StopReason::SystemCall { vector: None }) => Trap::SystemCall,
                Some(StopReason::Exception { address, .. }) => {
                    address.map_or(Trap::Protection, Trap::PageFault)
                }
                _ => continue,
            };
            let state = self.processor().state();
            // An interrupt may occur before the instruction, which is then reached again.
            let (engine, board) = self.0.parts_mut();
            engine.processor().resume(board, 0);
            let is_next = self.processor().registers().rip == state.registers.rip;
            // Xen runs in ring 0, and also causes faults.
            if state.cpl == 3 && is_next {
                return Ok(Some(XenEntry {
                    trap,
                    root: state.cr3 >> 12 & 0xff_ffff_ffff,
                    registers: state.registers,
                }));
            }
        }
    }

    pub(crate) fn processor(&mut self) -> &mut Cpu {
        self.0.processor()
    }

    pub(crate) fn console(&self) -> String {
        self.0.console()
    }

    /// Runs for a while. Returns the stop reason, if any, or `None` if the guest has powered off.
    fn run(&mut self) -> Result<Option<Option<StopReason>>> {
        if self.processor().retired() > INSTRUCTIONS_MAX {
            bail!("Dom0 does not end:\n{}", self.console());
        }
        Ok(Some(match self.0.advance(SLICE) {
            Progress::Stopped(reason) => Some(reason),
            Progress::Ended(Stop::Outcome(Outcome::PowerOff)) => return Ok(None),
            Progress::Ended(other) => bail!("Xen ended with {other:?}:\n{}", self.console()),
            Progress::Asleep if !self.0.board_mut().skip_idle() => {
                bail!("the processor was halted forever:\n{}", self.console())
            }
            _ => None,
        }))
    }
}

//! The machine from which all guests are forked: Debian at its shell, with its unused memory in a
//! balloon.

use anyhow::{Context, Result, ensure};
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, debian};
use machine::Machine;
use machine::devices::virtio_balloon::Statistic;
use machine::snapshot::ForkPoint;

/// A machine that can be forked.
pub(crate) struct TemplateVm {
    pub(crate) point: ForkPoint,
    /// Memory size of a guest in bytes.
    pub(crate) size: u64,
    /// Size of the balloon of an idle guest, in bytes.
    pub(crate) balloon: u64,
}

impl TemplateVm {
    pub(crate) fn boot(size: u64) -> Result<Self> {
        let files = debian::obtain(Flavour::Cloud, None)?;
        let modules = files.modules(&["virtio_pci", "virtio_balloon"])?;
        let busybox = std::fs::read(&files.busybox).context("busybox")?;
        let initrd = RamDisk::new(&busybox, Addressing::Manual)
            .with_disk(&modules)
            .build()?;
        let mut machine = Machine::builder(linux_guests::kernel::read(&files.kernel)?)
            .memory(size)
            .initrd(initrd)
            .command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests")
            .balloon()
            .build()?;
        machine.run_until(PROMPT)?;
        // By default, Linux reports free pages only in blocks of 2 MiB; a small guest has none.
        let (said, status) = machine.command(&format!("echo {ORDER} > {ORDER_FILE}"))?;
        ensure!(status == 0, "the guest cannot report free memory: {said}");
        let free = free_memory(&mut machine)?;
        let balloon = free.saturating_sub(RESERVE) >> 20 << 20;
        machine
            .board_mut()
            .with_balloon(|own| own.set_target(balloon));
        let is_full = |machine: &Machine| {
            let own = machine.board().balloon();
            own.is_some_and(|own| own.actual() == balloon)
        };
        pass_time(&mut machine, is_full).context("the guest does not fill its balloon")?;
        // The shell waits for a command, and the guest does nothing else.
        let rested = machine.board().now() + SECOND;
        machine.run_to(rested);
        Ok(Self {
            point: machine.fork_point()?,
            size,
            balloon,
        })
    }
}

fn free_memory(machine: &mut Machine) -> Result<u64> {
    machine.board_mut().with_balloon(|own| own.ask_statistics());
    let has_come = |machine: &Machine| {
        let own = machine.board().balloon();
        own.is_some_and(|own| !own.awaits_statistics())
    };
    pass_time(machine, has_come).context("the guest does not report how much memory it has")?;
    let latest = machine.board().balloon().and_then(|own| own.statistics());
    let free = latest.and_then(|latest| latest.get(Statistic::Free));
    free.context("the guest does not report how much memory is free")
}

/// Runs a guest until the condition is true, for at most ten seconds of its time.
fn pass_time(machine: &mut Machine, is_so: impl Fn(&Machine) -> bool) -> Result<()> {
    for _ in 0..1000 {
        if is_so(machine) {
            return Ok(());
        }
        let next = machine.board().now() + SECOND / 100;
        machine.run_to(next);
    }
    anyhow::bail!("it took more than 10 s of the guest's time")
}

const PROMPT: &str = "softmetal:/# ";
/// Free memory that an idle guest keeps: enough for a small command.
pub(crate) const RESERVE: u64 = 8 << 20;
const SECOND: u64 = 1_000_000_000;
/// The smallest block of free memory that Linux reports, as a power of two of pages: 64 KiB.
const ORDER: u8 = 4;
const ORDER_FILE: &str = "/sys/module/page_reporting/parameters/page_reporting_order";

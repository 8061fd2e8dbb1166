//! The outer guest: Debian with kvm-amd or kvm-intel, controlled by commands at its shell.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, debian};
use machine::Machine;
use machine::x86_dbt::internal::nested::{ExitCost, NestedWalkCounters, NestedWalks};

use crate::kinds::Kind;
use crate::levels::CpuVendor;
use crate::program;

/// A booted hypervisor.
pub(crate) struct Hypervisor {
    machine: Machine,
    maker: CpuVendor,
    nests: bool,
}

const PROMPT: &str = "/# ";
const ENDED: &str = "\nended with ";
const RAM: u64 = 512 << 20;
const LIMIT: Duration = Duration::from_secs(600);

impl Hypervisor {
    /// Boots Debian with one program for each of `kinds`, whose guest causes `count` exits.
    pub(crate) fn boot(kinds: &[Kind], count: u32, maker: CpuVendor, nests: bool) -> Result<Self> {
        let files = debian::obtain(Flavour::Cloud, None)?;
        let initrd = ram_disk(&files, (kinds, count), maker, None)?;
        let builder = Machine::builder(linux_guests::kernel::read(&files.kernel)?);
        let builder = match maker {
            CpuVendor::Amd => builder.svm(),
            CpuVendor::Intel => builder.vmx(),
        };
        let mut machine = builder
            .command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests")
            .initrd(initrd)
            .memory(RAM)
            .time_limit(LIMIT)
            .build()?;
        machine.run_until(PROMPT)?;
        if !nests {
            machine.type_text(match maker {
                CpuVendor::Amd => "rmmod kvm_amd; insmod /lib/kvm_amd.ko npt=0\n",
                CpuVendor::Intel => "rmmod kvm_intel; insmod /lib/kvm_intel.ko ept=0\n",
            });
            machine.run_until(PROMPT)?;
        }
        Ok(Self {
            machine,
            maker,
            nests,
        })
    }

    /// Uses `policy` for page walks of the inner guest, and counts them.
    pub(crate) fn measure_walks(&mut self, policy: NestedWalks) {
        self.machine.processor().nested_mut().measure_walks(policy);
    }

    /// The counters of the nested guest's page walks, if they are enabled.
    pub(crate) fn walks(&mut self) -> Option<NestedWalkCounters> {
        self.machine.processor().nested().walk_counters()
    }

    /// Runs the guest for `kind`. Returns the cost of its exits.
    pub(crate) fn run(&mut self, kind: Kind) -> Result<ExitCost> {
        let before = self.cost(kind);
        let command = format!("/{}; echo \"ended with $?\"\n", path(kind, self.maker));
        self.machine.type_text(&command);
        self.machine.run_until(ENDED)?;
        self.machine.run_until(PROMPT)?;
        let console = self.machine.console();
        let code = console
            .rsplit(ENDED)
            .next()
            .and_then(|rest| rest.lines().next());
        ensure!(
            code.map(str::trim) == Some("0"),
            "the program for {} ended with {}, the number of its step that failed:\n{console}",
            kind.name(self.maker),
            code.unwrap_or("nothing"),
        );
        Ok(self.cost(kind).since(&before))
    }

    fn cost(&self, kind: Kind) -> ExitCost {
        let all = self.machine.svm_cost();
        let own = all
            .exits()
            .find(|(code, _)| *code == kind.exit_code(self.maker, self.nests));
        own.map(|(_, cost)| cost.clone()).unwrap_or_default()
    }
}

/// The initramfs of a Debian that runs the programs for `kinds` and powers off.
pub(crate) fn initrd(kinds: &[Kind], count: u32, maker: CpuVendor) -> Result<Vec<u8>> {
    let files = debian::obtain(Flavour::Cloud, None)?;
    let commands = kinds.iter().map(|&kind| {
        let path = path(kind, maker);
        format!("/{path}; echo \"{path} ended with $?\"")
    });
    let commands = commands.collect::<Vec<_>>().join("\n");
    ram_disk(&files, (kinds, count), maker, Some(&commands))
}

fn ram_disk(
    files: &debian::Files,
    (kinds, count): (&[Kind], u32),
    maker: CpuVendor,
    commands: Option<&str>,
) -> Result<Vec<u8>> {
    let modules = files.modules(&[maker.module()])?;
    let busybox = std::fs::read(&files.busybox).context("busybox")?;
    let mut programs = Vec::new();
    for &kind in kinds {
        programs.push((path(kind, maker), program::elf(kind, maker, count)?));
    }
    let disk = RamDisk::new(&busybox, Addressing::Manual)
        .with_commands(commands)
        .with_disk(&modules)
        .with_programs(&programs);
    disk.build().context("cannot make the initial RAM disk")
}

fn path(kind: Kind, maker: CpuVendor) -> String {
    format!(
        "bin/exit-by-{}",
        kind.name(maker).replace(' ', "-").to_lowercase()
    )
}

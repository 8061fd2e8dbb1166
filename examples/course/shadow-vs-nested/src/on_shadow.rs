//! Runs a real kernel on shadow tables: x86-dbt walks only those, and the engine handles its exits.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use comfy_table::{Table, presets};
use guest_paging::shadow::Config;
use machine::{Machine, Outcome, Stop};

use crate::load::Linux;
use crate::{Args, shadow_policies};

/// Each policy adds one optimization to the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Policy {
    /// No shadow, for comparison: the processor walks the guest's tables.
    Off,
    /// The shadow is discarded at each switch of address spaces.
    Discard,
    /// 16 roots are cached.
    Cache,
    /// A write to a table updates its shadow.
    Update,
    /// Page tables may get out of sync.
    OutOfSync,
}

impl Policy {
    fn config(self, frames: u64) -> Result<Option<Config>> {
        let [discard, cache, update, out_of_sync, _] = shadow_policies(frames)?;
        Ok(match self {
            Self::Off => None,
            Self::Discard => Some(discard.1),
            Self::Cache => Some(cache.1),
            Self::Update => Some(update.1),
            Self::OutOfSync => Some(out_of_sync.1),
        })
    }
}

/// Boots the kernel once for each policy, and lists the exits until it powers off.
pub(crate) fn table(kernel: &Path, args: &Args) -> Result<Table> {
    let linux = Linux::read(kernel, args)?;
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "",
        "instructions",
        "exits",
        "for fills",
        "for guest faults",
        "for writes",
        "for flushes",
        "for devices",
    ]);
    for policy in &args.shadow {
        let value = policy.to_possible_value().expect("none is skipped");
        let name = value.get_name().to_owned();
        let mut machine = linux.boot()?.build()?;
        let config = policy.config(u64::from(args.memory) << 8)?;
        machine.parts_mut().0.set_shadow_paging(config)?;
        run_to_power_off(&mut machine).with_context(|| name.clone())?;
        let cpu = machine.processor();
        cpu.mmu().check_shadow().with_context(|| name.clone())?;
        let counters = cpu.mmu().shadow_counters().unwrap_or_default();
        let numbers = [
            cpu.retired(),
            counters.exits(),
            counters.exits_filled,
            counters.exits_guest_fault,
            counters.exits_table_write,
            counters.exits_switch + counters.exits_invalidate,
            counters.exits_other,
        ];
        table.add_row(std::iter::once(name).chain(numbers.map(|number| number.to_string())));
    }
    Ok(table)
}

pub(crate) fn run_to_power_off(machine: &mut Machine) -> Result<()> {
    match machine.run(Duration::from_secs(3600))? {
        Stop::Outcome(Outcome::PowerOff | Outcome::Reset | Outcome::DebugExit(0))
        | Stop::Halted => Ok(()),
        other => bail!("the guest stopped unexpectedly: {other:?}"),
    }
}

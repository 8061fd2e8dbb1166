//! Runs code whose exits occur close together, once with one exit for each instruction, and once
//! with one exit for a group of nearby instructions.
//!
//! Our emulated processor takes the role of the hardware and reports which instructions cause an
//! exit. A second one interprets instructions for the hypervisor.

mod samples;

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use ::machine::x86_dbt::Cpu;
use ::machine::x86_dbt::vmm::{Cluster, ClusterPolicy, ClusterRole};
use anyhow::{Context as _, Result, ensure};
use comfy_table::{CellAlignment, Table, presets};

use crate::machine;
use samples::{Outside, Sample};

/// The cost of a sample over all rounds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    pub(crate) exits: u64,
    /// Number of instructions that the hypervisor interpreted.
    pub(crate) interpreted: u64,
    /// Time that the hypervisor spent to handle the exits of a round: the median, which other load
    /// on the host hardly changes.
    time: Duration,
}

impl Cost {
    /// Microseconds per round, with `ns` nanoseconds for each exit.
    fn round_us(&self, rounds: u32, ns: f64) -> f64 {
        precise(self.exits) / f64::from(rounds) * ns / 1e3 + self.time.as_secs_f64() * 1e6
    }
}

/// Runs each sample in both ways, and lists the costs.
pub(crate) fn table(rounds: u32, exit_cycles: u32) -> Result<Table> {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "a round of",
        "exits, one by one",
        "together",
        "instructions interpreted",
        "us, one by one",
        "together",
        "saved",
        "published",
    ]);
    let ns = f64::from(exit_cycles) / GHZ;
    for sample in Sample::all()? {
        let [one, together] = [false, true].map(|together| run(&sample, together, rounds));
        let (one, together) = (one?, together?);
        let each = |count: u64| format!("{:.1}", precise(count) / f64::from(rounds));
        let (before, after) = (one.round_us(rounds, ns), together.round_us(rounds, ns));
        table.add_row([
            sample.name.to_owned(),
            each(one.exits),
            each(together.exits),
            each(together.interpreted),
            format!("{before:.2}"),
            format!("{after:.2}"),
            format!("{:.0} %", 100.0 * (1.0 - after / before)),
            sample.published.to_owned(),
        ]);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    Ok(table)
}

/// Runs `sample` for a number of rounds, and checks its results.
pub(crate) fn run(sample: &Sample, together: bool, rounds: u32) -> Result<Cost> {
    let memory = machine::memory(0)?;
    let mut outside = Outside::new(&memory)?;
    let mut hardware = sample.processor(false)?;
    let mut monitor = Monitor {
        engine: sample.processor(true)?,
        exiting: HashSet::new(),
        clusters: HashMap::new(),
    };
    let hardware = hardware.processor();
    hardware.jit_mut().set_threshold(None);
    // VMREAD is invalid outside VMX operation, so it causes an exit.
    hardware.debug_mut().catch_exceptions(u32::MAX);
    let mut cost = Cost::default();
    let mut times = Vec::new();
    for round in 0..rounds {
        let mut time = Duration::ZERO;
        hardware.set_registers(&sample.registers(round));
        while hardware.registers().rip != sample.end {
            let from = hardware.registers().rip;
            ensure!(sample.contains(from), "{}: lost at {from:#x}", sample.name);
            let (before, apart, began) = (outside.accesses, outside.apart, Instant::now());
            let exit = hardware.debug_mut().step(&mut outside);
            ensure!(exit.is_none_or(|exit| exit.is_runnable()), "{hardware:?}");
            let waits = exit.is_some();
            if !waits && outside.accesses == before {
                continue;
            }
            cost.exits += 1;
            cost.interpreted +=
                monitor.answer(sample, hardware, &mut outside, (from, waits, together))?;
            time += began.elapsed().saturating_sub(outside.apart - apart);
        }
        times.push(time);
        sample
            .check(&hardware.registers(), &mut outside, round)
            .with_context(|| format!("{}, round {round}, together: {together}", sample.name))?;
    }
    times.sort_unstable();
    cost.time = times.get(times.len() / 2).copied().unwrap_or_default();
    Ok(cost)
}

/// The code that handles exits.
struct Monitor {
    engine: ::machine::engines::DbtEngine,
    /// Addresses of instructions that have caused exits.
    exiting: HashSet<u64>,
    clusters: HashMap<u64, Cluster>,
}

impl Monitor {
    /// Emulates the instruction at `from` that caused the exit, if it `waits`. If exits are handled
    /// `together`, also emulates the following instructions. Returns the number of instructions.
    fn answer(
        &mut self,
        sample: &Sample,
        hardware: &mut Cpu,
        outside: &mut Outside<'_>,
        (from, waits, together): (u64, bool, bool),
    ) -> Result<u64> {
        if self.exiting.insert(from) {
            self.clusters.clear();
        }
        if !waits && !together {
            return Ok(0);
        }
        let exiting = &self.exiting;
        let cluster = self.clusters.entry(from).or_insert_with(|| {
            let mut code = [0; 128];
            let length = hardware.read_linear(sample.base + from, &mut code);
            let policy = ClusterPolicy::default();
            Cluster::by_role(&code[..length], from, sample.bits, policy, |instruction| {
                if exiting.contains(&instruction.ip()) {
                    ClusterRole::Exits
                } else {
                    ClusterRole::of(instruction)
                }
            })
        });
        if !waits && !cluster.is_worth_it() {
            return Ok(0);
        }
        let limit = if together { LIMIT } else { 1 };
        let cpu = self.engine.processor();
        cpu.set_registers(&hardware.registers());
        let ran = cpu.vmm_mut().run_cluster(outside, cluster, limit);
        ensure!(
            ran > 0 && cpu.pending_exits().next().is_none(),
            "the hypervisor cannot continue: {cpu:?}"
        );
        hardware.set_registers(&cpu.registers());
        Ok(ran)
    }
}

#[expect(clippy::cast_precision_loss, reason = "shown to a digit")]
fn precise(count: u64) -> f64 {
    count as f64
}

/// Clock rate of the processor that the cost of an exit refers to.
const GHZ: f64 = 3.0;
const LIMIT: u64 = 128;

#[cfg(test)]
mod tests {
    use super::{Sample, run};

    #[test]
    fn clustering_reduces_exits_and_preserves_results() {
        let [tables, ports, fields] = Sample::all().unwrap().map(|sample| {
            let costs = [false, true].map(|together| run(&sample, together, 40).unwrap());
            costs.map(|cost| cost.exits)
        });
        // The first round finds out which instructions exit.
        assert_eq!((tables[0], ports[0], fields[0]), (80, 120, 360));
        assert!(tables[1] <= 41 && ports[1] <= 42, "{tables:?} {ports:?}");
        assert!(fields[1] <= 48, "{fields:?}");
    }
}

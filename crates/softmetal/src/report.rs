//! `--counters`: the table of statistics after a run.

mod nested;
mod network;
mod rows;
mod translator;

use std::time::Duration;

use linux_guests::output::say;
use machine::Board;
use machine::engines::{ClusterCounters, DbtCost, Engine};
use machine::iommu::{Counters, IotlbCounters};

use crate::console::Console;
use crate::invocation::inform;
use crate::native;
pub(crate) use rows::Rows;

pub(crate) struct Report<'a> {
    pub(crate) elapsed: Duration,
    /// The time at which the guest's user space started.
    pub(crate) ready: Option<Duration>,
    pub(crate) engine: &'a Engine,
    /// Instructions that were executed before the snapshot.
    pub(crate) before: u64,
    pub(crate) board: &'a Board,
}

impl Report<'_> {
    /// Prints to standard error, so that standard output is the guest's alone.
    pub(crate) fn print(&self) {
        let cost = emulator_counters(self.engine, self.before);
        let mut rows = Rows::new(cost.as_ref().map(|cost| cost.instructions));
        self.add_timing_rows(&mut rows, cost.as_ref());
        if let Some(cost) = &cost {
            self.add_guest_rows(&mut rows, cost);
        }
        if let Engine::Kvm(engine) = self.engine
            && let Some(counters) = engine.cluster_counters()
        {
            add_cluster_rows(&mut rows, &counters);
        }
        self.add_device_rows(&mut rows);
        native::report(&mut rows, self.engine);
        if let Engine::Dbt(engine) = self.engine {
            nested::report(&mut rows, &engine.svm_cost());
        }
        if let Some(cost) = &cost {
            translator::report(&mut rows, cost);
        }
        rows.print();
        if let Some((unit, iotlb)) = self.board.remapping_counters() {
            print_iommu(&unit, &iotlb);
        }
        if let Some(adapter) = self.board.network() {
            network::report(adapter);
        }
    }

    /// Prints a one-line digest to standard output, for comparing two runs.
    pub(crate) fn print_digest(&self, console: &mut Console) {
        let Engine::Dbt(engine) = self.engine else {
            return;
        };
        match engine.digest() {
            Ok(digest) => {
                let count = engine.cost().instructions;
                let line = format!("icount: {count} instructions, final state {digest:016x}\n");
                console.print(line.as_bytes());
            }
            Err(error) => inform(format_args!("no digest: {error}")),
        }
    }

    fn add_timing_rows(&self, rows: &mut Rows, cost: Option<&DbtCost>) {
        // Omit the emulator's timings in lockstep mode, where the elapsed time covers two engines.
        let cost = cost.filter(|_| !matches!(self.engine, Engine::Lockstep(_)));
        rows.heading("time");
        rows.time("from start to end", self.elapsed);
        if let Some(ready) = self.ready {
            rows.time("until the first program ran", ready);
        }
        if let Some(cost) = cost {
            rows.time("spent on running the guest", cost.busy);
        }
        let passed = Duration::from_nanos(self.board.now());
        rows.time("by the guest's own clock", passed);
        if let Some(cost) = cost {
            let speed = format!("{:.0} million/s", mips(cost, cost.busy));
            rows.text("instructions per second", &speed);
        }
    }

    /// Adds instructions, system calls, interrupts and exceptions.
    fn add_guest_rows(&self, rows: &mut Rows, cost: &DbtCost) {
        rows.heading("guest");
        rows.text(
            "instructions",
            &with_thousands_separators(cost.instructions),
        );
        match self.engine {
            Engine::Dbt(engine) => rows.count("system calls", engine.system_calls()),
            Engine::Lockstep(engine) => {
                rows.count("comparisons with the interpreter", engine.compared());
            }
            Engine::Kvm(_) => {}
        }
        rows.count("interrupts", cost.stats.interrupts);
        for (vector, &count) in cost.stats.exceptions.iter().enumerate() {
            let name = EXCEPTIONS.get(vector).copied().unwrap_or("reserved");
            rows.count_if_any(&format!("exceptions: {name}"), count);
        }
    }

    /// Adds the device access counts. Under KVM, each access is a VM exit.
    fn add_device_rows(&self, rows: &mut Rows) {
        let mut exits: Vec<_> = self.board.exits_by_name().collect();
        exits.sort_by_key(|(_, exits)| std::cmp::Reverse(exits.reads + exits.writes));
        if exits.is_empty() {
            return;
        }
        rows.heading("accesses to devices");
        for (device, exits) in exits {
            let (reads, writes) = (
                with_thousands_separators(exits.reads),
                with_thousands_separators(exits.writes),
            );
            let label = format!(
                "{}: {reads} reads, {writes} writes",
                device_display_name(device)
            );
            rows.count(&label, exits.reads + exits.writes);
        }
    }
}

/// Returns a device's display name. If the name is a chip number, the device's purpose is added.
fn device_display_name(device: &str) -> &str {
    match device {
        "8254" => "8254 timer",
        "8259A" => "8259A interrupt controller",
        "i8042" => "i8042 keyboard controller",
        "ACPI PM" => "ACPI power management",
        "no device (port)" => "ports without a device",
        "no device (memory)" => "addresses without a device",
        _ => device,
    }
}

/// Adds rows for the KVM exits, including how many were avoided by `--clusters`.
fn add_cluster_rows(rows: &mut Rows, counters: &ClusterCounters) {
    rows.heading("exits from KVM");
    rows.count("exits for devices", counters.exits);
    rows.count(
        "... if each access were an exit of its own",
        counters.exits + counters.saved,
    );
    rows.count("groups of accesses handled in one exit", counters.clusters);
    rows.count("instructions emulated in them", counters.instructions);
}

/// Prints the IOMMU's counters.
fn print_iommu(unit: &Counters, iotlb: &IotlbCounters) {
    say(format_args!(
        "IOMMU: {} addresses translated by its TLB, {} by page tables; {} interrupts remapped, {} blocked; {} invalidations; {} faults",
        with_thousands_separators(iotlb.hits),
        with_thousands_separators(unit.walks),
        with_thousands_separators(unit.interrupts_remapped),
        with_thousands_separators(unit.interrupts_blocked),
        with_thousands_separators(unit.descriptors),
        with_thousands_separators(unit.faults_recorded + unit.faults_unrecorded),
    ));
}

/// Returns the emulator's counters, with `before` subtracted from the instruction count.
fn emulator_counters(engine: &Engine, before: u64) -> Option<DbtCost> {
    let cost = match engine {
        Engine::Dbt(engine) => engine.cost(),
        Engine::Lockstep(engine) => engine.subject().cost(),
        Engine::Kvm(_) => return None,
    };
    Some(DbtCost {
        instructions: cost.instructions.saturating_sub(before),
        ..cost
    })
}

/// The guest's total instruction count, including that of its snapshot.
pub(crate) fn total_instructions(engine: &Engine) -> u64 {
    emulator_counters(engine, 0).map_or(0, |cost| cost.instructions)
}

/// The progress line that is shown until the guest prints something.
pub(crate) fn progress(engine: &Engine, before: u64, elapsed: Duration) -> String {
    match emulator_counters(engine, before) {
        Some(cost) => {
            let millions = cost.instructions / 1_000_000;
            format!(
                "booting: {millions} M instructions, {:.0} MIPS, {}",
                mips(&cost, cost.busy),
                seconds(elapsed)
            )
        }
        None => format!("booting: {}", seconds(elapsed)),
    }
}

#[expect(clippy::cast_precision_loss, reason = "shown to three digits")]
fn mips(cost: &DbtCost, elapsed: Duration) -> f64 {
    cost.instructions as f64 / elapsed.as_secs_f64().max(1e-9) / 1e6
}

#[expect(clippy::cast_precision_loss, reason = "shown to three digits")]
fn format_per_million(count: u64, all: u64) -> String {
    format!("{:.1}", count as f64 * 1e6 / all as f64)
}

#[expect(clippy::cast_precision_loss, reason = "shown to three digits")]
fn format_ratio(count: u64, of: u64) -> String {
    format!("{:.2}", count as f64 / of.max(1) as f64)
}

pub(crate) fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

/// Formats a number with thousands separators.
pub(crate) fn with_thousands_separators(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Exception names, indexed by vector (Intel SDM volume 3, table 7-1).
const EXCEPTIONS: [&str; 20] = [
    "division error (#DE)",
    "debug (#DB)",
    "non-maskable interrupt",
    "breakpoint (#BP)",
    "overflow (#OF)",
    "bound range (#BR)",
    "invalid instruction (#UD)",
    "FPU not available (#NM)",
    "double fault (#DF)",
    "vector 9",
    "invalid TSS (#TS)",
    "segment not present (#NP)",
    "stack segment (#SS)",
    "general protection (#GP)",
    "page fault (#PF)",
    "vector 15",
    "x87 error (#MF)",
    "alignment (#AC)",
    "machine check (#MC)",
    "SIMD error (#XM)",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_get_thousands_separators() {
        assert_eq!(with_thousands_separators(7), "7");
        assert_eq!(with_thousands_separators(1_234), "1,234");
        assert_eq!(with_thousands_separators(420_000_000), "420,000,000");
    }
}

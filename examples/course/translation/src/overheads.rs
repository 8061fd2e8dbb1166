//! Compares the sources of overhead of the translator with those of virtualization hardware, for
//! the same commands: the events of each kind are counted, and multiplied by the cost of one.

use std::io::{Write, stdout};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use comfy_table::{CellAlignment, Table, presets};
use example_support::bars;
use example_support::under_kvm::{self, Outer};
use machine::Machine;
use machine::devices::Chipset;
use machine::engines::{Engine, KvmEngine};

use crate::guest;
use crate::prices::EventCosts;

/// Commands that start programs, make system calls and compute.
pub(crate) const PROGRAMS: &str = include_str!("../programs.sh");

const DESIGNS: [&str; 3] = ["translation", "KVM, shadow tables", "KVM, nested tables"];
/// The assumed cost of an exit and the next entry on hardware, in nanoseconds.
const EXIT: f64 = 500.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Devices,
    Cpuid,
    PageTables,
    Flushes,
    SystemCalls,
    Returns,
    Translation,
}

const CAUSES: [(Cause, &str); 7] = [
    (Cause::Devices, "devices, interrupts"),
    (Cause::Cpuid, "CPUID"),
    (Cause::PageTables, "page faults, table writes, walks"),
    (Cause::Flushes, "control registers, INVLPG"),
    (Cause::SystemCalls, "system calls"),
    (Cause::Returns, "calls and returns"),
    (Cause::Translation, "instructions translated"),
];

/// For each cause: the number of events, and the nanoseconds for one.
type Costs = [(f64, f64); CAUSES.len()];

/// Prints the table, and draws it to `svg`.
pub(crate) fn show(commands: &str, svg: Option<&Path>) -> Result<()> {
    eprintln!("1 of 3: {}", DESIGNS[0]);
    let translated = translated(commands)?;
    let (kernel, initrd) = guest::files(commands)?;
    eprintln!("2 of 3: {}", DESIGNS[2]);
    let mut outer = Outer::boot(&kernel, &initrd)?;
    let nested = exits(&mut outer)?;
    eprintln!("3 of 3: {}", DESIGNS[1]);
    let (printed, code) = outer
        .0
        .command("rmmod kvm_amd && insmod /lib/kvm_amd.ko npt=0")?;
    ensure!(code == 0, "KVM cannot do without nested tables: {printed}");
    let all = [translated, exits(&mut outer)?, nested];

    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(
        ["cause"]
            .into_iter()
            .chain(DESIGNS.into_iter().flat_map(|name| [name, "ms"])),
    );
    let mut times = Vec::new();
    for (place, (_, name)) in CAUSES.iter().enumerate() {
        let costs = all.map(|costs| (costs[place].0, costs[place].0 * costs[place].1 / 1e6));
        let cells = costs.map(|(count, ms)| [format!("{count:.0}"), format!("{ms:.1}")]);
        table.add_row(
            [(*name).to_owned()]
                .into_iter()
                .chain(cells.into_iter().flatten()),
        );
        times.push(((*name).to_owned(), costs.map(|(_, ms)| ms).to_vec()));
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    writeln!(
        stdout(),
        "Events that cost more than without virtualization, and their time (figure 5 of Adams and \
         Agesen, 2006):\n{table}\nAn exit counts {EXIT} ns, without its handler. The translator's \
         events are timed in loops on this host; returns are sampled."
    )?;
    if let Some(path) = svg {
        let drawn = bars::draw("Sources of overhead", "milliseconds", &DESIGNS, &times)?;
        std::fs::write(path, drawn).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

fn translated(commands: &str) -> Result<Costs> {
    let mut machine = guest::boot(commands)?;
    let (before, calls) = (machine.cost(), machine.processor().profile().system_calls());
    let returns = guest::sample(&mut machine)?.returns();
    let (after, calls) = (
        machine.cost(),
        machine.processor().profile().system_calls() - calls,
    );
    let since = |of: fn(&machine::engines::DbtCost) -> u64| (of(&after) - of(&before)) as f64;
    let prices = EventCosts::measure()?;
    Ok(CAUSES.map(|(cause, _)| match cause {
        Cause::Devices => (
            since(|cost| cost.stats.ports + cost.stats.mmio + cost.stats.interrupts),
            prices.device,
        ),
        // These are ordinary instructions here; a flush is paid for by the walks after it.
        Cause::Cpuid | Cause::Flushes => (0.0, 0.0),
        Cause::PageTables => (since(|cost| cost.tlb.fills), prices.walk),
        Cause::SystemCalls => (calls as f64, prices.system_call),
        Cause::Returns => (
            returns * since(|cost| cost.instructions),
            prices.call_and_return,
        ),
        Cause::Translation => (
            since(|cost| cost.translator.instructions),
            prices.translation,
        ),
    }))
}

fn exits(outer: &mut Outer) -> Result<Costs> {
    let ([before, after], _) = outer.run("--inner", Machine::svm_cost)?;
    Ok(CAUSES.map(|(cause, _)| {
        let [before, after] = [&before, &after].map(|counters| {
            let exits = counters
                .exits()
                .filter(|(code, _)| cause_of(*code) == cause);
            exits.map(|(_, cost)| cost.count).sum::<u64>()
        });
        ((after - before) as f64, EXIT)
    }))
}

/// By the exit codes of SVM (AMD APM volume 2, appendix C).
fn cause_of(code: u64) -> Cause {
    match code {
        0x72 => Cause::Cpuid,
        // #PF, and a nested page fault.
        0x4e | 0x400 => Cause::PageTables,
        // Control registers, INVLPG, INVPCID.
        0x00..=0x1f | 0x79 | 0xa2 => Cause::Flushes,
        // Ports, the local APIC's MSRs, interrupts and HLT.
        _ => Cause::Devices,
    }
}

/// The monitor of the inner guest.
pub(crate) fn inner() -> Result<()> {
    let described = under_kvm::inner()?.engine_by(|ram, start| {
        let engine = KvmEngine::with_processors(1, ram, start, Chipset::Acpi)?;
        Ok(Engine::Kvm(Box::new(engine)))
    });
    under_kvm::measure(&mut described.build()?, |_| ())?;
    Ok(())
}

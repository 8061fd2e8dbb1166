//! Four ways to run a kernel under a hypervisor, compared with the machine that it was written for.

mod hardware;
mod kernel;
mod machine;
mod ring1;

use std::io::{Write, stdout};

use anyhow::Result;
use comfy_table::{CellAlignment, Table, presets};

use kernel::Kernel;
use machine::Machine;

/// How the kernel in ring 1 gets the behaviour of ring 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Technique {
    /// Plain trap-and-emulate.
    Trapping,
    /// Instructions that do not trap are replaced by calls to the hypervisor.
    Translated,
    /// The kernel itself contains calls to the hypervisor.
    Changed,
}

/// The result of a run.
struct Outcome {
    ticks: u32,
    count: u32,
    is_own_gdt: bool,
    traps: u64,
    changed: u32,
    /// How the kernel's instructions behaved differently than in ring 0, without a trap.
    broken: Vec<String>,
}

impl Outcome {
    fn of(machine: &Machine, kernel: &Kernel, traps: u64, broken: Vec<String>) -> Result<Self> {
        Ok(Self {
            ticks: machine.read(kernel::TICKS)?,
            count: machine.read(kernel::COUNT)?,
            is_own_gdt: machine.read(kernel::SEEN + 2)? == kernel::GDT,
            traps,
            changed: kernel.changed,
            broken,
        })
    }

    fn is_right(&self) -> bool {
        self.ticks >= kernel::WANTED && self.is_own_gdt
    }
}

/// Runs the kernel in each way, and prints the results. Returns whether all except trap-and-emulate
/// were correct.
pub(crate) fn compare() -> Result<bool> {
    let runs = [
        ("ring 0 of its own machine", hardware::alone()?),
        ("ring 1, trap and emulate", ring1::run(Technique::Trapping)?),
        ("ring 1, translated", ring1::run(Technique::Translated)?),
        (
            "ring 1, with a changed kernel",
            ring1::run(Technique::Changed)?,
        ),
        (
            "ring 0 of a guest, by the processor's SVM",
            hardware::guest()?,
        ),
    ];
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "where the kernel runs",
        "ticks that it heard",
        "works",
        "instructions changed in it",
        "times that its monitor was called",
        "for each 1,000 turns",
    ]);
    for (name, run) in &runs {
        let turns = f64::from(run.count.max(1)) / 1000.0;
        #[expect(clippy::cast_precision_loss, reason = "shown to a digit")]
        let each = run.traps as f64 / turns;
        table.add_row([
            (*name).to_owned(),
            format!("{} of {}", run.ticks, kernel::WANTED),
            if run.is_right() { "yes" } else { "NO" }.to_owned(),
            run.changed.to_string(),
            run.traps.to_string(),
            format!("{each:.1}"),
        ]);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    writeln!(stdout(), "{table}")?;
    writeln!(
        stdout(),
        "What the processor does in ring 1, without a trap:"
    )?;
    for broken in &runs[1].1.broken {
        writeln!(stdout(), "- {broken}")?;
    }
    let others = runs.iter().enumerate().filter(|(number, _)| *number != 1);
    Ok(others.into_iter().all(|(_, (_, run))| run.is_right()))
}

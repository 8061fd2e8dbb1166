//! Prints a nested page walk, reference by reference.

mod blocks;
mod merge;
mod registers;
mod svg;
mod tables;

use std::io::{self, Write, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use comfy_table::{Table, presets};
use example_support::program;
use guest_paging::nested::{self, BackingMemory, Failure, Layer, Stage, Trace};
use guest_paging::x86::{Access, Privilege};
use guest_paging::{Gpa, Gva, PinnedMemory, Reference, ReferenceKind, Unbacked, arm};
use tables::{Guest, Tables};

/// Walk guest page tables with any number of nested stages.
#[derive(Debug, Parser)]
struct Args {
    /// A description of the tables; the default is two-stages.walk.
    file: Option<PathBuf>,
    /// Draw the grid of the walk to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Merge all stages below the guest's into one, walk the result as well, and write its
    /// description to this file.
    #[arg(long, value_name = "FILE")]
    merge: Option<PathBuf>,
    /// Show which registers of an Arm hypervisor cause traps when it runs as a guest, and the cost
    /// of an exit of its own guest. There is no walk.
    #[arg(long, conflicts_with_all = ["file", "svg", "merge"])]
    arm_registers: bool,
    /// Show how a hypervisor merges the control blocks (VMCS) of a nested guest. There is no walk.
    #[arg(long, conflicts_with_all = ["file", "svg", "merge", "arm_registers"])]
    control_blocks: bool,
}

fn main() -> ExitCode {
    program::run_check("nested-walk", |args| run(&args).map(program::verdict))
}

/// Returns whether the walk found a translation.
fn run(args: &Args) -> Result<bool> {
    if args.arm_registers {
        registers::show()?;
        return Ok(true);
    }
    if args.control_blocks {
        blocks::show()?;
        return Ok(true);
    }
    let text = match &args.file {
        Some(file) => read(file)?,
        None => TWO_STAGES.to_owned(),
    };
    let name = || match &args.file {
        Some(file) => file.display().to_string(),
        None => "the example".to_owned(),
    };
    let tables = tables::parse(&text).with_context(name)?;
    let (outcome, references) = walk(&tables)?;
    show(&tables, spaces(tables.stages.len()), &outcome, &references)?;
    if let Some(path) = &args.svg {
        let found = outcome.as_ref().ok();
        let drawn = svg::grid(&references, spaces(tables.stages.len()), found);
        std::fs::write(path, drawn).with_context(|| format!("cannot write {}", path.display()))?;
    }
    if let (Some(path), Ok(found)) = (&args.merge, &outcome) {
        let merged = merged(&text, &tables, found, &references)?;
        std::fs::write(path, merged).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(outcome.is_ok())
}

/// Merges the stages below the guest's, and walks the guest's tables with the result.
fn merged(
    text: &str,
    tables: &Tables,
    found: &WalkResult,
    references: &[Reference],
) -> Result<String> {
    let below = |gpa, access| {
        through(tables, &Trace::default(), |stack| {
            stack.descend(gpa, access)
        })
        .ok()?
        .ok()
    };
    let merged = merge::merge(text, tables, (found, references), below)?;
    let one = tables::parse(&merged).context("the merged tables")?;
    let (outcome, fewer) = walk(&one)?;
    writeln!(stdout(), "\nthe stages below the guest's, merged into one:")?;
    let last = spaces(tables.stages.len());
    show(
        &one,
        &[last[0], last[1], last[last.len() - 1]],
        &outcome,
        &fewer,
    )?;
    let same = outcome.is_ok_and(|other| other.address == found.address);
    ensure!(same, "the merged tables give a different translation");
    writeln!(
        stdout(),
        "{} references, not {}",
        fewer.len(),
        references.len()
    )?;
    Ok(merged)
}

fn show(
    tables: &Tables,
    spaces: &[&str],
    outcome: &Result<WalkResult, Failure>,
    references: &[Reference],
) -> io::Result<()> {
    writeln!(stdout(), "{}", listing(references, spaces))?;
    let count = references.len();
    match outcome {
        Ok(found) => writeln!(
            stdout(),
            "{} {:#x} -> {} {} after {count} references",
            spaces[0],
            tables.gva,
            spaces[spaces.len() - 1],
            found.address
        )?,
        Err(failure) => writeln!(
            stdout(),
            "no translation after {count} references: {failure}"
        )?,
    }
    Ok(())
}

fn read(file: &Path) -> Result<String> {
    let bytes = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let text = plain_lines::decode(&bytes).with_context(|| file.display().to_string())?;
    Ok(text.to_owned())
}

/// The result of a walk.
struct WalkResult {
    /// Address after the guest's own tables.
    gpa: Gpa,
    /// Address after all stages.
    address: Gpa,
}

fn walk(tables: &Tables) -> Result<(Result<WalkResult, Failure>, Vec<Reference>)> {
    let trace = Trace::default();
    let outcome = through(tables, &trace, |stack| match &tables.guest {
        Guest::X86(guest) => {
            let access = Access::new(tables.kind, Privilege::User);
            let walked = nested::walk(&stack, &**guest, Gva(tables.gva), access, &mut &trace);
            walked.map(|nested| WalkResult {
                gpa: nested.guest.gpa,
                address: nested.address,
            })
        }
        Guest::Arm(guest) => {
            let access = arm::Access {
                kind: tables.kind,
                el0: true,
            };
            let walked = nested::walk(&stack, guest, tables.gva, access, &mut &trace);
            walked.map(|nested| WalkResult {
                gpa: nested.guest.address,
                address: nested.address,
            })
        }
    })?;
    Ok((outcome, trace.take()))
}

/// The stages below the guest's tables.
type NestedStages<'a> = &'a dyn Layer<Bottom = Unbacked, Error = Failure>;

/// Calls `act` with the stages below the guest's.
fn through<T>(tables: &Tables, trace: &Trace, act: impl Fn(NestedStages<'_>) -> T) -> Result<T> {
    let pinned = PinnedMemory::new(&tables.memory)?;
    let depth = u8::try_from(tables.stages.len())?;
    Ok(over(
        tables,
        depth,
        &BackingMemory::new(&pinned, depth),
        trace,
        &act,
    ))
}

/// Adds the stages from `dimension` to the first one on top of `below`.
fn over<T>(
    tables: &Tables,
    dimension: u8,
    below: NestedStages<'_>,
    trace: &Trace,
    act: &impl Fn(NestedStages<'_>) -> T,
) -> T {
    let Some(index) = dimension.checked_sub(1) else {
        return act(below);
    };
    match &tables.stages[usize::from(index)] {
        tables::Stage::Ept(ept) => {
            let stage = Stage::new(dimension, ept.as_ref(), below, trace);
            over(tables, index, &stage, trace, act)
        }
        tables::Stage::Arm(arm) => {
            let stage = Stage::new(dimension, arm, below, trace);
            over(tables, index, &stage, trace, act)
        }
        tables::Stage::Npt(npt) => {
            let stage = Stage::new(dimension, npt.as_ref(), below, trace);
            over(tables, index, &stage, trace, act)
        }
    }
}

fn listing(references: &[Reference], spaces: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["", "tables", "level", "entry at", "holds", "writes"]);
    for (number, reference) in (1..).zip(references) {
        let dimension = usize::from(reference.dimension);
        let (from, to) = (spaces[dimension], spaces[dimension + 1]);
        let written = match reference.kind {
            ReferenceKind::Update(value) => format!("{value:#x}"),
            ReferenceKind::Load | ReferenceKind::LostUpdate => String::new(),
        };
        table.add_row([
            format!("{number}"),
            format!("{from} -> {to}"),
            format!("{}", reference.level),
            format!("{to} {}", reference.at),
            format!("{:#x}", reference.entry),
            written,
        ]);
    }
    table
}

/// Names of the address spaces.
fn spaces(stages: usize) -> &'static [&'static str] {
    &["GVA", "GPA", "HPA", "UPA", "TPA"][..stages + 2]
}

const TWO_STAGES: &str = include_str!("../two-stages.walk");

#[cfg(test)]
mod tests {
    use super::{TWO_STAGES, tables, walk};
    use guest_paging::Gpa;

    #[test]
    fn the_exam_ends_at_0xc123_after_26_references() {
        let (outcome, references) = walk(&tables::parse(TWO_STAGES).unwrap()).unwrap();
        assert_eq!(outcome.unwrap().address, Gpa(0xc123));
        assert_eq!(references.len(), 26);
    }
}

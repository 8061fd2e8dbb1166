//! Benchmarks the allocators of `unikernel::heap` with the same workload.

use std::time::Duration;

use anyhow::{Context, Result};
use comfy_table::{Table, presets};
use machine::Machine;

use crate::image::Image;

/// The results of one allocator.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    /// The number of allocations and frees until memory ran out, at most 200,000.
    pub changes: u64,
    /// Host nanoseconds per operation.
    pub ns: f64,
    /// Bytes in use when the first allocation failed.
    pub used: u64,
}

/// Runs the workload with `allocator`, which is `bump`, `pools` or `buddy`.
///
/// # Errors
///
/// When the image cannot be built or run.
pub fn outcome(image: &Image, allocator: &str) -> Result<Outcome> {
    let machine = Machine::builder(image.kernel()?).command_line(allocator);
    let machine = machine.memory(MEMORY).time_limit(Duration::from_secs(60));
    let mut machine = machine.build()?;
    machine.run_to_end()?;
    let printed = machine.console();
    let numbers: Vec<u64> = printed.split_whitespace().flat_map(str::parse).collect();
    let [changes, _, used] = numbers[..] else {
        anyhow::bail!("{allocator}: {printed}");
    };
    let ns = machine.cost().busy.as_secs_f64() * 1e9 / changes as f64;
    Ok(Outcome { changes, ns, used })
}

/// Builds a table with a row for each allocator.
///
/// # Errors
///
/// As [`outcome`].
pub fn table() -> Result<Table> {
    let image = Image::build("allocators").context("the image allocators")?;
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "allocator",
        "blocks taken and given back",
        "each",
        "in use when 8 MiB are full",
    ]);
    for name in ["bump", "pools", "buddy"] {
        let Outcome { changes, ns, used } = outcome(&image, name)?;
        let used = format!("{:.1} MiB", used as f64 / f64::from(1 << 20));
        table.add_row([
            name.to_owned(),
            changes.to_string(),
            format!("{ns:.0} ns"),
            used,
        ]);
    }
    Ok(table)
}

const MEMORY: u64 = 8 << 20;

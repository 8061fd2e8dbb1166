//! How often to take a snapshot: the cost of snapshots, and how much work a lost process costs with
//! them.

use anyhow::{Result, bail, ensure};
use comfy_table::Table;
use example_support::chart::{Axis, Chart, Series, draw};

use crate::job::{self, Cost, Ended, FaultHandling, Job, SharingMode};
use crate::programs::Program;

/// Number of steps between two snapshots.
const INTERVALS: [u64; 5] = [1, 2, 5, 10, 20];
/// Number of interleaved runs of each kind.
const ROUNDS: usize = 3;

/// The cost of a snapshot interval, and the work that is lost with a process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    /// Number of steps between two snapshots, if there are any.
    every: Option<u64>,
    bytes: u64,
    /// Nanoseconds: the run, all its snapshots, and one snapshot.
    whole: u64,
    snapshots: u64,
    each: u64,
    /// Average number of steps that are lost when a process fails.
    steps_lost: f64,
    milliseconds_lost: f64,
}

/// Computes heat on a plate with different snapshot intervals.
pub(crate) fn measure(size: usize, steps: u64, processes: u8) -> Result<Vec<Row>> {
    let program = Program::Grid { size, steps };
    let right = job::on_threads(program, processes.into()).result;
    let kinds: Vec<_> = std::iter::once(None).chain(INTERVALS.map(Some)).collect();
    let mut costs = vec![Vec::new(); kinds.len()];
    for _ in 0..ROUNDS {
        for (every, costs) in kinds.iter().zip(&mut costs) {
            let cost = run(program, processes, *every)?;
            ensure!(
                cost.result == right,
                "a different result with snapshots after {every:?} steps"
            );
            costs.push(cost);
        }
    }
    let plain = median(&costs[0], |cost| cost.nanoseconds);
    let step = plain as f64 / steps as f64 / 1e6;
    let rows = kinds.into_iter().zip(&costs).map(|(every, costs)| {
        // Assumes that a process is lost in any step with the same probability. The current step
        // counts as lost.
        let steps_lost = every.unwrap_or(steps).min(steps) as f64 / 2.0;
        Row {
            every,
            bytes: median(costs, |cost| cost.snapshot_bytes),
            whole: median(costs, |cost| cost.nanoseconds),
            snapshots: median(costs, |cost| cost.snapshot_nanoseconds),
            each: median(costs, |cost| {
                cost.snapshot_nanoseconds / cost.snapshots.max(1)
            }),
            steps_lost,
            milliseconds_lost: steps_lost * step,
        }
    });
    Ok(rows.collect())
}

pub(crate) fn table(rows: &[Row]) -> Table {
    let mut table = super::new_table(&[
        "steps between snapshots",
        "kB written",
        "ms, all steps",
        "ms, all snapshots",
        "ms a snapshot",
        "steps lost with a process, on average",
        "ms lost",
    ]);
    for row in rows {
        table.add_row([
            row.every
                .map_or_else(|| "none".to_owned(), |every| format!("{every}")),
            (row.bytes / 1000).to_string(),
            super::milliseconds(row.whole),
            super::milliseconds(row.snapshots),
            super::milliseconds(row.each),
            format!("{:.1}", row.steps_lost),
            format!("{:.1}", row.milliseconds_lost),
        ]);
    }
    table
}

/// Draws an SVG with these rows as curves: cost and lost work by interval, and one against the
/// other.
pub(crate) fn curves(rows: &[Row]) -> Result<String> {
    let by_interval = |name: &str, of: fn(&Row) -> f64| Series {
        name: name.to_owned(),
        points: rows
            .iter()
            .filter_map(|row| Some((row.every? as f64, of(row))))
            .collect(),
    };
    let paid = |row: &Row| row.snapshots as f64 / 1e6;
    let axis = |title| Axis {
        title,
        is_logarithmic: false,
    };
    let times = Chart {
        title: "What snapshots cost, and what they save".to_owned(),
        x: axis("steps between snapshots"),
        y: axis("ms"),
        series: vec![
            by_interval("all snapshots of a run", paid),
            by_interval("lost with a process, on average", |row| {
                row.milliseconds_lost
            }),
        ],
    };
    let mut points: Vec<_> = rows
        .iter()
        .map(|row| (row.steps_lost, row.bytes as f64 / 1e3))
        .collect();
    points.sort_by(|one, other| (one.0.total_cmp(&other.0)).then(other.1.total_cmp(&one.1)));
    let bytes = Chart {
        title: "One against the other".to_owned(),
        x: axis("steps lost with a process, on average"),
        y: axis("kB written in a run"),
        series: vec![Series {
            name: "from a snapshot after each step to none".to_owned(),
            points,
        }],
    };
    draw(&[times, bytes])
}

fn run(program: Program, processes: u8, every: Option<u64>) -> Result<Cost> {
    let folder = tempfile::tempdir()?;
    let job = Job {
        program,
        processes,
        remedy: SharingMode::Release,
        faults: FaultHandling::default(),
        copies: 1,
        records: false,
        every,
        dies_in: None,
        folder: folder.path().into(),
    };
    match job.run()? {
        Ended::Well(costs) => Ok(job::sum(&costs)),
        Ended::Lost { .. } => bail!("a process was lost"),
    }
}

fn median(costs: &[Cost], of: impl Fn(&Cost) -> u64) -> u64 {
    let mut all: Vec<_> = costs.iter().map(of).collect();
    all.sort_unstable();
    all[all.len() / 2]
}

//! Runs each design with a slow worker, and with more workers. For each word, a worker also waits
//! for some time, as if for another machine, so there may be more workers than processors.

mod load;

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use chandy_lamport::{Directory, KeyGroups, Protocol};
use comfy_table::{Table, presets};
use dataflow::{Continuous, Durable, Job, MicroBatch, Program, Replicated, Stopper};

use crate::designs::Design;
use crate::{millis, percentile};
use load::{Clock, SOURCES, Words, Work};

/// The distribution of the words, and how they are counted.
#[derive(Clone, Copy, PartialEq)]
enum Keys {
    /// No word is frequent.
    Even,
    /// Half of the words are the same one.
    Skewed,
    /// Like `Skewed`, but each batch is counted before it is sent to the task for its words.
    TwoPhase,
}

/// Counts words with more tasks than there are workers, so that some tasks can move to other
/// workers.
fn job(keys: Keys, clock: &Clock, work: &Work, workers: u32) -> Result<Job> {
    let program = Program::new(KeyGroups::new(1_024).context("1,024 is allowed")?);
    let (read, clock, work) = (clock.clone(), clock.clone(), work.clone());
    let words = program.source("words", u32::try_from(SOURCES)?, BATCH, move |task| Words {
        clock: read.clone(),
        next: task.into(),
    });
    let words = words.key_by(move |number| {
        let word = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 50;
        if keys != Keys::Even && word % 2 == 0 {
            0
        } else {
            word
        }
    });
    let tasks = workers * TASKS;
    if keys == Keys::TwoPhase {
        let counted = words.two_phase(
            "count",
            tasks,
            || (0u64, Vec::new()),
            |(count, numbers), number| {
                *count += 1;
                numbers.push(number);
            },
            move |_, (all, _), (count, numbers), _: &mut Vec<()>| {
                work.wait();
                *all += count;
                numbers.iter().for_each(|number| clock.count(*number));
            },
        );
        counted.for_each(|_| |_| ());
    } else {
        let counted = words.stateful(
            "count",
            tasks,
            || 0u64,
            move |_, count, number, _: &mut Vec<()>| {
                work.wait();
                *count += 1;
                clock.count(number);
            },
        );
        counted.for_each(|_| |_| ());
    }
    Ok(program.job())
}

/// Results of the second half of a run: by then there were snapshots at which tasks could move.
struct Half {
    /// Words per second.
    speed: u64,
    /// Nanoseconds from the arrival of a word until it was counted, sorted: only of the last
    /// quarter, after the backlog has been processed.
    latencies: Vec<u64>,
    /// CPU time per word in microseconds, over the whole run.
    processor: f64,
}

fn measure(design: Design, options: &Options, slower: i64, rate: Option<u64>) -> Result<Half> {
    measure_keys(Keys::Even, design, options, (slower, rate))
}

fn measure_keys(
    keys: Keys,
    design: Design,
    options: &Options,
    (slower, rate): (i64, Option<u64>),
) -> Result<Half> {
    let folder = tempfile::tempdir().context("a folder for snapshots")?;
    let storage = Directory::open(folder.path())?;
    let capacity = u64::from(options.workers) * 1_000_000 / options.micros;
    // If batches are counted first, the workers can process more words.
    let ahead = if keys == Keys::TwoPhase { 4 } else { 2 };
    let most = capacity * options.seconds * ahead + 100_000;
    let clock = Clock {
        began: Instant::now(),
        rate,
        length: Duration::from_secs(options.seconds),
        counted: Arc::new((0..most).map(|_| AtomicU64::new(0)).collect()),
        read: Arc::new((0..SOURCES).map(|_| AtomicU64::new(0)).collect()),
    };
    let work = Work {
        nanos: i64::try_from(options.micros * 1_000)?,
        slower,
        slow_taken: Arc::default(),
    };
    let (job, stopper) = (
        job(keys, &clock, &work, options.workers)?,
        Stopper::default(),
    );
    let interval = Duration::from_millis(options.interval);
    let workers = usize::try_from(options.workers)?;
    let before = processor_time()?;
    let protocol = match design {
        Design::SmallBatches => {
            let words = capacity * options.interval / 1_000 / SOURCES;
            let batches = MicroBatch {
                context: rdd::Context::local(options.workers)?,
                interval,
                reads_max: usize::try_from(words)? / BATCH + 1,
            };
            batches.run(&job, &mut storage.clone(), &stopper)?;
            None
        }
        Design::Replicated => {
            Replicated::new().run_on_threads(workers, &job, &[])?;
            None
        }
        Design::Durable => {
            Durable::new(workers).run(&job, storage.clone(), &stopper)?;
            None
        }
        Design::Unaligned => Some(Protocol::Unaligned),
        Design::StopTheWorld => Some(Protocol::StopTheWorld),
        Design::Aligned | Design::DoesNotWait => Some(Protocol::Aligned),
    };
    if let Some(protocol) = protocol {
        let continuous = Continuous {
            workers,
            protocol,
            interval,
            ..Continuous::new()
        };
        continuous.run(&job, storage, &stopper)?;
    }
    let processor = processor_time()? - before;
    let (mut all, mut latencies) = (0u64, Vec::new());
    let end = u64::try_from(clock.length.as_nanos())?;
    let mut in_time = 0u64;
    for (number, counted) in (0..).zip(clock.counted.iter()) {
        let counted = counted.load(Ordering::Relaxed);
        all += u64::from(counted > 0);
        in_time += u64::from((end / 2..end).contains(&counted));
        let due = clock.due(number);
        if counted > 0 && due >= end / 4 * 3 {
            latencies.push(counted - due);
        }
    }
    ensure!(in_time > 0, "{}: no word was counted", design.name());
    latencies.sort_unstable();
    Ok(Half {
        speed: in_time * 1_000 / (end / 2 / 1_000_000),
        latencies,
        processor: processor * 1e6 / all as f64,
    })
}

/// CPU time that this process has used so far, in seconds.
fn processor_time() -> Result<f64> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let after = stat
        .rsplit_once(')')
        .context("/proc/self/stat has another form")?;
    let fields = after.1.split_whitespace().skip(11).take(2);
    let ticks: Vec<f64> = fields.map(str::parse).collect::<Result<_, _>>()?;
    Ok(ticks.iter().sum::<f64>() / 100.0)
}

pub(crate) struct Options {
    pub(crate) workers: u32,
    pub(crate) seconds: u64,
    pub(crate) interval: u64,
    /// Processing time of a word.
    pub(crate) micros: u64,
}

/// Runs each design with one worker that is slower than the others by this factor.
pub(crate) fn slow(options: &Options, slower: u32) -> Result<Table> {
    let header = [
        "design",
        "words/s",
        "one slow",
        "part",
        "latency p50 ms",
        "p99 ms",
        "one slow: p50",
        "p99",
    ];
    let mut table = table(&header);
    for design in Design::RIGHT {
        eprintln!(
            "{}: {} workers, one of them slow",
            design.name(),
            options.workers
        );
        let slower = i64::from(slower);
        let whole = measure(design, options, 1, None)?;
        let one_slow = measure(design, options, slower, None)?;
        // Half of the capacity, so that words do not have to wait for each other.
        let rate = Some(whole.speed / 2 + 1);
        let fresh = measure(design, options, 1, rate)?;
        let less_fresh = measure(design, options, slower, rate)?;
        let latency = |half: &Half, part| {
            // A worker that is too far behind has not processed any of these words.
            let latency = percentile(&half.latencies, part).copied();
            latency.map_or_else(
                || "-".to_owned(),
                |latency| millis(Duration::from_nanos(latency)),
            )
        };
        table.add_row([
            design.name().to_owned(),
            whole.speed.to_string(),
            one_slow.speed.to_string(),
            format!("{:.2}", one_slow.speed as f64 / whole.speed as f64),
            latency(&fresh, 50),
            latency(&fresh, 99),
            latency(&less_fresh, 50),
            latency(&less_fresh, 99),
        ]);
    }
    Ok(table)
}

/// Runs each design with 1 to 16 workers, and shows words per second and CPU time per word.
pub(crate) fn grow(options: &Options) -> Result<Table> {
    const WORKERS: [u32; 5] = [1, 2, 4, 8, 16];
    let columns = WORKERS.map(|workers| format!("{workers}: words/s (us)"));
    let header = ["design"]
        .into_iter()
        .chain(columns.iter().map(|column| &column[..]));
    let mut table = table(&header.collect::<Vec<_>>());
    for design in Design::RIGHT {
        eprintln!("{}: 1 to 16 workers", design.name());
        let mut row = vec![design.name().to_owned()];
        for workers in WORKERS {
            let half = measure(
                design,
                &Options {
                    workers,
                    ..*options
                },
                1,
                None,
            )?;
            row.push(format!("{} ({:.1})", half.speed, half.processor));
        }
        table.add_row(row);
    }
    Ok(table)
}

/// Shows the effect of one frequent word, and the solution.
pub(crate) fn skewed(options: &Options) -> Result<Table> {
    let mut table = table(&["words", "words/s"]);
    for (keys, name) in [
        (Keys::Even, "none is frequent"),
        (Keys::Skewed, "half of them are one"),
        (Keys::TwoPhase, "the same, counted in two phases"),
    ] {
        eprintln!("{name}: {} workers", options.workers);
        let half = measure_keys(keys, Design::Aligned, options, (1, None))?;
        table.add_row([name.to_owned(), half.speed.to_string()]);
    }
    Ok(table)
}

fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(header);
    table
}

const BATCH: usize = 256;
/// Number of tasks per worker.
const TASKS: u32 = 4;

//! Counts words on worker processes. One is killed, and its data is recomputed from the lineage.

mod demo;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, Subcommand};
use example_support::demo::event;
use rdd::executor::{ProcessOptions, Processes, serve_if_worker};
use rdd::internal::runner::collect_job;
use rdd::{Context, Rdd};

const WORKERS: u32 = 3;
const PARTITIONS: usize = 6;

/// Count words. Without a command, count a sample text on three processes and kill one of them.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(Subcommand)]
enum Role {
    /// Count the words of a file, and check the result against a plain loop.
    Driver {
        /// Run on the cluster that `rdd-ballista` has started, instead of processes on this host.
        #[arg(long, value_name = "ballista://HOST:PORT")]
        address: Option<String>,
        /// An uncompressed text file in UTF-8, at the same path on all hosts.
        file: PathBuf,
    },
}

fn main() -> Result<()> {
    let mut logger = env_logger::builder();
    logger.parse_filters("warn").parse_default_env().init();
    match Args::parse().role {
        Some(Role::Driver { address, file }) => driver(address.as_deref(), &file),
        None => demo::run(),
    }
}

fn driver(address: Option<&str>, file: &Path) -> Result<()> {
    // Closures cannot be sent, so each worker is this program, and builds the same lineage.
    // In a worker on this host, the call runs tasks and never returns.
    serve_if_worker(|context| collect_job(&count_words(context, file)));

    let context = match address {
        Some(address) => Context::connect(address)?,
        None => local_processes()?,
    };
    let counts = count_words(&context, file).collect()?;

    // Code after the last action runs only in the driver.
    let text = std::fs::read_to_string(file).with_context(|| file.display().to_string())?;
    check(&counts, &text)?;
    let (total, distinct) = (
        counts.iter().map(|(_, count)| count).sum::<u64>(),
        counts.len(),
    );
    event(
        "driver",
        format!("has counted {total} words, {distinct} distinct, which is correct"),
    );
    Ok(())
}

fn local_processes() -> Result<Context> {
    let mut options = ProcessOptions {
        workers: WORKERS,
        ..ProcessOptions::default()
    };
    // Backups of slow tasks would clutter the timeline.
    options.limits.backup_percent = 0;
    Ok(Context::new(Arc::new(Processes::new(options)?), PARTITIONS))
}

/// Builds the lineage. Nothing runs until an action such as `collect` asks for the result.
fn count_words(context: &Context, file: &Path) -> Rdd<(String, u64)> {
    context
        .text_file(file, PARTITIONS)
        .map_partitions_with_index(|index, lines| report("maps", index, lines))
        .flat_map(|line| words(&line).map(|word| (word, 1)).collect::<Vec<_>>())
        // The shuffle: each map task leaves its output on its worker, for all reduce tasks to read.
        .reduce_by_key(PARTITIONS, |a, b| a + b)
        .map_partitions_with_index(|index, counts| report("reduces", index, counts))
}

fn words(text: &str) -> impl Iterator<Item = String> {
    let words = text.split(|c: char| !c.is_alphabetic());
    words.filter(|word| !word.is_empty()).map(str::to_lowercase)
}

/// Shows a task in the timeline, and passes its rows on.
fn report<T>(verb: &str, partition: usize, rows: T) -> T {
    let worker = format!("worker {}", std::process::id());
    event(worker, format!("{verb} partition {partition}"));
    rows
}

/// Compares the result with that of a plain loop.
fn check(counts: &[(String, u64)], text: &str) -> Result<()> {
    let mut expected = HashMap::new();
    for word in words(text) {
        *expected.entry(word).or_insert(0) += 1;
    }
    for (word, count) in counts {
        let expected = expected.remove(word).unwrap_or(0);
        ensure!(
            *count == expected,
            "{word:?} was counted {count} times instead of {expected}"
        );
    }
    ensure!(expected.is_empty(), "{} words are missing", expected.len());
    Ok(())
}

#[test]
fn check_finds_lost_and_repeated_rows() {
    let is_accepted = |rows: &[(&str, u64)]| {
        let counts: Vec<_> = rows.iter().map(|&(word, n)| (word.to_owned(), n)).collect();
        check(&counts, "To be, to").is_ok()
    };
    assert!(is_accepted(&[("be", 1), ("to", 2)]));
    assert!(!is_accepted(&[("be", 1), ("to", 1)]));
    assert!(!is_accepted(&[("to", 2)]));
    assert!(!is_accepted(&[("be", 1), ("to", 2), ("be", 1)]));
}

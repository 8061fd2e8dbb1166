//! The same job with memory that is shared page by page. Each worker has its own mapping, like a
//! process.

use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use page_dsm::linux::{Options, Peers, Region};

use crate::job::Size;

/// Results of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Run {
    pub(crate) sum: String,
    pub(crate) milliseconds: u128,
    /// Number of pages sent from one worker to another, and the total number of bytes sent.
    pub(crate) moved: u64,
    pub(crate) bytes: u64,
    /// Size of a snapshot after half of the iterations, in bytes.
    pub(crate) snapshot: u64,
}

const WORDS_IN_PAGE: usize = 512;
/// The words of the barrier, in separate pages; the ranks follow them.
const ARRIVED: usize = 0;
const GENERATION: usize = WORDS_IN_PAGE;
const RANKS: usize = 2 * WORDS_IN_PAGE;

/// Runs the job with a first worker that is slower than the others by this factor.
pub(crate) fn run(size: Size, slowness: u32) -> Result<Run> {
    let folder = tempfile::tempdir()?;
    let begun = Instant::now();
    let runs = thread::scope(|scope| {
        let start = |me| {
            let folder = folder.path();
            scope.spawn(move || work(size, me, if me == 0 { slowness } else { 1 }, folder))
        };
        let workers: Vec<_> = (0..size.partitions()).map(start).collect();
        let end = |worker: thread::ScopedJoinHandle<'_, Result<Run>>| {
            worker.join().map_err(|_| anyhow!("a worker panicked"))?
        };
        workers.into_iter().map(end).collect::<Result<Vec<Run>>>()
    })?;
    let all = |count: fn(&Run) -> u64| runs.iter().map(count).sum();
    Ok(Run {
        sum: runs[0].sum.clone(),
        milliseconds: begun.elapsed().as_millis(),
        moved: all(|run| run.moved),
        bytes: all(|run| run.bytes),
        snapshot: all(|run| run.snapshot),
    })
}

fn work(size: Size, me: usize, slowness: u32, folder: &std::path::Path) -> Result<Run> {
    let (pages, workers) = (usize::try_from(size.pages())?, size.partitions());
    let words = RANKS + 2 * pages;
    let mut options = Options::new(
        u8::try_from(me)?,
        u8::try_from(workers)?,
        Peers::Folder(folder.into()),
        u32::try_from(words.div_ceil(WORDS_IN_PAGE))?,
    );
    options.snapshots = Some(folder.into());
    let region = Region::join(options).context("this job needs Linux with userfaultfd")?;
    let mine = pages * me / workers..pages * (me + 1) / workers;
    let (links, degrees) = links_to(size, mine.clone())?;
    let mut snapshot = 0;
    for round in 0..size.rounds {
        let begun = Instant::now();
        let (from, to) = (RANKS + round % 2 * pages, RANKS + (round + 1) % 2 * pages);
        // 0 marks a page without a rank: no page linked to it in the iteration before.
        let rank = |page: usize| {
            if round == 0 {
                1.0
            } else {
                f64::from_bits(region[from + page].load(SeqCst))
            }
        };
        for (page, links) in mine.clone().zip(&links) {
            let given = links.iter().map(|&page| rank(page) / degrees[page]);
            let given = given.filter(|&share| share > 0.0);
            let sum = given
                .reduce(|a, b| a + b)
                .map_or(0.0, |sum| 0.85 * sum + 0.15);
            region[to + page].store(sum.to_bits(), SeqCst);
        }
        thread::sleep(begun.elapsed() * (slowness - 1));
        barrier(&region, workers);
        if round + 1 == size.rounds / 2 {
            snapshot = region.snapshot()?;
        }
    }
    let last = RANKS + size.rounds % 2 * pages;
    let ranks = (last..last + pages).map(|word| f64::from_bits(region[word].load(SeqCst)));
    let sum = if me == 0 {
        format!("{:.6}", ranks.sum::<f64>())
    } else {
        String::new()
    };
    barrier(&region, workers);
    let statistics = region.statistics();
    region.leave()?;
    Ok(Run {
        sum,
        moved: statistics.pages,
        bytes: statistics.bytes,
        snapshot,
        ..Run::default()
    })
}

/// The pages that link to each page, and the number of links on each page.
fn links_to(size: Size, mine: std::ops::Range<usize>) -> Result<(Vec<Vec<usize>>, Vec<f64>)> {
    let mut degrees = vec![0.0; usize::try_from(size.pages())?];
    let mut links = vec![Vec::new(); mine.len()];
    for (from, to) in (0..size.partitions()).flat_map(|part| size.links_of(part)) {
        let (from, to) = (usize::try_from(from)?, usize::try_from(to)?);
        degrees[from] += 1.0;
        if mine.contains(&to) {
            links[to - mine.start].push(from);
        }
    }
    Ok((links, degrees))
}

fn barrier(region: &Region, workers: usize) {
    let generation = region[GENERATION].load(SeqCst);
    if region[ARRIVED].fetch_add(1, SeqCst) + 1 == workers as u64 {
        region[ARRIVED].store(0, SeqCst);
        region[GENERATION].store(generation + 1, SeqCst);
    }
    while region[GENERATION].load(SeqCst) == generation {
        thread::sleep(Duration::from_micros(20));
    }
}

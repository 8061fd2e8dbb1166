//! Programs written for threads. They do not depend on whether the workers are threads or
//! processes.

use std::ops::Index;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::thread;

use serde::{Deserialize, Serialize};

/// Memory that all workers share, accessed word by word.
pub(crate) trait Memory: Index<usize, Output = AtomicU64> + Sync {
    /// Release: workers that acquire after this see what this worker wrote. Threads do not need to
    /// do anything.
    fn release(&self) {}

    /// Acquire: makes visible what others released.
    fn acquire(&self) {}

    /// Called while waiting for other workers, which may have died.
    fn wait(&self) {
        thread::yield_now();
    }

    /// All workers have completed this step, and none of them writes until this returns.
    fn finish(&self, _step: u64) {}
}

impl Memory for Vec<AtomicU64> {}

/// The program to run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Program {
    /// One worker counts x up, the next one y down, and so on; all words are in one page.
    PingPong { steps: u64 },
    /// Heat on a square plate, by Jacobi's method.
    Grid { size: usize, steps: u64 },
    /// Ranks pages by the pages that link to them.
    PageRank { pages: usize, steps: u64 },
}

const WORDS_IN_PAGE: usize = 512;
/// Words for synchronization, each in its own page.
const ARRIVED: usize = 0;
const GENERATION: usize = WORDS_IN_PAGE;
const STEP: usize = 2 * WORDS_IN_PAGE;
/// Number of pages for these words; the data of the programs follows them.
pub(crate) const CONTROL_PAGES: usize = 3;
const DATA: usize = CONTROL_PAGES * WORDS_IN_PAGE;

const LINKS: usize = 8;

impl Program {
    /// Number of data pages that the program needs.
    pub(crate) fn pages(self) -> usize {
        let words = match self {
            Self::PingPong { .. } => 1,
            Self::Grid { size, .. } => 2 * size * size,
            Self::PageRank { pages, .. } => 2 * pages,
        };
        words.div_ceil(WORDS_IN_PAGE)
    }

    /// Runs one worker's part.
    pub(crate) fn run(self, memory: &impl Memory, me: usize, workers: usize) {
        match self {
            Self::PingPong { steps } => {
                let mine = &memory[DATA + me * (WORDS_IN_PAGE / workers)];
                let change = if me.is_multiple_of(2) { 1 } else { u64::MAX };
                for _ in 0..steps {
                    mine.store(mine.load(Relaxed).wrapping_add(change), Relaxed);
                    // If processes have other work to do as well, this lets the others have their
                    // turn.
                    thread::yield_now();
                }
                barrier(memory, workers);
            }
            Self::Grid { size, steps } => {
                let rows = part(size, me, workers);
                each_step(memory, me, workers, steps, |step| {
                    heat(memory, size, step, rows.clone());
                });
            }
            Self::PageRank { pages, steps } => {
                let mine = part(pages, me, workers);
                let links = links_to(pages, mine.clone());
                each_step(memory, me, workers, steps, |step| {
                    rank(memory, pages, step, mine.start, &links);
                });
            }
        }
    }

    /// A checksum that shows whether the result is correct to the last bit.
    pub(crate) fn result(self, memory: &impl Memory) -> u64 {
        let words = self.pages() * WORDS_IN_PAGE;
        let mix = |sum: u64, word| {
            sum.rotate_left(5).wrapping_mul(0x9e37_79b9) ^ memory[word].load(SeqCst)
        };
        (DATA..DATA + words).fold(0, mix)
    }
}

/// Continues with the step that the memory contains, and ends when all steps are done.
fn each_step(memory: &impl Memory, me: usize, workers: usize, steps: u64, work: impl Fn(u64)) {
    for step in memory[STEP].load(SeqCst)..steps {
        work(step);
        barrier(memory, workers);
        if me == 0 {
            memory[STEP].store(step + 1, SeqCst);
        }
        memory.finish(step);
    }
    barrier(memory, workers);
}

/// A barrier: no worker continues before all have arrived.
pub(crate) fn barrier(memory: &impl Memory, workers: usize) {
    memory.release();
    let generation = memory[GENERATION].load(SeqCst);
    if memory[ARRIVED].fetch_add(1, SeqCst) + 1 == workers as u64 {
        memory[ARRIVED].store(0, SeqCst);
        memory[GENERATION].store(generation + 1, SeqCst);
    }
    while memory[GENERATION].load(SeqCst) == generation {
        memory.wait();
    }
    memory.acquire();
}

fn part(whole: usize, me: usize, workers: usize) -> std::ops::Range<usize> {
    whole * me / workers..whole * (me + 1) / workers
}

fn load(memory: &impl Memory, word: usize) -> f64 {
    f64::from_bits(memory[DATA + word].load(Relaxed))
}

fn store(memory: &impl Memory, word: usize, value: f64) {
    memory[DATA + word].store(value.to_bits(), Relaxed);
}

/// Each point becomes the average of its neighbours; the upper edge is hot. The steps alternate
/// between two grids.
fn heat(memory: &impl Memory, size: usize, step: u64, rows: std::ops::Range<usize>) {
    let (from, to) = if step.is_multiple_of(2) {
        (0, size * size)
    } else {
        (size * size, 0)
    };
    let at = |row: usize, column: usize| {
        if row == 0 {
            100.0
        } else {
            load(memory, from + row * size + column)
        }
    };
    for row in rows {
        for column in 0..size {
            let is_edge = row == 0 || row + 1 == size || column == 0 || column + 1 == size;
            let value = if is_edge {
                at(row, column)
            } else {
                let sum = at(row - 1, column) + at(row + 1, column);
                (sum + at(row, column - 1) + at(row, column + 1)) / 4.0
            };
            store(memory, to + row * size + column, value);
        }
    }
}

/// The pages that link to each page. Every page has the same number of links.
fn links_to(pages: usize, mine: std::ops::Range<usize>) -> Vec<Vec<usize>> {
    let mut links = vec![Vec::new(); mine.len()];
    for page in 0..pages {
        for link in 0..LINKS {
            // Few pages get most of the links, as on the web.
            let place = (page * LINKS + link).wrapping_mul(2_654_435_761) % 1_000_003;
            let target = place * place / 1_000_003 * pages / 1_000_003;
            if mine.contains(&target) {
                links[target - mine.start].push(page);
            }
        }
    }
    links
}

fn rank(memory: &impl Memory, pages: usize, step: u64, first: usize, links: &[Vec<usize>]) {
    let (from, to) = if step.is_multiple_of(2) {
        (0, pages)
    } else {
        (pages, 0)
    };
    for (place, links) in links.iter().enumerate() {
        let before = |&page: &usize| {
            if step == 0 {
                1.0
            } else {
                load(memory, from + page)
            }
        };
        let sum: f64 = links.iter().map(before).sum();
        store(memory, to + first + place, 0.15 + 0.85 * sum / LINKS as f64);
    }
}

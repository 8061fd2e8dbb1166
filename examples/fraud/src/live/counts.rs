//! Counts the lines that are not included in any answer, and reports them to the user.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, ensure};
use dataflow::TimingCounters;

use super::arguments::Lines;

/// How many lines were events, and how many were ignored.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counts {
    known: Arc<AtomicU64>,
    others: Arc<AtomicU64>,
    /// The beginning of the first line that was not understood.
    example: Arc<OnceLock<String>>,
    pub(crate) left_out: TimingCounters,
}

/// Prints the counts while the job runs, because it may never end.
pub(crate) struct Watch {
    end: Sender<()>,
    thread: JoinHandle<()>,
}

impl Counts {
    pub(crate) fn count_line(&self, line: &str, is_known: bool) {
        if !is_known {
            self.example
                .get_or_init(|| line.chars().take(EXAMPLE_MAX).collect());
        }
        let count = if is_known { &self.known } else { &self.others };
        count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a count and a warning for each kind of problem: malformed lines, timestamps that
    /// jump backwards, future-dated lines and late lines.
    fn warnings(&self, lines: &Lines) -> [(u64, String); 4] {
        let others = self.others.load(Ordering::Relaxed);
        let example = self.example.get().map_or("", String::as_str);
        let (ahead, late) = (lines.ahead, lines.late);
        [
            (
                others,
                format!("lines have a different format, and are ignored; the first is {example:?}"),
            ),
            (
                self.left_out.jumps(),
                format!(
                    "times a line was dated more than {late} s before the preceding ones; each \
                     counts at its own time: check the clocks and time zones of the senders"
                ),
            ),
            (
                self.left_out.ahead(),
                format!(
                    "lines are dated more than {ahead} s ahead of this machine's clock, and are left out: --ahead sets how much is \
                     allowed"
                ),
            ),
            (
                self.left_out.late(),
                format!(
                    "lines came more than {late} s later than others, and may be missing from answers: --late sets how long answers wait"
                ),
            ),
        ]
    }

    /// Starts a thread that prints a warning whenever one of the counts has increased. It checks
    /// every second at first, and every [`PAUSE`] after the first warning.
    pub(crate) fn start_reporting(&self, lines: &Lines) -> Watch {
        let (end, ended) = mpsc::channel();
        let (counts, lines) = (self.clone(), lines.clone());
        let thread = thread::spawn(move || {
            let mut said = [0; 4];
            let mut pause = Duration::from_secs(1);
            loop {
                let is_over = ended.recv_timeout(pause) != Err(RecvTimeoutError::Timeout);
                for ((count, text), said) in counts.warnings(&lines).into_iter().zip(&mut said) {
                    if count > std::mem::replace(said, count) {
                        eprintln!("live: {count} {text}");
                        pause = PAUSE;
                    }
                }
                if is_over {
                    return;
                }
            }
        });
        Watch { end, thread }
    }

    /// Fails if the input had lines but none was usable, because they were malformed or dated too
    /// far in the future.
    pub(crate) fn ensure_usable_lines(&self, lines: &Lines) -> Result<()> {
        let [known, others] =
            [&self.known, &self.others].map(|count| count.load(Ordering::Relaxed));
        ensure!(
            known > 0 || others == 0,
            "no line has the format that this question needs: see live --help"
        );
        ensure!(
            known == 0 || self.left_out.ahead() < known,
            "all lines are dated more than {} s ahead of this machine's clock: set the clock, or --ahead",
            lines.ahead
        );
        Ok(())
    }
}

impl Watch {
    /// Prints the remaining warnings and stops the reporting thread.
    pub(crate) fn stop(self) {
        drop(self.end);
        // Ignore the join result, because a panic has already been printed.
        _ = self.thread.join();
    }
}

const PAUSE: Duration = Duration::from_secs(10);
const EXAMPLE_MAX: usize = 100;

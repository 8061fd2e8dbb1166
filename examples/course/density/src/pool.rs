//! The worker threads that run the guests, and their commands. A guest's vCPU always stays on the
//! thread that created it.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use machine::engines::ResidentMemory;

use crate::budget::Budget;
use crate::guest::Guest;
use crate::host;
use crate::warm::TemplateVm;
use crate::worker::Worker;

/// A command for all worker threads.
#[derive(Clone, Debug)]
pub(crate) enum WorkerCommand {
    /// Let the guests idle for this long.
    Rest(Duration),
    /// Run a command in the first guests, and wait until all of them have finished.
    Ask { command: String, first: usize },
    /// Report how much memory each guest uses.
    Count,
}

/// A guest's number, and its memory usage.
pub(crate) type Row = (usize, ResidentMemory);

pub(crate) struct WorkerPool {
    orders: Vec<Sender<WorkerCommand>>,
    done: Receiver<Result<Vec<Row>>>,
    /// Maximum memory usage so far.
    pub(crate) most: u64,
}

impl WorkerPool {
    /// Forks `guests` guests on `threads` threads.
    pub(crate) fn new(
        threads: usize,
        guests: usize,
        warm: TemplateVm,
        budget: &Arc<Budget>,
        limit: u64,
    ) -> Result<Self> {
        let (report, done) = mpsc::channel();
        let warm = Arc::new(warm);
        let mut orders = Vec::new();
        for first in 0..threads {
            let (order, taken) = mpsc::channel();
            let (report, warm, budget) = (report.clone(), Arc::clone(&warm), Arc::clone(budget));
            let work = move || {
                let numbers = (first..guests).step_by(threads);
                let worker = Worker::new(numbers, &warm, budget, limit);
                drop(warm);
                let ended = worker.and_then(|mut worker| {
                    report.send(Ok(Vec::new()))?;
                    for order in taken {
                        report.send(Ok(follow(&mut worker, &order)?))?;
                    }
                    Ok(())
                });
                if let Err(error) = ended {
                    // When the program ends, nothing receives this any more.
                    let _ = report.send(Err(error));
                }
            };
            thread::Builder::new()
                .name(format!("guests {first}"))
                .spawn(work)?;
            orders.push(order);
        }
        let mut pool = Self {
            orders,
            done,
            most: 0,
        };
        pool.wait(Some(GLANCE))?;
        Ok(pool)
    }

    /// Sends a command to all threads, and waits for them. Measuring the memory usage meanwhile
    /// costs CPU time.
    pub(crate) fn order(&mut self, order: &WorkerCommand, looks: bool) -> Result<Vec<Row>> {
        for thread in &self.orders {
            thread.send(order.clone()).context("a thread has ended")?;
        }
        self.wait(looks.then_some(GLANCE))
    }

    fn wait(&mut self, glance: Option<Duration>) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        let mut missing = self.orders.len();
        while missing > 0 {
            match self.done.recv_timeout(glance.unwrap_or(Duration::MAX)) {
                Ok(done) => {
                    rows.extend(done?);
                    missing -= 1;
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => anyhow::bail!("a thread has panicked"),
            }
            if glance.is_some() {
                self.most = self.most.max(host::memory()?);
            }
        }
        rows.sort_unstable_by_key(|row| row.0);
        Ok(rows)
    }
}

fn follow(worker: &mut Worker, order: &WorkerCommand) -> Result<Vec<Row>> {
    match order {
        WorkerCommand::Rest(time) => worker.rest(*time)?,
        WorkerCommand::Ask { command, first } => {
            worker.ask(command, |guest| guest.number < *first)?;
        }
        WorkerCommand::Count => {
            let row = |guest: &Guest| Ok((guest.number, guest.resident()?));
            return worker.guests.iter().map(row).collect();
        }
    }
    Ok(Vec::new())
}

/// Interval between two measurements of the memory usage.
const GLANCE: Duration = Duration::from_millis(250);

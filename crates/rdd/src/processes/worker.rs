//! The worker process: builds the lineage and runs the tasks that the driver sends.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::wire::{FromWorker, MapOutputLocation, Settings, ToWorker, receive, send};
use super::{copies, map_file};
use crate::accumulator::Counts;
use crate::block::Block;
use crate::context::{Context, Runner};
use crate::data::{RddId, ShuffleId};
use crate::executor::{buffer_bytes, digest_of, with_source};
use crate::job::{Job, JobError};
use crate::output::Output;
use crate::scheduler::{AttemptId, StageId};
use crate::store::BlockStore;
use crate::task::{FetchError, StorageLevel, TaskEnv, TaskError};

/// In a process started by [`super::Processes`], builds the job, serves its tasks and exits. In any
/// other process, returns at once.
///
/// `build` must create the same datasets in the same order as the program does in its own context,
/// and run no action.
pub fn serve_if_worker(build: impl FnOnce(&Context) -> Job) {
    let Some(folder) = std::env::var_os(DIR_VARIABLE) else {
        return;
    };
    let job = build(&Context::new(Arc::new(NoJobs), 1));
    // An error means that the driver or its pipe is gone, so it cannot be reported.
    let _ = job.with_stack(|| serve(&job, Path::new(&folder)));
    std::process::exit(0);
}

pub(super) const DIR_VARIABLE: &str = "RDD_WORKER_FOLDER";

fn serve(job: &Job, folder: &Path) -> io::Result<()> {
    let Some(ToWorker::Begin(settings)) = receive(&mut io::stdin().lock())? else {
        return Ok(());
    };
    let cancelled = Arc::new(Mutex::new(HashSet::new()));
    let (tasks, given) = channel();
    let told = cancelled.clone();
    std::thread::spawn(move || {
        let mut stdin = io::stdin().lock();
        while let Ok(Some(message)) = receive(&mut stdin) {
            match message {
                ToWorker::Begin(_) => {}
                ToWorker::Run {
                    attempt,
                    stage,
                    partition,
                    places,
                } => {
                    let _ = tasks.send((attempt, stage, partition, places));
                }
                ToWorker::Cancel { attempt } => {
                    told.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .insert(attempt);
                }
            }
        }
        // The driver is gone: exit even if a task is running.
        std::process::exit(0);
    });
    let mut stdout = io::stdout().lock();
    send(
        &mut stdout,
        &FromWorker::Ready {
            fingerprint: job.fingerprint(),
        },
    )?;
    let store = BlockStore::new(folder, settings.memory_bytes);
    while let Ok((attempt, stage, partition, places)) = given.recv() {
        let places = places
            .into_iter()
            .map(|place: MapOutputLocation| ((ShuffleId(place.shuffle), place.map), place.path))
            .collect();
        recreate_dir(folder)?;
        let env = Env {
            attempt,
            places,
            job,
            cancelled: &cancelled,
            store: &store,
            folder,
            settings,
            state: Mutex::new(State::new(&mut stdout)),
        };
        let ran = job.run_task(StageId(stage), partition, &env);
        let records = env
            .state
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner)
            .records;
        let report = report(job, folder, (attempt, stage, partition), records, ran);
        send(&mut stdout, &report)?;
    }
    Ok(())
}

fn report(
    job: &Job,
    folder: &Path,
    (attempt, stage, partition): (u64, usize, usize),
    records: u64,
    ran: Result<(Vec<Output>, Counts), TaskError>,
) -> FromWorker {
    let failed = |error: &TaskError| FromWorker::Failed {
        attempt,
        message: with_source(error),
    };
    let (outputs, counts) = match ran {
        Ok(done) => done,
        Err(TaskError::Fetch(lost)) => {
            return FromWorker::Lost {
                attempt,
                shuffle: lost.shuffle.0,
                map: lost.map,
            };
        }
        Err(error) => return failed(&error),
    };
    let counts = counts.encode();
    let digest = match digest_of(&outputs) {
        Ok(digest) => digest,
        Err(error) => return failed(&error),
    };
    let Some(shuffle) = job.shuffle(StageId(stage)) else {
        return FromWorker::Done {
            attempt,
            records,
            digest,
            counts,
            result: outputs[0].bytes(),
        };
    };
    let path = map_file::path(folder, shuffle, partition, AttemptId(attempt));
    match recreate_dir(folder).and_then(|()| map_file::write(&path, &outputs)) {
        Ok(()) => FromWorker::Done {
            attempt,
            records,
            digest,
            counts,
            result: Vec::new(),
        },
        Err(source) => failed(&TaskError::Spill { path, source }),
    }
}

/// Creates the worker's directory, replacing an existing one. Its parent is private to this user
/// and is not created again.
fn recreate_dir(folder: &Path) -> io::Result<()> {
    match std::fs::create_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made,
    }
}

struct Env<'a> {
    attempt: u64,
    places: HashMap<(ShuffleId, usize), PathBuf>,
    job: &'a Job,
    cancelled: &'a Mutex<HashSet<u64>>,
    store: &'a BlockStore,
    folder: &'a Path,
    settings: Settings,
    state: Mutex<State<'a>>,
}

struct State<'a> {
    stdout: &'a mut io::StdoutLock<'static>,
    records: u64,
    reported_at: Instant,
    last: Instant,
}

impl<'a> State<'a> {
    fn new(stdout: &'a mut io::StdoutLock<'static>) -> Self {
        Self {
            stdout,
            records: 0,
            reported_at: Instant::now(),
            last: Instant::now(),
        }
    }
}

impl TaskEnv for Env<'_> {
    fn fetch(&self, shuffle: ShuffleId, map: usize, reduce: usize) -> Result<Block, FetchError> {
        let gone = FetchError {
            shuffle,
            map,
            reduce,
            source: None,
        };
        let (Some(path), Some(reduces)) =
            (self.places.get(&(shuffle, map)), self.job.reduces(shuffle))
        else {
            return Err(gone);
        };
        map_file::read(path, reduce, reduces).ok_or(gone)
    }

    fn cached(&self, rdd: RddId, partition: usize) -> Option<Block> {
        let own = self.store.cached(rdd, partition);
        own.or_else(|| {
            copies::read(self.folder, rdd, partition).map(|bytes| Block::Bytes(bytes.into()))
        })
    }

    fn cache(&self, rdd: RddId, partition: usize, level: StorageLevel, values: Output) {
        self.store.cache((rdd, partition), level, &values, vec![0]);
    }

    fn cache_copies(
        &self,
        rdd: RddId,
        partition: usize,
        (level, copies): (StorageLevel, u8),
        values: Output,
    ) {
        if copies > 1 {
            // If no copies can be written, the partition is recomputed when its worker is lost.
            let _ = copies::write(
                self.folder,
                (rdd, partition),
                usize::from(copies) - 1,
                &values.bytes(),
            );
        }
        self.cache(rdd, partition, level, values);
    }

    fn table_bytes(&self) -> usize {
        buffer_bytes(self.settings.memory_bytes, 1).min(self.settings.table_bytes)
    }

    fn spill_folder(&self) -> Option<PathBuf> {
        Some(self.folder.to_owned())
    }

    fn cancelled(&self) -> bool {
        self.cancelled
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .contains(&self.attempt)
    }

    fn progress(&self, records: u64) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.records = records;
        if self.settings.slow > 1 {
            let until = Instant::now() + state.last.elapsed() * (self.settings.slow - 1);
            while Instant::now() < until && !self.cancelled() {
                std::thread::sleep(
                    Duration::from_millis(1).min(until.saturating_duration_since(Instant::now())),
                );
            }
            state.last = Instant::now();
        }
        if state.reported_at.elapsed() > Duration::from_millis(20) {
            state.reported_at = Instant::now();
            // If the pipe is closed, the reader of the other pipe exits this process.
            let _ = send(
                state.stdout,
                &FromWorker::Progress {
                    attempt: self.attempt,
                    records,
                },
            );
        }
    }
}

/// The context in a worker process runs no jobs.
struct NoJobs;

impl Runner for NoJobs {
    fn run(&self, _: &Job) -> Result<Vec<Block>, JobError> {
        Err(JobError::Executor {
            message: "a worker process cannot run actions".to_owned(),
        })
    }

    fn forget_shuffle(&self, _: ShuffleId) {}

    fn unpersist(&self, _: RddId) {}
}

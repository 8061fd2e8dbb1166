//! Runs any number of jobs as a single step of a program, so that workers need not replay them.

use std::sync::Arc;

use crate::Row;
use crate::data::{RddId, ShuffleId};
use crate::operators::action::collect_job;
use crate::plan::context::{Context, ContextId, Runner};
use crate::plan::job::{Job, JobError};
use crate::plan::rdd::Rdd;
use crate::storage::block::{Block, decode, encode};

impl Context {
    /// Like [`Self::on_driver`], but `f` can run jobs. It receives a function that sends an
    /// argument to the workers, and collects the dataset that `build` makes from that argument.
    ///
    /// A cluster records nothing of these jobs, and a new worker goes straight to the current one.
    /// Use this for a loop that runs without end, where the record of ordinary actions would grow.
    ///
    /// `build` runs in every process. It must create its datasets with the context that it is
    /// given, and must not run actions or use accumulators. Only the argument is sent, and closures
    /// are not compared between processes, so they can use a worker's own connections and files.
    /// The executor `Processes` cannot run these jobs.
    ///
    /// ```
    /// # let context = rdd::Context::local(2)?;
    /// let steps = context.drive(
    ///     |context, numbers: Vec<u64>| context.parallelize(numbers, 2).map(|n| n / 2),
    ///     |halve| {
    ///         let (mut numbers, mut steps) = (vec![5, 40, 9], 0);
    ///         while numbers != [0; 3] {
    ///             (numbers, steps) = (halve(numbers)?, steps + 1);
    ///         }
    ///         Ok::<u32, rdd::JobError>(steps)
    ///     },
    /// );
    /// assert_eq!(steps?, 6);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[track_caller]
    pub fn drive<A: Row, T: Row, R: Row>(
        &self,
        build: impl Fn(&Self, A) -> Rdd<T>,
        f: impl FnOnce(&mut dyn FnMut(A) -> Result<Vec<T>, JobError>) -> R,
    ) -> R {
        self.admit(&build);
        drive_unchecked(self, build, f)
    }
}

/// Like [`Context::drive`], but `build` may capture values. The caller must make sure that they are
/// equal in all processes.
#[track_caller]
pub fn drive_unchecked<A: Row, T: Row, R: Row>(
    context: &Context,
    build: impl Fn(&Context, A) -> Rdd<T>,
    f: impl FnOnce(&mut dyn FnMut(A) -> Result<Vec<T>, JobError>) -> R,
) -> R {
    let Some(log) = context.replay_log() else {
        return f(&mut |argument| build(context, argument).collect());
    };
    let runner: Arc<dyn Runner> = Arc::new(DrivenRunner(context.runner().clone()));
    // Each job has a new context, so its IDs do not depend on the jobs that a worker has seen.
    let plan = |argument: A, encoded: Vec<u8>| {
        let own = Context::with_replay_log(runner.clone(), context.parallelism(), None);
        let rdd = build(&own, argument);
        (collect_job(&rdd).with_argument(encoded), rdd)
    };
    log.serve_driven_jobs(&|encoded| {
        let (_, argument): (u64, A) = decode(encoded).ok()?.pop()?;
        Some(plan(argument, encoded.into()).0)
    });
    context.on_driver(|| {
        let mut count = 0u64;
        f(&mut |argument| {
            context.closures().check()?;
            // The number lets a worker distinguish two jobs with equal arguments.
            count += 1;
            let numbered = [(count, argument)];
            let encoded = encode(&numbered);
            let [(_, argument)] = numbered;
            let (job, rdd) = plan(argument, encoded);
            rdd.results(&job)
        })
    })
}

/// The runner of the contexts that [`Context::drive`] creates. It refuses all other jobs, because
/// workers could not learn their results.
struct DrivenRunner(Arc<dyn Runner>);

impl Runner for DrivenRunner {
    fn run(&self, job: &Job) -> Result<Vec<Block>, JobError> {
        let message = if self.0.uses_worker_processes() {
            "Processes cannot run the jobs of Context::drive: use threads or a cluster"
        } else if job.argument().is_none() {
            "the function that builds the dataset of Context::drive runs an action: pass the \
             result in the argument"
        } else {
            return self.0.run(job);
        };
        Err(JobError::Executor {
            message: message.to_owned(),
        })
    }

    fn forget_shuffle(&self, shuffle: ShuffleId) {
        self.0.forget_shuffle(shuffle);
    }

    fn unpersist(&self, rdd: RddId) {
        self.0.unpersist(rdd);
    }

    fn remove_shuffle(&self, context: ContextId, shuffle: ShuffleId) {
        self.0.remove_shuffle(context, shuffle);
    }

    fn remove_dataset(&self, context: ContextId, rdd: RddId) {
        self.0.remove_dataset(context, rdd);
    }
}

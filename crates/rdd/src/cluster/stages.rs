//! Submits the stages of a job in order, and again for outputs that were lost with an executor.
//! Ballista places the tasks of a stage, and repeats those of an executor that dies meanwhile.

use std::collections::BTreeMap;

use super::driver::Session;
use super::protocol::{ByteBuf, from_bytes};
use super::records::{BlockFiles, Outcome, Report, Stage, Stored, Submission, label};
use super::{ClusterRunner, executor_error};
use crate::accumulator::locked;
use crate::executor::buffer_bytes;
use crate::job::{Job, JobError};
use crate::scheduler::{Failure, Limits, StageId, StagePlan};

pub(super) fn run(
    runner: &ClusterRunner,
    job: &Job,
    session: &mut Session,
    files: &mut BlockFiles,
) -> Outcome {
    let mut run = Run {
        runner,
        job,
        plan: job.plan(),
        session,
        files,
        tasks: BTreeMap::new(),
    };
    let finished = run.run_stages();
    let (mut results, mut counts) = (Vec::new(), Vec::new());
    for task in run.tasks.into_values() {
        results.extend(task.result);
        counts.extend(task.counts);
    }
    Outcome {
        results: finished.map(|()| results),
        counts,
        counters: *locked(&runner.counts),
    }
}

struct Run<'a> {
    runner: &'a ClusterRunner,
    job: &'a Job,
    plan: Vec<StagePlan>,
    session: &'a mut Session,
    files: &'a mut BlockFiles,
    tasks: BTreeMap<(StageId, usize), Task>,
}

#[derive(Default)]
struct Task {
    failures: u32,
    fetch_failures: u32,
    counts: Option<ByteBuf>,
    result: Option<ByteBuf>,
}

impl Run<'_> {
    fn run_stages(&mut self) -> Result<(), JobError> {
        while let Some((stage, partitions)) = self.next_stage() {
            let submission = Submission::Stage(self.describe(stage));
            let reports = self
                .session
                .submit(&submission, &partitions)
                .map_err(executor_error)?;
            self.count_attempts(partitions.len() as u64)?;
            for (partition, report) in partitions.into_iter().zip(reports) {
                let report = match report {
                    Some(bytes) => from_bytes(&bytes).map_err(executor_error)?,
                    None => Err("the executor sent no report: see its output".to_owned()),
                };
                self.accept(stage, partition, report)
                    .map_err(|failure| self.job.error(failure))?;
            }
            for executor in self.session.lost_executors().map_err(executor_error)? {
                locked(&self.runner.counts).workers_lost += 1;
                self.files.retain(|_, file| {
                    file.is_lost |= file.location.executor == executor;
                    file.has_copy || !file.is_lost
                });
            }
        }
        Ok(())
    }

    /// The first stage with missing outputs that the result depends on.
    fn next_stage(&self) -> Option<(StageId, Vec<usize>)> {
        let mut needed = vec![false; self.plan.len()];
        *needed.last_mut()? = true;
        let mut next = None;
        for (number, plan) in self.plan.iter().enumerate().rev() {
            let stage = StageId(number);
            let is_missing = |p: &usize| match self.job.shuffle(stage) {
                Some(shuffle) => !self.files.contains_key(&(Stored::Shuffle(shuffle.0), *p)),
                None => self
                    .tasks
                    .get(&(stage, *p))
                    .is_none_or(|task| task.result.is_none()),
            };
            if needed[number] && (0..plan.tasks).any(|p| is_missing(&p)) {
                for parent in &plan.parents {
                    needed[parent.0] = true;
                }
                next = Some((stage, (0..plan.tasks).filter(is_missing).collect()));
            }
        }
        next
    }

    fn describe(&self, stage: StageId) -> Stage {
        let parents = self.plan[stage.0].parents.iter();
        let shuffles: Vec<u64> = parents
            .filter_map(|parent| Some(self.job.shuffle(*parent)?.0))
            .collect();
        let mut inputs = BlockFiles::new();
        for (key, file) in &*self.files {
            if !matches!(key.0, Stored::Shuffle(shuffle) if !shuffles.contains(&shuffle)) {
                inputs.insert(*key, file.clone());
            }
        }
        Stage {
            step: self.session.steps,
            label: label(self.runner, self.job),
            number: stage.0,
            buffer_bytes: buffer_bytes(self.runner.options.memory_bytes, 1),
            inputs,
        }
    }

    fn count_attempts(&mut self, attempts: u64) -> Result<(), JobError> {
        let mut counts = locked(&self.runner.counts);
        let finished = counts.finished + 1..=counts.finished + attempts;
        counts.attempts += attempts;
        counts.finished += attempts;
        if self
            .runner
            .options
            .lose_worker_at
            .is_some_and(|at| finished.contains(&at))
        {
            counts.workers_lost += 1;
            self.session
                .submit(&Submission::LoseWorker, &[0])
                .map_err(executor_error)?;
        }
        Ok(())
    }

    fn accept(
        &mut self,
        stage: StageId,
        partition: usize,
        report: Result<Report, String>,
    ) -> Result<(), Failure> {
        let task = self.tasks.entry((stage, partition)).or_default();
        let limits = Limits::default();
        let (failures, limit, message) = match report {
            Ok(Report::Done {
                files,
                counts,
                result,
            }) => {
                self.files.extend(files);
                task.counts.get_or_insert(counts);
                task.result = self.job.shuffle(stage).is_none().then_some(result);
                return Ok(());
            }
            Ok(Report::InputLost { executor, cause }) => {
                // The executor's other map outputs are probably lost too; finding each would cost
                // an attempt.
                self.files.retain(|(stored, _), file| {
                    matches!(stored, Stored::Persisted(_)) || file.location.executor != executor
                });
                let message = format!("cannot fetch blocks from {executor}: {cause}");
                (&mut task.fetch_failures, limits.fetch_failures_max, message)
            }
            Err(message) => (&mut task.failures, limits.failures_max, message),
        };
        *failures += 1;
        if *failures < limit {
            return Ok(());
        }
        Err(Failure::Task {
            stage,
            partition,
            failures: *failures,
            message,
        })
    }
}

//! Expresses one batch as a dataset of `rdd`, with a stage for each level of the job graph.
//!
//! A task's messages and its new state leave it in the same shuffle. If `rdd` repeats the task and
//! gets other records, it repeats all later stages too, so the driver sees one consistent result.
//! The dataset refers to no earlier batch, so the lineage never grows.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use chandy_lamport::SnapshotId;
use chandy_lamport::state::stable_hash;
use rdd::partitioner::{Partitioner, PartitionerId};
use rdd::{Context, Rdd, Row};

use super::kept::KeptTasks;
use super::retry::is_outage;
use super::task::{Messages, SharedStorage, Task, TaskInput, TaskState};
use crate::connectors::listing_check::Digests;
use crate::input::News;
use crate::restore::metadata::JobMetadata;
use crate::runtime::activity::{Activity, PATIENCE_MIN};
use crate::runtime::watchdog::{CALL_MAX, Lost, watch};
use crate::{Job, Stopper, TaskError, Time};

/// What the driver sends to the workers for one batch.
#[derive(Clone, Debug, Row)]
pub(super) struct Batch {
    /// The [`Plan::fingerprint`] of the driver.
    pub(super) job: u64,
    /// The snapshot that ends the batch.
    pub(super) snapshot: u64,
    pub(super) reads_max: usize,
    /// The milliseconds since the start of the run.
    pub(super) now: Time,
    /// The listings and the progress of the sources.
    pub(super) news: News,
    pub(super) tasks: Vec<TaskState>,
    /// The listings of the driver, if the source tasks must compare them with their own.
    pub(super) listings: Digests,
}

/// An element of the datasets. Each stage passes on the elements that are not for its tasks.
#[derive(Clone, Debug, Row)]
pub(super) enum Element {
    /// All that one task sends to another. `has_ended` says whether the sender has ended.
    Messages {
        from: usize,
        to: usize,
        messages: Messages,
        has_ended: bool,
    },
    /// The result of a task, for the driver.
    Done {
        task: usize,
        stored: TaskState,
        has_ended: bool,
        mismatches: Digests,
        news: News,
    },
    /// The error of a task. It goes to every task of the next stage, which then does not run.
    Failed { reason: String, is_outage: bool },
}

impl From<TaskError> for Element {
    fn from(error: TaskError) -> Self {
        Self::Failed {
            reason: error.message_with_cause(),
            is_outage: is_outage(&error),
        }
    }
}

/// The part of all batches that each process derives from its own job.
pub(super) struct Plan {
    pub(super) job: Job,
    pub(super) storage: Option<Box<dyn SharedStorage>>,
    /// The stopper of this process. The executors of a cluster do not learn of a stop.
    pub(super) stopper: Stopper,
    kept: KeptTasks,
    /// A hash of the job graph.
    pub(super) fingerprint: u64,
    /// The tasks of each stage, in ascending order. Their inputs come from earlier stages.
    stages: Vec<Vec<usize>>,
}

impl Plan {
    pub(super) fn new(job: Job, storage: Option<Box<dyn SharedStorage>>, stopper: Stopper) -> Self {
        // The tasks are in topological order, so the levels of a task's senders are known.
        let (mut levels, mut stages) = (Vec::new(), vec![Vec::new()]);
        for task in 0..job.tasks() {
            let links = job.node(task).inputs.iter();
            let level = links.map(|&link| levels[job.links()[link].from] + 1).max();
            let level: usize = level.unwrap_or(0);
            levels.push(level);
            stages.resize(stages.len().max(level + 1), Vec::new());
            stages[level].push(task);
        }
        let graph = JobMetadata::from_job(&job).to_bytes();
        Self {
            fingerprint: stable_hash(&(graph, job.key_groups().count())),
            job,
            storage,
            stopper,
            kept: KeptTasks::default(),
            stages,
        }
    }

    pub(super) fn task(&self, index: usize) -> Task<'_> {
        Task {
            job: &self.job,
            index,
            storage: self.storage.as_deref(),
        }
    }

    /// Returns the dataset of a batch. It has a [`Element::Done`] for each task, unless one fails.
    pub(super) fn dataset(self: &Arc<Self>, context: &Context, batch: Batch) -> Rdd<Element> {
        let batch = Arc::new(batch);
        let mut elements = context.generate(self.stages[0].len().max(1), |_| None);
        for (stage, tasks) in self.stages.iter().enumerate() {
            if stage > 0 {
                elements = elements.partition_by(Arc::new(ByIndex(tasks.len())));
            }
            let (plan, batch) = (self.clone(), batch.clone());
            elements = elements.map_partitions_with_index(move |partition, elements| {
                let elements = elements.map(|(_, element)| element).collect();
                let elements = match plan.stages[stage].get(partition) {
                    Some(&task) => plan.watch_task(&batch, task, elements),
                    None => elements,
                };
                plan.route(stage + 1, elements)
            });
        }
        elements.values()
    }

    /// Like [`run_task`](Self::run_task), but gives the task up if one of its functions hangs. That
    /// is safe, because a task changes no output.
    fn watch_task(
        self: &Arc<Self>,
        batch: &Arc<Batch>,
        task: usize,
        elements: Vec<Element>,
    ) -> Vec<Element> {
        let limit = || {
            if self.stopper.is_stopped() {
                PATIENCE_MIN
            } else {
                CALL_MAX
            }
        };
        let plan = self.clone();
        let batch = batch.clone();
        let work = move |activity: &Activity| plan.run_task(&batch, task, elements, activity);
        self.watch("task", limit, work).unwrap_or_else(|error| {
            vec![Element::Failed {
                reason: error.message_with_cause(),
                // A run that is stopped during an outage ends without an error.
                is_outage: self.stopper.is_stopped(),
            }]
        })
    }

    /// Runs `work` on a thread that is left behind if a call lasts for what `limit` returns.
    pub(super) fn watch<R: Send + 'static>(
        &self,
        name: &str,
        limit: impl Fn() -> Duration,
        work: impl FnOnce(&Activity) -> R + Send + 'static,
    ) -> Result<R, TaskError> {
        watch(name, limit, work).map_err(|lost| match lost {
            Lost::Panicked(panic) => resume_unwind(panic),
            lost => lost.into_error(&self.job),
        })
    }

    /// Runs a task on its elements. Returns its results, and the elements that are for others.
    fn run_task(
        &self,
        batch: &Batch,
        task: usize,
        elements: Vec<Element>,
        activity: &Activity,
    ) -> Vec<Element> {
        if batch.job != self.fingerprint {
            let text = "a worker has built another job than the driver. Get values that differ \
                        between processes from rdd::Context::on_driver";
            return vec![Element::Failed {
                reason: text.into(),
                is_outage: false,
            }];
        }
        let (mut inputs, mut ended, mut others) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
        for element in elements {
            match element {
                Element::Failed { .. } => return vec![element],
                Element::Messages {
                    from,
                    to,
                    messages,
                    has_ended,
                } if to == task => {
                    inputs.insert(from, messages);
                    ended.extend(has_ended.then_some(from));
                }
                _ => others.push(element),
            }
        }
        let (node, links) = (self.job.node(task), self.job.links());
        let mut senders = node.inputs.iter().map(|&link| links[link].from);
        let output = self.task(task).run(TaskInput {
            news: batch.news.clone(),
            kept: &self.kept,
            activity,
            stored: &batch.tasks[task],
            snapshot: SnapshotId(batch.snapshot),
            messages: inputs.into_values().flatten().collect(),
            has_ended: senders.all(|from| ended.contains(&from)),
            reads_max: batch.reads_max,
            now: batch.now,
        });
        let mut listings = batch.listings.clone();
        listings.retain(|operator, _| *operator == node.id.operator);
        let compare = || self.job.listing_checks.mismatches(listings);
        let (output, mismatches) = match (output, self.task(task).call(activity, compare)) {
            (Ok(output), Ok(mismatches)) => (output, mismatches),
            (Err(error), _) | (_, Err(error)) => return vec![error.into()],
        };
        let (mut sent, has_ended) = (BTreeMap::<_, Messages>::new(), output.has_ended);
        if has_ended {
            sent.extend(
                node.outputs
                    .iter()
                    .map(|&link| (links[link].to, Vec::new())),
            );
        }
        for (channel, message) in output.messages {
            let link = links[node.outputs[channel]];
            sent.entry(link.to).or_default().push((link.input, message));
        }
        others.extend(sent.into_iter().map(|(to, messages)| Element::Messages {
            from: task,
            to,
            messages,
            has_ended,
        }));
        others.push(Element::Done {
            task,
            stored: output.stored,
            has_ended,
            mismatches,
            news: output.news,
        });
        others
    }

    /// Pairs each element with its partition in `stage`. After the last stage, that is always 0.
    fn route(&self, stage: usize, elements: Vec<Element>) -> Vec<(usize, Element)> {
        let tasks = self.stages.get(stage).map_or(&[0][..], Vec::as_slice);
        let mut routed = Vec::new();
        for element in elements {
            match element {
                Element::Messages { to: task, .. } | Element::Done { task, .. } => {
                    let partition = tasks.binary_search(&task);
                    routed.push((partition.unwrap_or(task % tasks.len()), element));
                }
                Element::Failed { .. } => {
                    routed.extend((0..tasks.len()).map(|p| (p, element.clone())));
                }
            }
        }
        routed
    }
}

/// A partitioner whose keys are the indices of its partitions.
struct ByIndex(usize);

impl Partitioner<usize> for ByIndex {
    fn partitions(&self) -> usize {
        self.0
    }

    fn partition(&self, index: &usize) -> usize {
        *index
    }

    fn id(&self) -> PartitionerId {
        PartitionerId {
            kind: "index".into(),
            partitions: self.0,
            digest: 0,
        }
    }
}

//! Simulates a job with a source, two counters with incremental state, and a sink. Checks that the
//! output is exactly-once despite crashes.

use std::collections::{BTreeMap, VecDeque};
use std::string::String;
use std::vec;
use std::vec::Vec;

use super::random::Random;
use crate::manifest::{File, Part, Task};
use crate::recovery::plan;
use crate::{
    Action, Coordinator, Event, KeyGroups, Manifest, MemoryStorage, Schedule, SnapshotId, Storage,
    Time, recover,
};

/// A violated guarantee.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobViolation {
    /// The sink commits records twice, or leaves some out.
    #[error("the output reaches {output}, but {start} to {end} is committed")]
    Output {
        /// The stream position at which the committed output ends.
        output: u64,
        /// The start of the transaction.
        start: u64,
        /// The end of the transaction.
        end: u64,
    },
    /// The source does not resume where the committed output ends.
    #[error("the output reaches {output}, but the job continues from {position}")]
    Position {
        /// The stream position at which the committed output ends.
        output: u64,
        /// The position at which the source continues.
        position: u64,
    },
    /// Recovery did not find a snapshot that had completed.
    #[error("snapshot {wanted} is complete, but {found} was found")]
    Lost {
        /// The newest snapshot that was reported to a task as complete.
        wanted: u64,
        /// The ID of the recovered snapshot, or 0 if none was found.
        found: u64,
    },
    /// A counter's state could not be restored correctly from this snapshot.
    #[error("the state of snapshot {0} is wrong")]
    State(u64),
}

/// Statistics of a simulated job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobOutcome {
    /// Snapshots completed.
    pub completed: u64,
    /// Number of crashes that the job recovered from.
    pub recovered: u64,
    /// Number of damaged snapshots that recovery skipped.
    pub skipped: u64,
    /// Number of times that a task was told to take a full snapshot.
    pub rebased: u64,
}

/// Simulates a job for a few thousand random events.
///
/// # Errors
///
/// Returns the first violated guarantee.
pub fn run_job(schedule: &Schedule, seed: u64) -> Result<JobOutcome, JobViolation> {
    let mut job = Job::new(schedule, seed);
    for _ in 0..EVENTS_PER_RUN {
        job.run_random_event()?;
    }
    job.crash()?;
    Ok(job.outcome)
}

/// The state of a task.
#[derive(Debug, Default)]
struct Worker {
    /// Coordinator messages that the task has not received yet.
    control: VecDeque<Action>,
    /// Maps each snapshot ID to the task's state files and the stream position at which the
    /// snapshot was taken.
    parts: BTreeMap<u64, (Vec<File>, u64)>,
    /// The state files and stream position that the next incremental snapshot builds on.
    base: (Vec<File>, u64),
    /// The ranges of stream positions that the sink has prepared but not yet committed.
    prepared: Vec<(u64, u64)>,
}

struct Job {
    schedule: Schedule,
    random: Random,
    now: Time,
    coordinator: Coordinator,
    storage: MemoryStorage,
    workers: Vec<Worker>,
    /// The parts that tasks have yet to write, as (task index, snapshot ID, stream position).
    pending_parts: Vec<(usize, SnapshotId, u64)>,
    /// Manifests that are still to be written.
    pending_manifests: Vec<(SnapshotId, String, Vec<u8>)>,
    position: u64,
    output: u64,
    newest_notified: u64,
    outcome: JobOutcome,
}

impl Job {
    fn new(schedule: &Schedule, seed: u64) -> Self {
        Self {
            schedule: schedule.clone(),
            random: Random::new(seed),
            now: 0,
            coordinator: coordinator(schedule, None, SnapshotId::default(), 0),
            storage: MemoryStorage::default(),
            workers: (0..TASKS.len()).map(|_| Worker::default()).collect(),
            pending_parts: Vec::new(),
            pending_manifests: Vec::new(),
            position: 0,
            output: 0,
            newest_notified: 0,
            outcome: JobOutcome::default(),
        }
    }

    fn run_random_event(&mut self) -> Result<(), JobViolation> {
        match self.random.below(40) {
            0..10 => self.position += 1,
            10..15 => {
                self.now += 1;
                self.dispatch(Event::Tick);
            }
            15..28 => self.snapshot_task()?,
            28..32 => self.write(),
            32..37 => self.deliver_control_message()?,
            37 => {
                let oldest = self.coordinator.in_progress().next();
                if let Some(id) = oldest {
                    self.dispatch(Event::Declined(id));
                }
            }
            38 => self.dispatch(Event::Trigger),
            _ => {
                if self.random.below(8) == 0 {
                    self.crash()?;
                }
            }
        }
        Ok(())
    }

    fn dispatch(&mut self, event: Event) {
        self.coordinator.step(self.now, event);
        let actions: Vec<_> = self.coordinator.actions().collect();
        for action in actions {
            self.execute(action);
        }
    }

    fn execute(&mut self, action: Action) {
        match action {
            Action::Initiate(id) => {
                let all = 0..TASKS.len();
                self.pending_parts
                    .extend(all.map(|task| (task, id, self.position)));
            }
            Action::Abort(aborted) => self.pending_parts.retain(|(_, id, _)| *id != aborted),
            Action::Write { id, name, bytes } => self.pending_manifests.push((id, name, bytes)),
            Action::Completed(_) => {
                for worker in &mut self.workers {
                    worker.control.push_back(action.clone());
                }
            }
            Action::Rebase(task) => {
                self.outcome.rebased += 1;
                let task_index = TASKS.iter().position(|of| *of == task).unwrap_or(0);
                self.workers[task_index].control.push_back(action);
            }
            Action::Delete(name) => {
                let Ok(()) = self.storage.delete(&name);
            }
        }
    }

    /// Makes a random task write and acknowledge its part of a snapshot.
    fn snapshot_task(&mut self) -> Result<(), JobViolation> {
        if self.pending_parts.is_empty() {
            return Ok(());
        }
        let any = self.pending_parts[self.random.below(self.pending_parts.len())].0;
        // Each task takes its snapshots in order, so pick the task's oldest pending part.
        let index = self
            .pending_parts
            .iter()
            .position(|(task_index, ..)| *task_index == any);
        let (task_index, id, position) = self.pending_parts.remove(index.unwrap_or(0));
        let is_full = self.random.below(4) == 0;
        let mut part = Part {
            groups: groups().range(
                TASKS[task_index].subtask,
                if (1..3).contains(&task_index) { 2 } else { 1 },
            ),
            ..Part::default()
        };
        match task_index {
            SOURCE_INDEX => part.cursor = position.to_le_bytes().to_vec(),
            SINK_INDEX => {
                let worker = &mut self.workers[SINK_INDEX];
                let start = worker.prepared.last().map_or(self.output, |(_, end)| *end);
                if position > start {
                    worker.prepared.push((start, position));
                }
                let upto = worker.prepared.iter().filter(|(_, end)| *end <= position);
                part.transactions = upto.flat_map(|(a, b)| encode(*a, *b)).collect();
            }
            _ => part.state = self.write_state_file(task_index, id, position, is_full),
        }
        let state = (part.state.clone(), position);
        self.workers[task_index].parts.insert(id.0, state);
        let task = TASKS[task_index];
        self.dispatch(Event::Acknowledged { task, id, part });
        Ok(())
    }

    fn write_state_file(
        &mut self,
        task_index: usize,
        id: SnapshotId,
        position: u64,
        is_full: bool,
    ) -> Vec<File> {
        let (mut files, from) = if is_full {
            (Vec::new(), 0)
        } else {
            self.workers[task_index].base.clone()
        };
        if from == 0 {
            files.clear();
        }
        let bytes = encode(from, position);
        let name = File::state_name(TASKS[task_index], id, 0);
        let Ok(()) = self.storage.put(&name, &bytes);
        files.push(File::of(name, id, &bytes));
        files
    }

    fn write(&mut self) {
        if self.pending_manifests.is_empty() {
            return;
        }
        let (id, name, bytes) = self.pending_manifests.swap_remove(0);
        if self.random.below(8) == 0 {
            self.write_torn(&name, &bytes);
            self.dispatch(Event::NotWritten(id));
        } else {
            let Ok(()) = self.storage.put(&name, &bytes);
            let before = self.coordinator.retained().map(|m| m.id).max();
            self.dispatch(Event::Written(id));
            let after = self.coordinator.retained().map(|m| m.id).max();
            self.outcome.completed += u64::from(after > before);
        }
    }

    /// Simulates a torn write by truncating the file or flipping a bit.
    fn write_torn(&mut self, name: &str, bytes: &[u8]) {
        let mut torn = bytes.to_vec();
        if self.random.below(2) == 0 {
            torn.truncate(self.random.below(bytes.len()));
        } else {
            let index = self.random.below(bytes.len());
            torn[index] ^= 1;
        }
        let Ok(()) = self.storage.put(name, &torn);
    }

    fn deliver_control_message(&mut self) -> Result<(), JobViolation> {
        let task_index = self.random.below(TASKS.len());
        match self.workers[task_index].control.pop_front() {
            Some(Action::Completed(id)) => {
                self.newest_notified = self.newest_notified.max(id.0);
                let Some((files, position)) = self.workers[task_index].parts.get(&id.0).cloned()
                else {
                    return Ok(());
                };
                if task_index == SINK_INDEX {
                    return self.commit(position);
                }
                self.workers[task_index].base = (files, position);
            }
            Some(Action::Rebase(_)) => self.workers[task_index].base = (Vec::new(), 0),
            _ => {}
        }
        Ok(())
    }

    fn commit(&mut self, position: u64) -> Result<(), JobViolation> {
        let prepared = core::mem::take(&mut self.workers[SINK_INDEX].prepared);
        for (start, end) in prepared {
            if end > position {
                self.workers[SINK_INDEX].prepared.push((start, end));
            } else {
                self.publish(start, end)?;
            }
        }
        Ok(())
    }

    fn publish(&mut self, start: u64, end: u64) -> Result<(), JobViolation> {
        if start != self.output {
            let output = self.output;
            return Err(JobViolation::Output { output, start, end });
        }
        self.output = end;
        Ok(())
    }

    /// Simulates a crash. Discards all in-memory state, and restores the job from the storage.
    fn crash(&mut self) -> Result<(), JobViolation> {
        for (_, name, bytes) in core::mem::take(&mut self.pending_manifests) {
            match self.random.below(3) {
                0 => self.write_torn(&name, &bytes),
                1 => {
                    let Ok(()) = self.storage.put(&name, &bytes);
                }
                _ => {}
            }
        }
        let Ok(recovered) = recover(&self.storage, &self.schedule);
        self.outcome.recovered += 1;
        self.outcome.skipped += u64::try_from(recovered.skipped.len()).unwrap_or(0);
        let found = recovered
            .manifest
            .as_ref()
            .map_or(0, |manifest| manifest.id);
        if found < self.newest_notified {
            let wanted = self.newest_notified;
            return Err(JobViolation::Lost { wanted, found });
        }
        let Ok(names) = self.storage.names();
        for name in recovered.obsolete_files(&names) {
            let Ok(()) = self.storage.delete(name);
        }
        self.workers = (0..TASKS.len()).map(|_| Worker::default()).collect();
        self.pending_parts.clear();
        self.position = 0;
        if let Some(manifest) = &recovered.manifest {
            self.restore(manifest)?;
        }
        if self.output != self.position {
            let (output, position) = (self.output, self.position);
            return Err(JobViolation::Position { output, position });
        }
        self.coordinator =
            coordinator(&self.schedule, recovered.manifest, recovered.last, self.now);
        Ok(())
    }

    fn restore(&mut self, manifest: &Manifest) -> Result<(), JobViolation> {
        let violation = JobViolation::State(manifest.id);
        let operators = BTreeMap::from([(0, 1), (1, 2), (2, 1)]);
        let restores = plan(manifest, &self.schedule, groups(), &operators);
        let restores = restores.map_err(|_| violation.clone())?;
        let cursor = restores.first().and_then(|restore| restore.cursors.first());
        let cursor = cursor.and_then(|bytes| bytes.first_chunk());
        self.position = u64::from_le_bytes(*cursor.ok_or_else(|| violation.clone())?);
        for restore in &restores[1..3] {
            let files = restore.state.iter().flat_map(|part| &part.state);
            let mut covered = 0;
            for file in files {
                let Ok(bytes) = self.storage.read(&file.name);
                match decode(&bytes.unwrap_or_default())[..] {
                    [(start, end)] if start == covered => covered = end,
                    _ => return Err(violation),
                }
            }
            if covered != self.position {
                return Err(violation);
            }
        }
        for (start, end) in restores[SINK_INDEX]
            .commit
            .iter()
            .flat_map(|bytes| decode(bytes))
        {
            // Skip transactions that were already committed before the crash.
            if end > self.output {
                self.publish(start, end)?;
            }
        }
        Ok(())
    }
}

fn coordinator(
    schedule: &Schedule,
    retained: Option<Manifest>,
    last: SnapshotId,
    now: Time,
) -> Coordinator {
    Coordinator::new(schedule.clone(), groups(), TASKS, retained, last, now)
}

fn groups() -> KeyGroups {
    KeyGroups::new(8).unwrap_or_else(|| unreachable!("8 is allowed"))
}

fn encode(start: u64, end: u64) -> Vec<u8> {
    let mut bytes = vec![];
    bytes.extend(start.to_le_bytes());
    bytes.extend(end.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Vec<(u64, u64)> {
    let (words, _) = bytes.as_chunks();
    let words: Vec<_> = words.iter().map(|word| u64::from_le_bytes(*word)).collect();
    words
        .as_chunks::<2>()
        .0
        .iter()
        .map(|pair| (pair[0], pair[1]))
        .collect()
}

const TASKS: [Task; 4] = [task(0, 0), task(1, 0), task(1, 1), task(2, 0)];
const SOURCE_INDEX: usize = 0;
const SINK_INDEX: usize = 3;
const EVENTS_PER_RUN: usize = 2_000;

const fn task(operator: u32, subtask: u32) -> Task {
    Task { operator, subtask }
}

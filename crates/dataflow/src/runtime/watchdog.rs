//! Runs calls of tasks on threads of their own, so that one that hangs cannot hold up the run.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::Stopper;
use super::activity::{Activity, HungCall};
use crate::{Job, TaskError};

/// The reason why a thread has no result.
#[derive(Debug)]
pub(super) enum Lost {
    NotStarted(io::Error),
    #[cfg_attr(
        not(feature = "micro-batch"),
        expect(dead_code, reason = "only it resumes a panic")
    )]
    Panicked(Box<dyn Any + Send>),
    Hung(HungCall),
}

impl Lost {
    pub(super) fn into_error(self, job: &Job) -> TaskError {
        match self {
            Self::NotStarted(error) => TaskError::io("starting a worker")(error),
            Self::Panicked(_) => TaskError::Panicked,
            Self::Hung(call) => call.into_error(job),
        }
    }
}

/// Runs `work` on a thread called `name`. Returns its result, unless one of its calls lasts for
/// what `limit` returns by then.
pub(super) fn watch<R: Send + 'static>(
    name: &str,
    limit: impl Fn() -> Duration,
    work: impl FnOnce(&Activity) -> R + Send + 'static,
) -> Result<R, Lost> {
    watch_all(name, vec![work], |_| limit(), |_| {}).remove(0)
}

/// Like [`watch`], for threads that depend on each other. `on_loss` must make the others end, or
/// continue without the lost one. Both functions get the index of a thread.
pub(super) fn watch_all<R: Send + 'static>(
    name: &str,
    works: Vec<impl FnOnce(&Activity) -> R + Send + 'static>,
    limit: impl Fn(usize) -> Duration,
    on_loss: impl Fn(usize),
) -> Vec<Result<R, Lost>> {
    let (sender, ended) = mpsc::channel();
    let mut activities = Vec::new();
    for (index, work) in works.into_iter().enumerate() {
        let activity = Arc::new(Activity::default());
        activities.push(activity.clone());
        let own_sender = sender.clone();
        // A send fails only if the thread was left behind.
        let started = thread::Builder::new()
            .name(format!("{name} {index}"))
            .spawn(move || {
                let result = catch_unwind(AssertUnwindSafe(|| work(&activity)));
                _ = own_sender.send((index, result.map_err(Lost::Panicked)));
            });
        if let Err(error) = started {
            _ = sender.send((index, Err(Lost::NotStarted(error))));
        }
    }
    let mut results = Vec::from_iter(activities.iter().map(|_| None));
    while results.iter().any(Option::is_none) {
        let find_hung = || {
            let mut running = (0..results.len()).filter(|index| results[*index].is_none());
            running.find_map(|index| {
                let call = activities[index].hung_call(limit(index))?;
                Some((index, Err(Lost::Hung(call))))
            })
        };
        let Some((index, result)) = ended.recv_timeout(CHECK_INTERVAL).ok().or_else(find_hung)
        else {
            continue;
        };
        if result.is_err() {
            on_loss(index);
        }
        results[index].get_or_insert(result);
    }
    results.into_iter().flatten().collect()
}

/// Returns the longest call of a thread that may write to an output.
pub(super) fn call_limit(stopper: &Stopper) -> Duration {
    if stopper.is_stopped() {
        STOP_PATIENCE
    } else {
        CALL_MAX
    }
}

/// Runs a step that borrows the storage, and so cannot be left behind. Warns while it lasts.
pub(super) fn warn_if_slow<R>(what: &str, step: impl FnOnce() -> R) -> R {
    let started_at = Instant::now();
    let (running, has_ended) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            while has_ended.recv_timeout(WARNING_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                warn_of_wait(what, started_at);
            }
        });
        let _running = running;
        step()
    })
}

pub(super) fn warn_of_wait(what: &str, since: Instant) {
    let seconds = since.elapsed().as_secs();
    log::warn!("the job has waited for {what} for {seconds} s");
}

/// The longest call of a task. It exceeds the time that the connectors wait for a server.
pub(super) const CALL_MAX: Duration = Duration::from_secs(600);
/// The longest call after a stop. It is what `Continuous` waits by default.
const STOP_PATIENCE: Duration = Duration::from_secs(60);
pub(super) const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_call_that_does_not_return_is_given_up() {
        let (_never, waiting) = mpsc::channel::<()>();
        let hangs = move |activity: &Activity| activity.call(0, Instant::now(), || waiting.recv());
        assert!(matches!(
            watch("test", || Duration::ZERO, hangs),
            Err(Lost::Hung(_))
        ));
        let returns = |activity: &Activity| activity.call(0, Instant::now(), || 7);
        assert_eq!(watch("test", || CALL_MAX, returns).unwrap(), 7);
    }

    #[test]
    fn other_threads_learn_of_a_loss() {
        let (_never, for_ever) = mpsc::channel();
        let (losses, until_loss) = mpsc::channel();
        let work = |waiting: mpsc::Receiver<usize>| {
            move |activity: &Activity| activity.call(0, Instant::now(), || waiting.recv())
        };
        let limit = |index| [CALL_MAX, Duration::ZERO][index];
        let on_loss = |index| losses.send(index).unwrap();
        let results = watch_all(
            "test",
            vec![work(until_loss), work(for_ever)],
            limit,
            on_loss,
        );
        assert!(matches!(results[..], [Ok(Ok(1)), Err(Lost::Hung(_))]));
    }
}

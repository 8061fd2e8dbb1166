//! What the tasks of a source share during a run: one lister, and their progress.
//!
//! None of it is in snapshots. Each run rebuilds it from the state that the tasks have restored.
//! The lister runs in the coordinating process, and the runtime carries [`News`] between that
//! process and the others. Delayed news only delays the watermark.

pub(crate) mod fingerprint;
pub(crate) mod lister;
pub(crate) mod recognition;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::input::lister::{Lister, Listing, RestoredSplits};
use crate::time::split::LatestRecord;
use crate::{TaskError, Time};

/// The shared state of each source of a job, by the index of its operator.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inputs(Arc<BTreeMap<u32, Arc<SharedInput>>>);

/// The state that the tasks of one source share.
#[derive(Default)]
pub(crate) struct SharedInput {
    name: String,
    /// Whether the lister runs in another process.
    is_remote: bool,
    /// Only this lock is held during a listing, so the other tasks keep reading.
    lister: Mutex<Option<Lister>>,
    restored: Mutex<BTreeMap<u32, RestoredSplits>>,
    listing: Mutex<Option<Arc<Listing>>>,
    has_first_cursors: AtomicBool,
    progress: Mutex<Progress>,
}

/// What the tasks of a source have reported. It only grows, so reports merge in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "micro-batch", derive(rdd::Row))]
pub(crate) struct Progress {
    /// Whether the source says that it never ends.
    pub(crate) is_endless: bool,
    /// Whether the source lists its splits only once in a run.
    pub(crate) lists_once: bool,
    pub(crate) has_several_splits: bool,
    /// The latest record that any task has read.
    pub(crate) latest: Option<LatestRecord>,
    /// The tasks that have read all splits of a source that ends.
    pub(crate) finished_tasks: BTreeSet<u32>,
}

#[cfg(any(feature = "processes", feature = "micro-batch"))]
impl Progress {
    fn merge(&mut self, other: Self) {
        self.is_endless |= other.is_endless;
        self.lists_once |= other.lists_once;
        self.has_several_splits |= other.has_several_splits;
        self.latest = self.latest.max(other.latest);
        self.finished_tasks.extend(other.finished_tasks);
    }
}

impl Inputs {
    /// Creates the state of these sources, for the process in which their listers run.
    pub(crate) fn new<'a>(sources: impl Iterator<Item = (u32, &'a str)>) -> Self {
        let inputs = sources.map(|(source, name)| (source, SharedInput::new(name, false)));
        Self(Arc::new(inputs.collect()))
    }

    /// Returns the name of one of these sources that never ends.
    pub(crate) fn find_endless(&self, sources: &BTreeSet<usize>) -> Option<&str> {
        let mut inputs = self.among(sources);
        let endless = inputs.find(|input| input.progress().is_endless)?;
        Some(&endless.name)
    }

    /// Warns that the source `paused`, which has ended, may hold back one that never does.
    pub(crate) fn warn_if_pause_is_endless(&self, paused: &str) {
        // `MicroBatch` gets here in each batch.
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        let mut inputs = self.0.values();
        if let Some(endless) = inputs.find(|input| input.progress().is_endless)
            && !HAS_WARNED.swap(true, Ordering::Relaxed)
        {
            log::warn!(
                "source \"{paused}\" has ended, but under Job::pause_at_end it holds back the \
                 watermark until the next run. No window or timer fires where it meets \"{}\", \
                 which never ends. Follow both sources, or remove the pause",
                endless.name
            );
        }
    }

    /// Returns whether all these sources are known to end. A plain [`Source`](crate::Source) need
    /// not say that it is unbounded, so only one that lists its splits once counts.
    pub(crate) fn are_finite(&self, sources: &BTreeSet<usize>) -> bool {
        let listed_once = self.among(sources).filter(|it| it.progress().lists_once);
        listed_once.count() == sources.len() && self.find_endless(sources).is_none()
    }

    /// Returns whether any source has chosen the positions at which a new job begins.
    #[cfg(feature = "threads")]
    pub(crate) fn have_first_cursors(&self) -> bool {
        self.0
            .values()
            .any(|input| input.has_first_cursors.load(Ordering::Relaxed))
    }

    pub(crate) fn has_several_splits(&self, sources: &BTreeSet<usize>) -> bool {
        let mut inputs = self.among(sources);
        inputs.any(|input| input.progress().has_several_splits)
    }

    fn among(&self, sources: &BTreeSet<usize>) -> impl Iterator<Item = &Arc<SharedInput>> {
        let sources = sources.iter();
        sources.filter_map(|source| self.of(u32::try_from(*source).ok()?))
    }

    /// Returns `None` if the runtime has not connected the tasks of the job's sources.
    pub(crate) fn of(&self, source: u32) -> Option<&Arc<SharedInput>> {
        self.0.get(&source)
    }
}

impl SharedInput {
    fn new(name: &str, is_remote: bool) -> Arc<Self> {
        Arc::new(Self {
            name: name.into(),
            is_remote,
            ..Self::default()
        })
    }

    /// Registers what a task has restored. All tasks do so before the first listing.
    pub(crate) fn join(&self, task: u32, splits: RestoredSplits, lister: impl FnOnce() -> Lister) {
        self.restored.lock().insert(task, splits);
        if !self.is_remote {
            self.lister.lock().get_or_insert_with(lister);
        }
    }

    pub(crate) fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock()
    }

    /// Returns the newest listing. If the lister runs in this process, it first lists the splits
    /// unless it has done so before and its interval has not passed at `now`.
    pub(crate) fn listing(&self, now: Time) -> Result<Option<Arc<Listing>>, TaskError> {
        let has_listing = self.listing.lock().is_some();
        let lister = if has_listing {
            self.lister.try_lock()
        } else {
            Some(self.lister.lock())
        };
        if let Some(mut lister) = lister
            && let Some(lister) = lister.as_mut()
            && lister.is_due(now)
        {
            self.list(lister)?;
        }
        Ok(self.listing.lock().clone())
    }

    fn list(&self, lister: &mut Lister) -> Result<(), TaskError> {
        lister.restore(std::mem::take(&mut self.restored.lock()));
        // This must be read before the listing begins. See `Listing::floor`.
        let floor = self.progress().latest;
        let listing = lister.list(floor)?;
        self.progress().has_several_splits |= listing.splits.len() > 1;
        let has_first_cursors = listing.number == 1 && listing.has_first_cursors();
        *self.listing.lock() = Some(Arc::new(listing));
        self.has_first_cursors
            .fetch_or(has_first_cursors, Ordering::Relaxed);
        Ok(())
    }
}

/// What one process tells another about each source.
#[cfg(any(feature = "processes", feature = "micro-batch"))]
pub(crate) type News = BTreeMap<u32, (Progress, Option<Listing>)>;

/// The progress and the number of the listing that another process has been told, for each source.
#[cfg(any(feature = "processes", feature = "micro-batch"))]
#[derive(Default)]
pub(crate) struct Told(BTreeMap<u32, (Progress, Option<u64>)>);

/// What each task of each source has restored.
#[cfg(feature = "processes")]
pub(crate) type Restored = BTreeMap<u32, BTreeMap<u32, RestoredSplits>>;

#[cfg(any(feature = "processes", feature = "micro-batch"))]
impl Inputs {
    /// Creates empty state of the same sources, for a process in which their listers do not run.
    pub(crate) fn remote(&self) -> Self {
        let inputs = self.0.iter();
        let inputs = inputs.map(|(source, input)| (*source, SharedInput::new(&input.name, true)));
        Self(Arc::new(inputs.collect()))
    }

    /// Lists the splits of all sources, whether or not that is due.
    #[cfg(feature = "processes")]
    pub(crate) fn list(&self) -> Result<(), TaskError> {
        self.0
            .keys()
            .try_for_each(|source| self.list_source(*source))
    }

    /// Lists the splits of one source, whether or not that is due.
    pub(crate) fn list_source(&self, source: u32) -> Result<(), TaskError> {
        if let Some(input) = self.of(source)
            && let Some(lister) = &mut *input.lister.lock()
        {
            input.list(lister)?;
        }
        Ok(())
    }

    /// Returns what another process has not been `told` yet, and counts it as told.
    pub(crate) fn news(&self, told: &mut Told) -> News {
        let mut news = News::new();
        for (source, input) in self.0.iter() {
            let progress = input.progress().clone();
            let listing = input.listing.lock().clone().filter(|_| !input.is_remote);
            let current = (progress.clone(), listing.as_ref().map(|it| it.number));
            let before = told.0.insert(*source, current.clone()).unwrap_or_default();
            if before != current {
                let new_listing = listing.filter(|_| before.1 != current.1);
                news.insert(*source, (progress, new_listing.map(Arc::unwrap_or_clone)));
            }
        }
        news
    }

    pub(crate) fn receive(&self, news: News) {
        for (source, (progress, listing)) in news {
            let Some(input) = self.of(source) else {
                continue;
            };
            input.progress().merge(progress);
            if let Some(listing) = listing {
                *input.listing.lock() = Some(Arc::new(listing));
            }
        }
    }

    /// Removes and returns what the tasks of this process have restored.
    #[cfg(feature = "processes")]
    pub(crate) fn take_restored(&self) -> Restored {
        let take = |input: &SharedInput| std::mem::take(&mut *input.restored.lock());
        let inputs = self.0.iter();
        inputs.map(|(source, it)| (*source, take(it))).collect()
    }

    /// Registers what the tasks of another process have restored.
    #[cfg(feature = "processes")]
    pub(crate) fn add_restored(&self, restored: Restored) {
        for (source, tasks) in restored {
            if let Some(input) = self.of(source) {
                input.restored.lock().extend(tasks);
            }
        }
    }
}

impl fmt::Debug for SharedInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.progress.fmt(f)
    }
}

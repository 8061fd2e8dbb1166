//! The builder of a job's graph.

pub(crate) mod keyed_stream;
pub(crate) mod stream;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use chandy_lamport::KeyGroups;

use crate::body::metrics::Metered;
use crate::connectors::listing_check::{ListingCheck, ListingChecks};
use crate::connectors::source::{Source, SourceBody};
use crate::connectors::split_source::{SplitBody, awaits_finite_splits};
use crate::job::{Job, Vertex};
use crate::operators::stream_time::StreamTime;
use crate::program::stream::{ChainBuilder, OpenVertex};
use crate::time::timing::Clock;
use crate::{Backend, Record, SplitSource, Stream, Time, Timing};

/// The builder of a streaming job.
///
/// Create streams with [`timed_source`](Self::timed_source), or with
/// [`split_source`](Self::split_source) if they need no event time. Transform them, end each with
/// [`Stream::write_to`], and then call [`job`](Self::job). See the [crate example](crate).
#[derive(Clone, Debug)]
pub struct Program {
    pub(crate) groups: KeyGroups,
    backend: Backend,
    /// The vertices of the graph. A slot is reserved when an operator chain starts and filled when
    /// the chain ends, so upstream vertices always have lower indices.
    vertices: Rc<RefCell<Vec<Option<Vertex>>>>,
    /// The clock that limits event time, if there is one.
    clock: Rc<RefCell<Option<Clock>>>,
    /// Maps the vertex of a source to an operator that emits nothing before that source ends.
    awaited_sources: Rc<RefCell<BTreeMap<usize, String>>>,
    /// The vertices of the sources whose event time reacts to periods without records.
    idling_sources: Rc<RefCell<BTreeSet<usize>>>,
    listing_checks: Rc<RefCell<ListingChecks>>,
}

impl Program {
    /// Creates an empty program. Keys are hashed into the key groups `groups`. State is assigned to
    /// tasks in whole groups, so the number of groups limits the useful parallelism.
    #[must_use]
    pub fn new(groups: KeyGroups) -> Self {
        Self {
            groups,
            backend: Backend::default(),
            vertices: Rc::default(),
            clock: Rc::default(),
            awaited_sources: Rc::default(),
            idling_sources: Rc::default(),
            listing_checks: Rc::default(),
        }
    }

    /// Sets the storage of the program's keyed state; the default is memory.
    #[must_use]
    pub fn with_state(self, backend: Backend) -> Self {
        Self { backend, ..self }
    }

    /// Adds a source with `tasks` parallel tasks. Each task calls `open` with its index, and emits
    /// batches of at most `batch` records. `name` identifies the source's position in snapshots.
    ///
    /// The tasks must read different records, and their number cannot change between runs. Prefer
    /// [`split_source`](Self::split_source) for an input that has splits.
    ///
    /// # Panics
    ///
    /// Panics if `tasks` is 0.
    pub fn source<S>(
        &self,
        name: &str,
        tasks: u32,
        batch: usize,
        open: impl Fn(u32) -> S + Send + Sync + 'static,
    ) -> Stream<S::Item>
    where
        S: Source + 'static,
        S::Item: Record,
    {
        let head: ChainBuilder<S::Item> = Arc::new(move |info, ports, head| {
            Box::new(SourceBody {
                source: open(info.subtask),
                ports: ports.clone(),
                batch: batch.max(1),
                head,
                ended: false,
                polled: 0,
                polled_splits: Vec::new(),
                prefetched: Vec::new(),
            })
        });
        self.add_source(name, tasks, head)
    }

    /// Adds a source whose splits are given to `tasks` tasks in turn. Each task has a clone of
    /// `source`, and emits batches of at most `batch` records. `name` identifies the splits'
    /// positions in snapshots. The number of tasks may change between runs.
    ///
    /// # Panics
    ///
    /// Panics if `tasks` is 0.
    pub fn split_source<S, T>(&self, name: &str, tasks: u32, batch: usize, source: S) -> Stream<T>
    where
        S: SplitSource<Reader: Source<Item = T>> + Clone + Sync + 'static,
        T: Record,
    {
        // Growing splits are listed by servers, which may learn of a new one at different times.
        if !source.has_growing_splits() {
            let source = source.clone();
            self.listing_checks.borrow_mut().0.push(ListingCheck {
                operator: self.vertices.borrow().len().try_into().unwrap_or(u32::MAX),
                name: name.into(),
                tasks,
                may_delete_splits: source.may_delete_splits(),
                list: Arc::new(move || Ok(source.clone().list()?.into_keys().collect())),
            });
        }
        let has_shared_time = awaits_finite_splits(&source);
        let head: ChainBuilder<T> = Arc::new(move |info, ports, head| {
            Box::new(SplitBody::new(
                source.clone(),
                info,
                ports,
                batch.max(1),
                head,
            ))
        });
        self.add_source(name, tasks, head)
            .with_state("splits")
            .change_time(|time| time.is_shared = has_shared_time)
    }

    /// Like [`split_source`](Self::split_source), and gives the stream event time. `time` returns
    /// the timestamp of a record, and each split gets a watermark of its own from it.
    ///
    /// If a record must be parsed or filtered first, do that after `split_source`, and then call
    /// [`Stream::timed`]. Both ways store the same state.
    ///
    /// # Panics
    ///
    /// Panics if `tasks` is 0.
    pub fn timed_source<S, T>(
        &self,
        name: &str,
        tasks: u32,
        batch: usize,
        source: S,
        time: impl Fn(&T) -> Time + Clone + Send + Sync + 'static,
        timing: Timing,
    ) -> Stream<T>
    where
        S: SplitSource<Reader: Source<Item = T>> + Clone + Sync + 'static,
        T: Record,
    {
        self.split_source(name, tasks, batch, source)
            .timed(time, timing)
    }

    fn add_source<T: Record>(&self, name: &str, tasks: u32, head: ChainBuilder<T>) -> Stream<T> {
        assert!(tasks > 0, "{name} has no tasks");
        let vertex = self.reserve();
        let open_vertex = OpenVertex {
            vertex,
            name: name.into(),
            tasks,
            inputs: Vec::new(),
            state: None,
            time: StreamTime::of_source(vertex),
            head,
        };
        Stream::from_open_vertex(self.clone(), open_vertex).then(Metered::source)
    }

    /// Builds the job graph.
    ///
    /// # Panics
    ///
    /// Panics if there are no streams, or one of them has no sink.
    #[must_use]
    pub fn job(self) -> Job {
        let vertices = self.vertices.take();
        let reserved = vertices.len();
        let vertices: Vec<_> = vertices.into_iter().flatten().collect();
        let ended = !vertices.is_empty() && vertices.len() == reserved;
        assert!(ended, "a job needs a stream, and every stream needs a sink");
        Job::new(self.groups, self.backend, vertices)
            .with_clock(self.clock.take())
            .with_awaited_sources(&self.awaited_sources.take())
            .with_idling_sources(self.idling_sources.take())
            .with_listing_checks(self.listing_checks.take())
    }

    pub(crate) fn reserve(&self) -> usize {
        let mut vertices = self.vertices.borrow_mut();
        vertices.push(None);
        vertices.len() - 1
    }

    pub(crate) fn set_vertex(&self, index: usize, vertex: Vertex) {
        self.vertices.borrow_mut()[index] = Some(vertex);
    }

    pub(crate) fn set_clock(&self, clock: &Clock) {
        *self.clock.borrow_mut() = Some(clock.clone());
    }

    pub(crate) fn add_idling_sources(&self, sources: BTreeSet<usize>) {
        self.idling_sources.borrow_mut().extend(sources);
    }

    pub(crate) fn await_end_of(&self, source: usize, operator: &str) {
        let mut awaited = self.awaited_sources.borrow_mut();
        awaited.entry(source).or_insert_with(|| operator.into());
    }

    pub(crate) fn is_same_program(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.vertices, &other.vertices)
    }
}

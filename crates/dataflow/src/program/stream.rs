//! Typed streams, whose operators become the tasks of a job.

use std::hash::Hash;
use std::sync::Arc;

use crate::body::message::Message;
use crate::body::metrics::{Metered, TaskLabels};
use crate::body::ports::Ports;
use crate::body::push::{Filter, FlatMap, Fork, Map, Push};
use crate::body::{Body, TaskInfo};
use crate::connectors::sink::{ForEach, FunctionSink, Output, Sink};
use crate::connectors::transactional::{Committer, OpenOutput, Transactional};
use crate::job::{Distribution, Input, Vertex};
use crate::operators::chain::Chain;
use crate::operators::event_time::EventTime;
use crate::operators::router::{Edge, Partitioning, Router};
use crate::operators::stream_time::{Delay, DropCounters, DropLate, StreamTime};
use crate::operators::time_check::TimeCheck;
use crate::time::timing::Timing;
use crate::{KeyedStream, Program, Record, Time};

/// Builds a task's operator chain up to this stream, given the downstream operator.
pub(crate) type ChainBuilder<T> =
    Arc<dyn Fn(&TaskInfo, &Ports, Box<dyn Push<T>>) -> Box<dyn Body> + Send + Sync>;

/// A stream of records of one type. Consecutive operators without an exchange between them run in
/// one task.
///
/// # Examples
///
/// ```
/// use chandy_lamport::{KeyGroups, Protocol};
/// use dataflow::{Generator, Local, MemoryOutput, Program};
///
/// let output = MemoryOutput::default();
/// let sink = output.clone();
/// let program = Program::new(KeyGroups::new(16).unwrap());
/// program
///     .source("numbers", 1, 64, |_| Generator::new(0, 1, 6, |n| n))
///     .filter(|n| n % 2 == 1)
///     .map(|n| format!("{} ", n * n))
///     .sink(move |_| sink.clone(), |text, bytes| bytes.extend(text.bytes()));
/// Local::new(Protocol::Aligned, 1).run(&program.job())?;
/// assert_eq!(output.bytes(), b"1 9 25 ");
/// # Ok::<(), dataflow::TaskError>(())
/// ```
pub struct Stream<T> {
    pub(crate) program: Program,
    /// The vertices that produce this stream. A union has one vertex per merged stream, and further
    /// operators are appended to each of them.
    open_vertices: Vec<OpenVertex<T>>,
}

/// A vertex of the job graph to which operators can still be appended.
pub(crate) struct OpenVertex<T> {
    pub(crate) vertex: usize,
    pub(crate) name: String,
    pub(crate) tasks: u32,
    pub(crate) inputs: Vec<Input>,
    /// The parameters of the vertex's keyed state, if any. See [`Vertex::state`].
    pub(crate) state: Option<String>,
    pub(crate) time: StreamTime,
    pub(crate) head: ChainBuilder<T>,
}

impl<T: Record> Stream<T> {
    pub(crate) fn from_open_vertex(program: Program, open_vertex: OpenVertex<T>) -> Self {
        Self {
            program,
            open_vertices: vec![open_vertex],
        }
    }

    /// Maps each record to one record.
    #[must_use]
    pub fn map<U: Record>(self, f: impl Fn(T) -> U + Clone + Send + Sync + 'static) -> Stream<U> {
        self.then(move |_, _, next| Box::new(Map { f: f.clone(), next }))
    }

    /// Maps each record to any number of records.
    #[must_use]
    pub fn flat_map<U: Record>(
        self,
        f: impl Fn(T, &mut Vec<U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U> {
        self.then(move |_, _, next| Box::new(FlatMap { f: f.clone(), next }))
    }

    /// Keeps the records for which `f` returns `true`.
    #[must_use]
    pub fn filter(self, f: impl Fn(&T) -> bool + Clone + Send + Sync + 'static) -> Self {
        self.then(move |_, _, next| Box::new(Filter { f: f.clone(), next }))
    }

    /// Merges this stream with `other`. The slower stream determines event time.
    ///
    /// Subsequent operators run in the tasks of both streams, up to the next exchange. A sink on
    /// the merged stream runs in separate tasks named `union`. Call [`rebalance`](Self::rebalance)
    /// first to choose their name and parallelism.
    ///
    /// # Panics
    ///
    /// Panics if the other stream belongs to another program.
    #[must_use]
    pub fn union(mut self, other: Self) -> Self {
        let same = self.program.is_same_program(&other.program);
        assert!(same, "both streams must belong to the same program");
        self.open_vertices.extend(other.open_vertices);
        self
    }

    /// Splits the stream into a main output and a side output. The `Ok` values from `f` stay in the
    /// current tasks, and the `Err` values go to new tasks called `name`.
    ///
    /// For example, `.split("late", |result| result)` separates windows from [late
    /// records](KeyedStream::window_or_late).
    #[must_use]
    pub fn split<A: Record, B: Record>(
        self,
        name: &str,
        f: impl Fn(T) -> Result<A, B> + Clone + Send + Sync + 'static,
    ) -> (Stream<A>, Stream<B>) {
        self.with_side_output(
            name,
            move |record, main_records: &mut Vec<A>, side_records: &mut Vec<B>| match f(record) {
                Ok(record) => main_records.push(record),
                Err(record) => side_records.push(record),
            },
        )
    }

    /// Duplicates the stream. The first copy stays in the current tasks, and the second goes to new
    /// tasks called `name`.
    #[must_use]
    pub fn fork(self, name: &str) -> (Self, Self) {
        self.with_side_output(name, |record, main_records, side_records| {
            side_records.push(T::clone(&record));
            main_records.push(record);
        })
    }

    fn with_side_output<A: Record, B: Record>(
        self,
        name: &str,
        f: impl Fn(T, &mut Vec<A>, &mut Vec<B>) + Clone + Send + Sync + 'static,
    ) -> (Stream<A>, Stream<B>) {
        let program = self.program.clone();
        let (new_vertex, groups) = (program.reserve(), program.groups);
        let counts = || {
            self.open_vertices
                .iter()
                .map(|open_vertex| open_vertex.tasks)
        };
        let tasks = counts().max().unwrap_or(1);
        let partitioning = if counts().all(|count| count == tasks) {
            Partitioning::Forward
        } else {
            Partitioning::Rebalance
        };
        let inputs = self.inputs::<B>(&partitioning);
        let mut time = self.received_time();
        time.mixing.is_merged |= inputs.len() > 1;
        let fork = self.then_per_branch(move |input, branch| {
            let delay = branch.delay;
            let (f, partitioning) = (f.clone(), partitioning.clone());
            move |info: &TaskInfo, ports: &Ports, next| -> Box<dyn Push<T>> {
                let edge = Edge::new(
                    partitioning.clone(),
                    ports.channels_to(new_vertex, input),
                    groups,
                    first_target(info),
                );
                Box::new(Fork {
                    f: f.clone(),
                    next,
                    side: Metered::boxed(
                        TaskLabels::new(ports).records_out(),
                        Box::new(Router { edge, delay }),
                    ),
                })
            }
        });
        (
            fork,
            Stream::start_vertex(program, new_vertex, (name, tasks), inputs, time),
        )
    }

    /// Generates watermarks from the timestamps that `time` extracts. `max_delay` is the maximum
    /// out-of-orderness: the watermark trails the largest timestamp by this amount.
    ///
    /// Event time advances only when every source task and each of its
    /// [splits](crate::Source::splits) has advanced, so an idle source holds it back. Use
    /// [`event_time_with_idleness`](Self::event_time_with_idleness) to avoid that.
    ///
    /// Call this before the first [`split`](Self::split), [`fork`](Self::fork) or exchange, because
    /// only the source's tasks can tell its splits apart. If a later call gets the records of
    /// several splits or tasks, windows wait for the end of a [`SplitSource`](crate::SplitSource)
    /// that ends. With other input, a late record then fails the job.
    #[must_use]
    pub fn event_time(
        self,
        time: impl Fn(&T) -> Time + Clone + Send + Sync + 'static,
        max_delay: Time,
    ) -> Self {
        self.timed(time, Timing::new(max_delay))
    }

    /// Like [`event_time`](Self::event_time), but stops waiting for a task or split that has had no
    /// records for `idle_after`. Records that it produces afterwards may be late.
    ///
    /// `idle_after` is measured in milliseconds, or in steps under [`Local`](crate::Local).
    /// `Replicated` refuses it for a source that never ends.
    #[must_use]
    pub fn event_time_with_idleness(
        self,
        time: impl Fn(&T) -> Time + Clone + Send + Sync + 'static,
        max_delay: Time,
        idle_after: Time,
    ) -> Self {
        self.timed(time, Timing::new(max_delay).idle_after(idle_after))
    }

    /// Like [`event_time`](Self::event_time), but takes a [`Timing`], which offers more options,
    /// such as a wall clock.
    #[must_use]
    pub fn timed(
        self,
        time: impl Fn(&T) -> Time + Clone + Send + Sync + 'static,
        timing: Timing,
    ) -> Self {
        if let Some(clock) = &timing.clock {
            self.program.set_clock(clock);
        }
        if timing.idle_after.is_some() || timing.idle_increment().is_some() {
            self.program
                .add_idling_sources(self.received_time().origin.sources);
        }
        let stream = self.change_time(|time| time.generate_watermarks(&timing.counters));
        stream.then_per_branch(move |_, branch| {
            let time = time.clone();
            let timing = timing.clone();
            let origin = branch.origin.clone();
            move |_: &TaskInfo, ports: &Ports, next| -> Box<dyn Push<T>> {
                let check = TimeCheck::new(ports, &origin);
                Box::new(EventTime::new(
                    time.clone(),
                    timing.clone(),
                    check,
                    ports,
                    next,
                ))
            }
        })
    }

    /// Holds the watermark back by `delay`, instead of the delay that the preceding operator has
    /// chosen. Call it before the next [`fork`](Self::fork), [`split`](Self::split) or exchange.
    ///
    /// Windows, sessions and joins hold the watermark back so far that the timestamps of their
    /// results are not late. Use a longer delay if the next operator takes an earlier time from the
    /// results, such as the start of a session. Use 0 to get its results sooner if it takes only
    /// the time at which a result is due, such as the last instant of a window.
    #[must_use]
    pub fn hold_watermark(self, delay: Time) -> Self {
        self.change_time(|time| time.delay = Delay::of(delay))
    }

    /// Partitions the stream by the key that `key` extracts. The function must be deterministic.
    #[must_use]
    pub fn key_by<K, G>(self, key: G) -> KeyedStream<T, G>
    where
        K: Record + Hash + Eq,
        G: Fn(&T) -> K + Clone + Send + Sync + 'static,
    {
        KeyedStream { stream: self, key }
    }

    /// Distributes batches evenly to `tasks` tasks.
    ///
    /// # Panics
    ///
    /// Panics if `tasks` is 0.
    #[must_use]
    pub fn rebalance(self, name: &str, tasks: u32) -> Self {
        self.exchange(name, tasks, &Partitioning::Rebalance, 0)
    }

    /// Ends the stream in an exactly-once sink.
    pub fn write_to(self, sink: impl Sink<T>) {
        let opener = sink.clone();
        let open: OpenOutput = Arc::new(move |task| opener.open(task));
        self.end_in_sink(Some(open.clone()), move |info, ports| {
            Box::new(Transactional {
                sink: sink.clone(),
                committer: Committer::new(open.clone(), info, ports),
            })
        });
    }

    /// Like [`write_to`](Self::write_to), for an output that takes bytes. Each task calls `open`
    /// with its index. `format` appends a record's bytes, including any line ending, to a buffer
    /// that is written when the next snapshot completes.
    ///
    /// After a scale-down or a rollback, `open` is also called for subtasks that the job no longer
    /// has, to complete or truncate their outputs.
    pub fn sink<O: Output + 'static>(
        self,
        open: impl Fn(u32) -> O + Send + Sync + 'static,
        format: impl Fn(&T, &mut Vec<u8>) + Clone + Send + Sync + 'static,
    ) {
        let open: OpenOutput = Arc::new(move |subtask| Box::new(open(subtask)));
        self.write_to(FunctionSink { open, format });
    }

    /// Ends the stream in an at-least-once sink. `make` creates a callback for each task, which
    /// receives every batch immediately; records may be repeated after a restore.
    pub fn for_each<F: FnMut(Vec<T>) + Send + 'static>(
        self,
        make: impl Fn(u32) -> F + Send + Sync + 'static,
    ) {
        self.end_in_sink(None, move |info, _| {
            Box::new(ForEach {
                f: make(info.subtask),
            })
        });
    }

    /// Appends an operator to the current chain.
    pub(crate) fn then<U: Record>(
        self,
        operator: impl Fn(&TaskInfo, &Ports, Box<dyn Push<U>>) -> Box<dyn Push<T>>
        + Send
        + Sync
        + 'static,
    ) -> Stream<U> {
        let operator = Arc::new(operator);
        self.then_per_branch(|_, _| {
            let operator = operator.clone();
            move |info: &TaskInfo, ports: &Ports, next| operator(info, ports, next)
        })
    }

    /// Like [`then`](Self::then), but creates a different operator for each branch of a union.
    /// `operator` receives the branch's index and time.
    fn then_per_branch<U: Record, F>(self, operator: impl Fn(usize, &StreamTime) -> F) -> Stream<U>
    where
        F: Fn(&TaskInfo, &Ports, Box<dyn Push<U>>) -> Box<dyn Push<T>> + Send + Sync + 'static,
    {
        let open_vertices = self.open_vertices.into_iter().enumerate();
        let open_vertices = open_vertices.map(|(number, open_vertex)| {
            let head = open_vertex.head;
            let operator = operator(number, &open_vertex.time);
            OpenVertex {
                vertex: open_vertex.vertex,
                name: open_vertex.name,
                tasks: open_vertex.tasks,
                inputs: open_vertex.inputs,
                state: open_vertex.state,
                time: open_vertex.time,
                head: Arc::new(move |info: &TaskInfo, ports: &Ports, next| {
                    head(info, ports, operator(info, ports, next))
                }) as ChainBuilder<U>,
            }
        });
        Stream {
            open_vertices: open_vertices.collect(),
            program: self.program,
        }
    }

    pub(crate) fn end_in_sink(
        self,
        open_output: Option<OpenOutput>,
        sink: impl Fn(&TaskInfo, &Ports) -> Box<dyn Push<T>> + Send + Sync + 'static,
    ) {
        let [open_vertex] = match <[OpenVertex<T>; 1]>::try_from(self.open_vertices) {
            Ok(one) => one,
            Err(open_vertices) => {
                let tasks = open_vertices
                    .first()
                    .map_or(1, |open_vertex| open_vertex.tasks);
                let program = self.program;
                let all = Self {
                    program,
                    open_vertices,
                };
                return all.rebalance("union", tasks).end_in_sink(open_output, sink);
            }
        };
        self.program.set_vertex(
            open_vertex.vertex,
            open_vertex.into_vertex(open_output, sink),
        );
    }

    /// Ends the current chain and routes its records to a new vertex. The new vertex gets `loops`
    /// back edges to itself.
    pub(crate) fn exchange(
        self,
        name: &str,
        tasks: u32,
        partitioning: &Partitioning<T>,
        loops: usize,
    ) -> Self {
        assert!(tasks > 0, "{name} has no tasks");
        let (program, groups) = (self.program.clone(), self.program.groups);
        let new_vertex = program.reserve();
        let mut inputs = self.inputs::<T>(partitioning);
        let mut time = self.received_time();
        let senders: u32 = self.open_vertices.iter().map(|vertex| vertex.tasks).sum();
        time.mixing.is_merged |= senders > 1 || loops > 0;
        for (input, open_vertex) in self.open_vertices.into_iter().enumerate() {
            let (vertex, partitioning) = (open_vertex.vertex, partitioning.clone());
            let delay = open_vertex.time.delay;
            let ended = open_vertex.into_vertex(None, move |info, ports| {
                let edge = Edge::new(
                    partitioning.clone(),
                    ports.channels_to(new_vertex, input),
                    groups,
                    first_target(info),
                );
                Box::new(Router { edge, delay })
            });
            program.set_vertex(vertex, ended);
        }
        inputs.extend((0..loops).map(|_| Input {
            from: new_vertex,
            distribution: Distribution::All,
            is_back_edge: true,
            has_shared_time: false,
            decode: Message::decode::<T>,
            divide: Message::divide::<T>,
        }));
        Self::start_vertex(program, new_vertex, (name, tasks), inputs, time)
    }

    /// Starts a new vertex with the given inputs, and returns its output stream.
    fn start_vertex(
        program: Program,
        vertex: usize,
        (name, tasks): (&str, u32),
        inputs: Vec<Input>,
        time: StreamTime,
    ) -> Self {
        let open_vertex = OpenVertex {
            vertex,
            name: name.into(),
            tasks,
            inputs,
            state: None,
            time,
            head: Arc::new(|_, ports, head| Box::new(Chain::new(ports, head))),
        };
        Self::from_open_vertex(program, open_vertex)
    }

    /// Returns the inputs of a task that receives the records of this stream.
    fn inputs<U: Record>(&self, partitioning: &Partitioning<impl Sized>) -> Vec<Input> {
        let distribution = if matches!(partitioning, Partitioning::Forward) {
            Distribution::Forward
        } else {
            Distribution::All
        };
        let input = |open_vertex: &OpenVertex<T>| Input {
            from: open_vertex.vertex,
            distribution,
            is_back_edge: false,
            has_shared_time: open_vertex.time.is_shared,
            decode: Message::decode::<U>,
            divide: Message::divide::<U>,
        };
        self.open_vertices.iter().map(input).collect()
    }

    /// Returns the event time of a task that receives the records of this stream.
    pub(crate) fn received_time(&self) -> StreamTime {
        StreamTime::received(self.open_vertices.iter().map(|vertex| &vertex.time))
    }

    pub(crate) fn change_time(mut self, change: impl Fn(&mut StreamTime)) -> Self {
        for open_vertex in &mut self.open_vertices {
            change(&mut open_vertex.time);
        }
        self
    }

    /// Keeps what `on_time` returns, and counts the other records as dropped by the operator.
    pub(crate) fn drop_late<U: Record>(
        self,
        counters: DropCounters,
        on_time: impl Fn(T) -> Option<U> + Copy + Send + Sync + 'static,
    ) -> Stream<U> {
        self.then(move |_, ports, next| {
            Box::new(DropLate::new(on_time, counters.clone(), ports, next))
        })
    }

    /// Notes that `operator`, which receives this stream, emits nothing until its watermark
    /// advances. The job is refused if that cannot happen.
    pub(crate) fn require_watermarks(&self, operator: &str) {
        for source in self.received_time().origin.untimed_sources {
            self.program.await_end_of(source, operator);
        }
    }

    /// Marks the current vertices as having keyed state. `parameters` is stored in snapshots and
    /// compared on restore, so its wording must never change.
    pub(crate) fn with_state(mut self, parameters: &str) -> Self {
        for open_vertex in &mut self.open_vertices {
            open_vertex.state = Some(parameters.into());
        }
        self
    }
}

impl<T: Record> OpenVertex<T> {
    fn into_vertex(
        self,
        open_output: Option<OpenOutput>,
        tail: impl Fn(&TaskInfo, &Ports) -> Box<dyn Push<T>> + Send + Sync + 'static,
    ) -> Vertex {
        let head = self.head;
        Vertex {
            name: self.name,
            tasks: self.tasks,
            inputs: self.inputs,
            state: self.state,
            open_output,
            make: Arc::new(move |info, ports| {
                head(info, ports, Metered::output(ports, tail(info, ports)))
            }),
        }
    }
}

/// Returns the first round-robin target of a task, staggered by subtask index to spread the load.
fn first_target(info: &TaskInfo) -> usize {
    usize::try_from(info.subtask).unwrap_or(0)
}

impl<T> std::fmt::Debug for Stream<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let each = self.open_vertices.iter();
        let each =
            each.map(|open_vertex| format!("{} tasks of {}", open_vertex.tasks, open_vertex.name));
        let all: Vec<_> = each.collect();
        write!(f, "a stream of {}", all.join(" and "))
    }
}

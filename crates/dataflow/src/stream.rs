//! Typed streams, whose operators become the tasks of a job.

use std::hash::Hash;
use std::sync::Arc;

use crate::body::{Body, Place};
use crate::chain::Chain;
use crate::event_time::EventTime;
use crate::job::{Input, Ports, Shape, Vertex};
use crate::push::{Filter, FlatMap, Fork, Map, Push};
use crate::router::{Edge, Partitioning, Router};
use crate::sink::{ForEach, Output};
use crate::timing::Timing;
use crate::transactional::{Committer, Open, Transactional};
use crate::{KeyedStream, Message, Program, Record, Time};

/// Creates the operators up to here, given those after them.
pub(crate) type Head<T> =
    Arc<dyn Fn(&Place, &Ports, Box<dyn Push<T>>) -> Box<dyn Body> + Send + Sync>;

/// A stream of records of one type. Consecutive operators without an exchange between them run in
/// one task.
pub struct Stream<T> {
    pub(crate) program: Program,
    /// One vertex, or for a union one for each of its streams: later operators run in the tasks of
    /// all.
    open_vertices: Vec<OpenVertex<T>>,
}

/// Tasks whose operators are not all known yet.
pub(crate) struct OpenVertex<T> {
    pub(crate) vertex: usize,
    pub(crate) name: String,
    pub(crate) tasks: u32,
    pub(crate) inputs: Vec<Input>,
    /// See [`Vertex::state`].
    pub(crate) state: Option<String>,
    pub(crate) head: Head<T>,
}

impl<T: Record> Stream<T> {
    pub(crate) fn of(program: Program, stretch: OpenVertex<T>) -> Self {
        Self {
            program,
            open_vertices: vec![stretch],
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

    /// Merges both streams. Later operators run in the tasks of both, up to the next exchange; the
    /// slower stream determines event time. Outputs get tasks of their own, called `union`: call
    /// [`rebalance`](Self::rebalance) first to choose their name and number.
    ///
    /// # Panics
    ///
    /// If the other stream belongs to another program.
    #[must_use]
    pub fn union(mut self, other: Self) -> Self {
        let same = self.program.is(&other.program);
        assert!(same, "the streams of a union are of one program");
        self.open_vertices.extend(other.open_vertices);
        self
    }

    /// A side output: values that `f` returns as `Ok` continue here, and those that it returns as
    /// `Err` in tasks of their own. Use it for windows with [late
    /// records](KeyedStream::window_or_late), for example: `.split("late", |one| one)`.
    #[must_use]
    pub fn split<A: Record, B: Record>(
        self,
        name: &str,
        f: impl Fn(T) -> Result<A, B> + Clone + Send + Sync + 'static,
    ) -> (Stream<A>, Stream<B>) {
        self.forked(
            name,
            move |record, here: &mut Vec<A>, there: &mut Vec<B>| match f(record) {
                Ok(record) => here.push(record),
                Err(record) => there.push(record),
            },
        )
    }

    /// Duplicates all records: for this stream, and for one with tasks of its own.
    #[must_use]
    pub fn fork(self, name: &str) -> (Self, Self) {
        self.forked(name, |record, here, there| {
            there.push(T::clone(&record));
            here.push(record);
        })
    }

    fn forked<A: Record, B: Record>(
        self,
        name: &str,
        f: impl Fn(T, &mut Vec<A>, &mut Vec<B>) + Clone + Send + Sync + 'static,
    ) -> (Stream<A>, Stream<B>) {
        let program = self.program.clone();
        let (own, groups) = (program.reserve(), program.groups);
        let counts = || self.open_vertices.iter().map(|stretch| stretch.tasks);
        let tasks = counts().max().unwrap_or(1);
        let spread = if counts().all(|count| count == tasks) {
            Partitioning::Forward
        } else {
            Partitioning::Rebalance
        };
        let inputs = self.inputs::<B>(&spread);
        let fork = self.then_each(move |input| {
            let (f, spread) = (f.clone(), spread.clone());
            move |place: &Place, ports: &Ports, next| -> Box<dyn Push<T>> {
                let edge = Edge::new(spread.clone(), ports.to(own, input), groups, turn(place));
                Box::new(Fork {
                    f: f.clone(),
                    next,
                    side: Box::new(Router { edge }),
                })
            }
        });
        (fork, Stream::begin(program, own, (name, tasks), inputs))
    }

    /// Sets the event time of records, and how much later than the latest one a record may arrive:
    /// the watermark is behind by this time.
    ///
    /// Event time advances when all tasks that read a source, and all
    /// [splits](crate::Source::splits) of these, have advanced. A source without new records holds
    /// it up: see [`event_time_with_idleness`](Self::event_time_with_idleness).
    #[must_use]
    pub fn event_time(
        self,
        time: impl Fn(&T) -> Time + Clone + Send + Sync + 'static,
        late: Time,
    ) -> Self {
        self.timed(time, Timing::new(late))
    }

    /// Like [`event_time`](Self::event_time), but a task or split without records for `idle_after`
    /// does not hold up event time: its later records may be late. This time is that of the
    /// runtime: milliseconds under `Continuous` and `Processes`, steps under
    /// [`Local`](crate::Local). In micro-batches and replicas nothing is idle.
    #[must_use]
    pub fn event_time_with_idleness(
        self,
        time: impl Fn(&T) -> Time + Clone + Send + Sync + 'static,
        late: Time,
        idle_after: Time,
    ) -> Self {
        self.timed(time, Timing::new(late).idle_after(idle_after))
    }

    /// Like [`event_time`](Self::event_time), but `timing` has further options, such as the host's
    /// clock.
    #[must_use]
    pub fn timed(
        self,
        time: impl Fn(&T) -> Time + Clone + Send + Sync + 'static,
        timing: Timing,
    ) -> Self {
        if let Some(clock) = &timing.clock {
            self.program.set_clock(clock);
        }
        self.then(move |_, ports, next| {
            let reads = ports.forward_inputs == 0;
            Box::new(EventTime::new(time.clone(), timing.clone(), reads, next))
        })
    }

    /// Gives records keys.
    #[must_use]
    pub fn key_by<K, G>(self, key: G) -> KeyedStream<T, G>
    where
        K: Record + Hash + Eq,
        G: Fn(&T) -> K + Clone + Send + Sync + 'static,
    {
        KeyedStream { stream: self, key }
    }

    /// Distributes batches evenly to `tasks` tasks.
    #[must_use]
    pub fn rebalance(self, name: &str, tasks: u32) -> Self {
        self.exchange(name, tasks, &Partitioning::Rebalance, 0)
    }

    /// Ends the stream in outputs that contain each record exactly once in spite of crashes: one
    /// for each task. Records are written when the snapshot after them is complete.
    ///
    /// After a scale-down or a rollback, `open` is also called for subtasks that the job no longer
    /// has, to complete or truncate their outputs.
    pub fn sink<O: Output + 'static>(
        self,
        open: impl Fn(u32) -> O + Send + Sync + 'static,
        format: impl Fn(&T, &mut Vec<u8>) + Clone + Send + Sync + 'static,
    ) {
        let open: Open = Arc::new(move |subtask| Box::new(open(subtask)));
        self.end(true, move |place, ports| {
            Box::new(Transactional {
                format: format.clone(),
                committer: Committer::new(open.clone(), place, ports),
            })
        });
    }

    /// Ends the stream in a function for each task. It is called immediately for each batch, and
    /// again after a restore.
    pub fn for_each<F: FnMut(Vec<T>) + Send + 'static>(
        self,
        make: impl Fn(u32) -> F + Send + Sync + 'static,
    ) {
        self.end(false, move |place, _| {
            Box::new(ForEach {
                f: make(place.subtask),
            })
        });
    }

    /// Appends an operator to those of this task.
    pub(crate) fn then<U: Record>(
        self,
        operator: impl Fn(&Place, &Ports, Box<dyn Push<U>>) -> Box<dyn Push<T>> + Send + Sync + 'static,
    ) -> Stream<U> {
        let operator = Arc::new(operator);
        self.then_each(|_| {
            let operator = operator.clone();
            move |place: &Place, ports: &Ports, next| operator(place, ports, next)
        })
    }

    /// Like [`then`](Self::then), for an operator that differs between the streams of a union: it
    /// is created from their number.
    fn then_each<U: Record, F>(self, operator: impl Fn(usize) -> F) -> Stream<U>
    where
        F: Fn(&Place, &Ports, Box<dyn Push<U>>) -> Box<dyn Push<T>> + Send + Sync + 'static,
    {
        let open_vertices = self.open_vertices.into_iter().enumerate();
        let open_vertices = open_vertices.map(|(number, stretch)| {
            let (head, operator) = (stretch.head, operator(number));
            OpenVertex {
                vertex: stretch.vertex,
                name: stretch.name,
                tasks: stretch.tasks,
                inputs: stretch.inputs,
                state: stretch.state,
                head: Arc::new(move |place: &Place, ports: &Ports, next| {
                    head(place, ports, operator(place, ports, next))
                }) as Head<U>,
            }
        });
        Stream {
            open_vertices: open_vertices.collect(),
            program: self.program,
        }
    }

    fn end(
        self,
        writes: bool,
        sink: impl Fn(&Place, &Ports) -> Box<dyn Push<T>> + Send + Sync + 'static,
    ) {
        let [stretch] = match <[OpenVertex<T>; 1]>::try_from(self.open_vertices) {
            Ok(one) => one,
            Err(open_vertices) => {
                let tasks = open_vertices.first().map_or(1, |stretch| stretch.tasks);
                let program = self.program;
                let all = Self {
                    program,
                    open_vertices,
                };
                return all.rebalance("union", tasks).end(writes, sink);
            }
        };
        self.program
            .fill(stretch.vertex, stretch.ended(writes, sink));
    }

    /// Ends the task here and begins another with these records as input. `loops` of its outputs
    /// are back edges.
    pub(crate) fn exchange(
        self,
        name: &str,
        tasks: u32,
        spread: &Partitioning<T>,
        loops: usize,
    ) -> Self {
        assert!(tasks > 0, "{name} has no tasks");
        let (program, groups) = (self.program.clone(), self.program.groups);
        let own = program.reserve();
        let mut inputs = self.inputs::<T>(spread);
        for (input, stretch) in self.open_vertices.into_iter().enumerate() {
            let (vertex, spread) = (stretch.vertex, spread.clone());
            let ended = stretch.ended(false, move |place, ports| {
                let edge = Edge::new(spread.clone(), ports.to(own, input), groups, turn(place));
                Box::new(Router { edge })
            });
            program.fill(vertex, ended);
        }
        inputs.extend((0..loops).map(|_| Input {
            from: own,
            shape: Shape::All,
            back: true,
            decode: Message::decode::<T>,
        }));
        Self::begin(program, own, (name, tasks), inputs)
    }

    /// Begins a task with these inputs.
    fn begin(
        program: Program,
        vertex: usize,
        (name, tasks): (&str, u32),
        inputs: Vec<Input>,
    ) -> Self {
        let stretch = OpenVertex {
            vertex,
            name: name.into(),
            tasks,
            inputs,
            state: None,
            head: Arc::new(|_, ports, head| Box::new(Chain::new(ports, head))),
        };
        Self::of(program, stretch)
    }

    /// The inputs of a task that receives the records of this stream.
    fn inputs<U: Record>(&self, spread: &Partitioning<impl Sized>) -> Vec<Input> {
        let shape = if matches!(spread, Partitioning::Forward) {
            Shape::Forward
        } else {
            Shape::All
        };
        let input = |stretch: &OpenVertex<T>| Input {
            from: stretch.vertex,
            shape,
            back: false,
            decode: Message::decode::<U>,
        };
        self.open_vertices.iter().map(input).collect()
    }

    /// The same stream, in tasks with keyed state. Snapshots store and compare `parameters`, so
    /// their wording must never change.
    pub(crate) fn with_state(mut self, parameters: &str) -> Self {
        for stretch in &mut self.open_vertices {
            stretch.state = Some(parameters.into());
        }
        self
    }
}

impl<T: Record> OpenVertex<T> {
    fn ended(
        self,
        writes: bool,
        tail: impl Fn(&Place, &Ports) -> Box<dyn Push<T>> + Send + Sync + 'static,
    ) -> Vertex {
        let head = self.head;
        Vertex {
            name: self.name,
            tasks: self.tasks,
            inputs: self.inputs,
            state: self.state,
            writes,
            make: Arc::new(move |place, ports| head(place, ports, tail(place, ports))),
        }
    }
}

/// Tasks that send to others round-robin do not all begin with the same one.
fn turn(place: &Place) -> usize {
    usize::try_from(place.subtask).unwrap_or(0)
}

impl<T> std::fmt::Debug for Stream<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let each = self.open_vertices.iter();
        let each = each.map(|stretch| format!("{} tasks of {}", stretch.tasks, stretch.name));
        let all: Vec<_> = each.collect();
        write!(f, "a stream of {}", all.join(" and "))
    }
}

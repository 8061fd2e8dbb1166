//! Streams with keys, which can have state, windows and joins.

use std::collections::BTreeMap;
use std::hash::Hash;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::operators::join::{JoinInterval, JoinKind, Joined, Waiting};
use crate::operators::keyed::{Iteration, ManagedState, Stateful};
use crate::operators::router::{Edge, Partitioning, key_partitioner};
use crate::operators::sessions::Sessions;
use crate::operators::stream_time::{Delay, StreamTime};
use crate::operators::time_check::TimeCheck;
use crate::operators::timers::{Context, Process};
use crate::operators::window::{Aggregate, Windowed, Windows};
use crate::{Record, Stream, Time};

/// A stream that is partitioned by key, created by [`Stream::key_by`].
///
/// Each operator takes a `name`, which identifies its state in snapshots, and `tasks`, its
/// parallelism.
///
/// # Panics
///
/// All operators panic if `tasks` is 0.
///
/// # Examples
///
/// A running total for each key:
///
/// ```
/// use chandy_lamport::{KeyGroups, Protocol};
/// use dataflow::{Generator, Local, MemoryOutput, Program};
///
/// let output = MemoryOutput::default();
/// let sink = output.clone();
/// let program = Program::new(KeyGroups::new(16).unwrap());
/// program
///     .source("numbers", 1, 64, |_| Generator::new(1, 1, 5, |n| n))
///     .key_by(|n| n % 2)
///     .stateful("sum", 1, || 0, |key, sum, n, out| {
///         *sum += n;
///         out.push(format!("{key}:{sum} "));
///     })
///     .sink(move |_| sink.clone(), |text, bytes| bytes.extend(text.bytes()));
/// Local::new(Protocol::Aligned, 1).run(&program.job())?;
/// assert_eq!(output.bytes(), b"1:1 0:2 1:4 0:6 ");
/// # Ok::<(), dataflow::TaskError>(())
/// ```
pub struct KeyedStream<T, G> {
    pub(crate) stream: Stream<T>,
    pub(crate) key: G,
}

/// What an operator's timers are for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TimerUse {
    /// The program's functions set them, so each must be able to fire.
    Unknown,
    /// They only free memory, or the job is checked for watermarks before it starts.
    Internal,
}

impl<K, T, G> KeyedStream<T, G>
where
    K: Record + Hash + Eq + std::fmt::Debug,
    T: Record,
    G: Fn(&T) -> K + Clone + Send + Sync + 'static,
{
    /// Calls `update(key, state, record, output)` for each record, and emits the records that it
    /// pushes to `output`. `init` creates the state of a new key. One task processes all records of
    /// a key.
    #[must_use]
    pub fn stateful<V: Record + std::fmt::Debug, U: Record>(
        self,
        name: &str,
        tasks: u32,
        init: impl Fn() -> V + Clone + Send + Sync + 'static,
        update: impl Fn(&K, &mut V, T, &mut Vec<U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U> {
        let key = self.key.clone();
        self.exchange(name, tasks, 0)
            .then(move |info, ports, next| {
                Box::new(Stateful {
                    key: key.clone(),
                    keyed_state: ManagedState::new(info, &ports.operator),
                    init: init.clone(),
                    update: update.clone(),
                    next,
                })
            })
    }

    /// Like [`stateful`](Self::stateful), but with a feedback loop. Records that `update` pushes to
    /// its first vector are fed back into this operator, partitioned by key. Records that it pushes
    /// to its second vector are emitted. Every record must eventually leave the loop.
    ///
    /// The watermark waits for the records in the loop. Later operators may use the time with which
    /// a record has entered the loop, or a later one, as the time of its results.
    #[must_use]
    pub fn iterate<V: Record + std::fmt::Debug, U: Record>(
        self,
        name: &str,
        tasks: u32,
        init: impl Fn() -> V + Clone + Send + Sync + 'static,
        update: impl Fn(&K, &mut V, T, &mut Vec<T>, &mut Vec<U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U> {
        let key = self.key.clone();
        let groups = self.stream.program.groups;
        self.exchange(name, tasks, 1)
            .then(move |info, ports, next| {
                let hashed = key.clone();
                let back = ports.back_edge_channels();
                Box::new(Iteration {
                    key: key.clone(),
                    keyed_state: ManagedState::new(info, &ports.operator),
                    init: init.clone(),
                    update: update.clone(),
                    feedback: Edge::new(
                        Partitioning::Hash(key_partitioner(hashed)),
                        back,
                        groups,
                        0,
                    ),
                    next,
                })
            })
    }

    /// Aggregates each key's records in event-time windows.
    ///
    /// When the watermark passes the end of a window, the operator emits
    /// `(key, window start, aggregate)`. Records that arrive after that are dropped and
    /// [counted](crate::TimingCounters::dropped). Use [`window_or_late`](Self::window_or_late) to
    /// keep them. Later operators may use any time from the window's start as the result's time.
    ///
    /// `time` extracts a record's timestamp, `init` creates an empty aggregate, and `add` adds a
    /// record to it. Watermarks come from an earlier call of [`Stream::event_time`].
    #[must_use]
    pub fn window<A: Record + std::fmt::Debug>(
        self,
        name: &str,
        tasks: u32,
        windows: Windows,
        time: impl Fn(&T) -> Time + Send + Sync + 'static,
        init: impl Fn() -> A + Send + Sync + 'static,
        add: impl Fn(&mut A, T) + Send + Sync + 'static,
    ) -> Stream<(K, Time, A)>
    where
        K: Ord,
    {
        let counters = self.stream.received_time().drop_counters();
        let all = self.window_or_late(name, tasks, windows, time, init, add);
        all.drop_late(counters, Result::ok)
    }

    /// Like [`window`](Self::window), but emits a record as `Err` if all its windows have already
    /// closed. Late records are also delivered exactly once.
    #[must_use]
    pub fn window_or_late<A: Record + std::fmt::Debug>(
        self,
        name: &str,
        tasks: u32,
        windows: Windows,
        time: impl Fn(&T) -> Time + Send + Sync + 'static,
        init: impl Fn() -> A + Send + Sync + 'static,
        add: impl Fn(&mut A, T) + Send + Sync + 'static,
    ) -> Stream<Result<(K, Time, A), T>>
    where
        K: Ord,
    {
        let key = self.key.clone();
        let (time, init, add) = (Arc::new(time), Arc::new(init), Arc::new(add));
        self.stream.require_watermarks(name);
        let origin = self.stream.received_time().origin;
        self.exchange(name, tasks, 0)
            .with_state(&windows.describe_parameters())
            .change_time(StreamTime::sort)
            .change_time(|time| time.fire_with(windows.delay()))
            .then(move |info, ports, next| {
                Box::new(Windowed {
                    key: key.clone(),
                    windows,
                    aggregate: Aggregate {
                        time: time.clone(),
                        init: init.clone(),
                        add: add.clone(),
                    },
                    keyed_state: ManagedState::new(info, &ports.operator),
                    due: BTreeMap::new(),
                    watermark: 0,
                    check: TimeCheck::new(ports, &origin),
                    next,
                })
            })
    }

    /// Aggregates in two phases, to relieve the tasks that own hot keys.
    ///
    /// The upstream task first pre-aggregates each batch with `add`, so that it sends only one
    /// record per key and batch. The task that owns the key then combines the partial aggregates
    /// with `merge`, which must not depend on their order.
    #[must_use]
    pub fn two_phase<A: Record + std::fmt::Debug, U: Record>(
        self,
        name: &str,
        tasks: u32,
        init: impl Fn() -> A + Clone + Send + Sync + 'static,
        add: impl Fn(&mut A, T) + Clone + Send + Sync + 'static,
        merge: impl Fn(&K, &mut A, A, &mut Vec<U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U> {
        let key = self.key;
        let init_state = init.clone();
        let combined = self.stream.then(move |_, _, next| {
            Box::new(crate::operators::skew::Combine {
                key: key.clone(),
                init: init_state.clone(),
                add: add.clone(),
                next,
            })
        });
        combined.key_by(|(key, _): &(K, A)| key.clone()).stateful(
            name,
            tasks,
            init,
            move |key, all, (_, part), out| {
                merge(key, all, part, out);
            },
        )
    }

    /// Like [`stateful`](Self::stateful), but the callbacks can also set event-time timers, read
    /// the watermark and clear the key's state.
    ///
    /// `update` is called for each record, and `on_timer` for each timer that fires. When all
    /// sources have ended, the remaining timers fire once, in order. Setting a timer fails the job
    /// if a source of this stream has no [event time](Stream::event_time) and never ends.
    ///
    /// Later operators may use the time of the current record or timer as a result's time. If they
    /// use an earlier one, call [`Stream::hold_watermark`] on the result.
    #[must_use]
    pub fn process<V: Record + std::fmt::Debug, U: Record>(
        self,
        name: &str,
        tasks: u32,
        init: impl Fn() -> V + Clone + Send + Sync + 'static,
        update: impl Fn(&K, &mut V, T, &mut Context<'_, U>) + Clone + Send + Sync + 'static,
        on_timer: impl Fn(&K, &mut V, Time, &mut Context<'_, U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U>
    where
        K: Ord,
    {
        self.with_timers(name, tasks, TimerUse::Unknown, init, update, on_timer)
    }

    fn with_timers<V: Record + std::fmt::Debug, U: Record>(
        self,
        name: &str,
        tasks: u32,
        timer_use: TimerUse,
        init: impl Fn() -> V + Clone + Send + Sync + 'static,
        update: impl Fn(&K, &mut V, T, &mut Context<'_, U>) + Clone + Send + Sync + 'static,
        on_timer: impl Fn(&K, &mut V, Time, &mut Context<'_, U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U>
    where
        K: Ord,
    {
        let key = self.key.clone();
        let mut origin = self.stream.received_time().origin;
        if timer_use == TimerUse::Internal {
            origin.untimed_sources.clear();
        }
        self.exchange(name, tasks, 0)
            .with_state("keyed state with timers")
            .change_time(|time| time.fire_with(Delay::default()))
            .then(move |info, ports, next| {
                let functions = (init.clone(), update.clone(), on_timer.clone());
                Box::new(Process::new(
                    info,
                    &ports.operator,
                    key.clone(),
                    functions,
                    TimeCheck::new(ports, &origin),
                    next,
                ))
            })
    }

    /// Like [`stateful`](Self::stateful), but a key's state expires after `ttl` of event time
    /// without a record. A record that follows such a gap starts from `init`, regardless of the
    /// watermark.
    #[must_use]
    pub fn stateful_with_expiry<V: Record + std::fmt::Debug, U: Record>(
        self,
        name: &str,
        tasks: u32,
        (time, ttl): (impl Fn(&T) -> Time + Clone + Send + Sync + 'static, Time),
        init: impl Fn() -> V + Clone + Send + Sync + 'static,
        update: impl Fn(&K, &mut V, T, &mut Vec<U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U>
    where
        K: Ord,
    {
        let init_state = init.clone();
        self.with_timers(
            name,
            tasks,
            TimerUse::Internal,
            move || (0, init_state()),
            move |key, (latest, value): &mut (Time, V), record, context| {
                let time = time(&record);
                if time >= latest.saturating_add(ttl) {
                    *value = init();
                }
                *latest = time.max(*latest);
                update(key, value, record, context.output_buffer());
                context.ensure_timer_by(latest.saturating_add(ttl));
            },
            move |_, (latest, _), _, context| {
                let end = latest.saturating_add(ttl);
                if end <= context.watermark() {
                    context.clear();
                } else {
                    context.set_timer(end);
                }
            },
        )
    }

    /// Aggregates each key's records in session windows. Records that are less than `gap` apart
    /// belong to the same session.
    ///
    /// When the watermark is `gap` past a session's last record, the operator emits
    /// `(key, first timestamp, last timestamp, aggregate)`. If a record bridges two sessions,
    /// `merge` folds the later session into the earlier session.
    ///
    /// Later operators may use the last timestamp, or a later one, as the result's time. A session
    /// can be of any length, so its first timestamp needs [`Stream::hold_watermark`].
    ///
    /// Records that are too late for any session are dropped and
    /// [counted](crate::TimingCounters::dropped). Use [`sessions_or_late`](Self::sessions_or_late)
    /// to keep them.
    #[must_use]
    pub fn sessions<A: Record + std::fmt::Debug>(
        self,
        name: &str,
        tasks: u32,
        (time, gap): (impl Fn(&T) -> Time + Clone + Send + Sync + 'static, Time),
        init: impl Fn() -> A + Clone + Send + Sync + 'static,
        add: impl Fn(&mut A, T) + Clone + Send + Sync + 'static,
        merge: impl Fn(&mut A, A) + Clone + Send + Sync + 'static,
    ) -> Stream<(K, Time, Time, A)>
    where
        K: Ord,
    {
        let counters = self.stream.received_time().drop_counters();
        let all = self.sessions_or_late(name, tasks, (time, gap), init, add, merge);
        all.drop_late(counters, Result::ok)
    }

    /// Like [`sessions`](Self::sessions), but records that are too late for any session are emitted
    /// as errors.
    #[must_use]
    pub fn sessions_or_late<A: Record + std::fmt::Debug>(
        self,
        name: &str,
        tasks: u32,
        (time, gap): (impl Fn(&T) -> Time + Clone + Send + Sync + 'static, Time),
        init: impl Fn() -> A + Clone + Send + Sync + 'static,
        add: impl Fn(&mut A, T) + Clone + Send + Sync + 'static,
        merge: impl Fn(&mut A, A) + Clone + Send + Sync + 'static,
    ) -> Stream<Result<(K, Time, Time, A), T>>
    where
        K: Ord,
    {
        self.stream.require_watermarks(name);
        self.with_timers(
            name,
            tasks,
            TimerUse::Internal,
            Sessions::new,
            move |_, sessions: &mut Sessions<A>, record, context| {
                let time = time(&record);
                match sessions.overlapping(time, gap, context.watermark()) {
                    Some(range) => sessions.add(range, time, &init, |all| add(all, record), &merge),
                    None => {
                        context.is_late = true;
                        context.emit(Err(record));
                    }
                }
                sessions.schedule_timer(gap, context);
            },
            move |key, sessions, _, context| {
                for (start, last, all) in sessions.expire(gap, context.watermark()) {
                    context.emit(Ok((key.clone(), start, last, all)));
                }
                sessions.schedule_timer(gap, context);
            },
        )
        .with_state(&format!("sessions with gap {gap}"))
        .change_time(StreamTime::sort)
        .hold_watermark(gap.saturating_sub(1))
    }

    /// Joins this stream with `other` by key and time interval. Both streams need event time.
    ///
    /// Two records match if they have the same key and the difference between their timestamps is
    /// in `within`. For example, `-5..=10` matches records of `other` that are between 5 units
    /// earlier and 10 units later, inclusive. Each pair is emitted once, as soon as both records
    /// have arrived. Later operators may use the timestamp of either record as the pair's time.
    ///
    /// A record that arrives behind the watermark is dropped and
    /// [counted](crate::TimingCounters::dropped). Use [`outer_join`](Self::outer_join) to keep late
    /// and unmatched records.
    ///
    /// # Panics
    ///
    /// Panics if `within` is empty.
    #[must_use]
    pub fn join<R, H>(
        self,
        name: &str,
        tasks: u32,
        other: KeyedStream<R, H>,
        within: RangeInclusive<i64>,
        times: (
            impl Fn(&T) -> Time + Clone + Send + Sync + 'static,
            impl Fn(&R) -> Time + Clone + Send + Sync + 'static,
        ),
    ) -> Stream<(T, R)>
    where
        K: Ord,
        T: std::fmt::Debug,
        R: Record + std::fmt::Debug,
        H: Fn(&R) -> K + Clone + Send + Sync + 'static,
    {
        let inputs = [self.stream.received_time(), other.stream.received_time()];
        let counters = StreamTime::received(inputs.iter()).drop_counters();
        let all = self.interval_join(name, tasks, other, &within, times, JoinKind::Inner);
        all.drop_late(counters, |item| match item {
            Joined::Both(left, right) => Some((left, right)),
            Joined::Left(_) | Joined::Right(_) => None,
        })
    }

    /// Like [`join`](Self::join), but also emits each unmatched record once no match can arrive for
    /// it.
    ///
    /// # Panics
    ///
    /// Like [`join`](Self::join).
    #[must_use]
    pub fn outer_join<R, H>(
        self,
        name: &str,
        tasks: u32,
        other: KeyedStream<R, H>,
        within: RangeInclusive<i64>,
        times: (
            impl Fn(&T) -> Time + Clone + Send + Sync + 'static,
            impl Fn(&R) -> Time + Clone + Send + Sync + 'static,
        ),
    ) -> Stream<Joined<T, R>>
    where
        K: Ord,
        T: std::fmt::Debug,
        R: Record + std::fmt::Debug,
        H: Fn(&R) -> K + Clone + Send + Sync + 'static,
    {
        self.stream.require_watermarks(name);
        other.stream.require_watermarks(name);
        self.interval_join(name, tasks, other, &within, times, JoinKind::Outer)
    }

    /// Builds a join, which emits late records as unmatched.
    fn interval_join<R, H>(
        self,
        name: &str,
        tasks: u32,
        other: KeyedStream<R, H>,
        within: &RangeInclusive<i64>,
        (time, other_time): (
            impl Fn(&T) -> Time + Clone + Send + Sync + 'static,
            impl Fn(&R) -> Time + Clone + Send + Sync + 'static,
        ),
        kind: JoinKind,
    ) -> Stream<Joined<T, R>>
    where
        K: Ord,
        T: std::fmt::Debug,
        R: Record + std::fmt::Debug,
        H: Fn(&R) -> K + Clone + Send + Sync + 'static,
    {
        let parameters = format!("a join within {}..={}", within.start(), within.end());
        let (key, other_key, within) = (self.key, other.key, JoinInterval::new(within, kind));
        // Merge both streams so that one keyed operator can process them. Left records are wrapped
        // in `Ok`, and right records in `Err`.
        let left = self.stream.map(Ok::<T, R>);
        let both = left.union(other.stream.map(Err));
        let keyed = both.key_by(move |item| match item {
            Ok(left) => key(left),
            Err(right) => other_key(right),
        });
        keyed
            .with_timers(
                name,
                tasks,
                TimerUse::Internal,
                Waiting::new,
                move |_, waiting: &mut Waiting<T, R>, item, context| {
                    let time = match &item {
                        Ok(left) => time(left),
                        Err(right) => other_time(right),
                    };
                    waiting.add(item, time, within, context);
                },
                move |_, waiting, _, context| waiting.expire(within, kind, context),
            )
            .with_state(&parameters)
            .change_time(|time| time.delay = within.delay())
    }

    fn exchange(self, name: &str, tasks: u32, loops: usize) -> Stream<T> {
        let partitioning = Partitioning::Hash(key_partitioner(self.key));
        self.stream
            .exchange(name, tasks, &partitioning, loops)
            .with_state("keyed state")
    }
}

impl<T, G> std::fmt::Debug for KeyedStream<T, G> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}, with keys", self.stream)
    }
}

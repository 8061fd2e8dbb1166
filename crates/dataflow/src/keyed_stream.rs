//! Streams with keys, which can have state, windows and joins.

use std::collections::BTreeMap;
use std::hash::Hash;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::join::{Joined, Waiting, Within};
use crate::keyed::{BackedState, Looped, Stateful};
use crate::router::{Edge, Partitioning, key_partitioner};
use crate::sessions::Sessions;
use crate::timers::{Context, Process};
use crate::window::{Aggregate, Windowed, Windows};
use crate::{Record, Stream, Time};

/// A stream whose records have keys.
pub struct KeyedStream<T, G> {
    pub(crate) stream: Stream<T>,
    pub(crate) key: G,
}

impl<K, T, G> KeyedStream<T, G>
where
    K: Record + Hash + Eq + std::fmt::Debug,
    T: Record,
    G: Fn(&T) -> K + Clone + Send + Sync + 'static,
{
    /// Updates the key's value with each record, and emits the results. `first` initialises the
    /// value. All records of a key are processed by the same one of `tasks` tasks.
    #[must_use]
    pub fn stateful<V: Record + std::fmt::Debug, U: Record>(
        self,
        name: &str,
        tasks: u32,
        first: impl Fn() -> V + Clone + Send + Sync + 'static,
        change: impl Fn(&K, &mut V, T, &mut Vec<U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U> {
        let key = self.key.clone();
        self.exchange(name, tasks, 0)
            .then(move |place, ports, next| {
                Box::new(Stateful {
                    key: key.clone(),
                    backed: BackedState::new(place, &ports.operator),
                    first: first.clone(),
                    change: change.clone(),
                    next,
                })
            })
    }

    /// Like [`stateful`](Self::stateful), but records may iterate: those in the first vector return
    /// to this operator, by their keys; those in the second are emitted. Every record must leave
    /// the cycle eventually.
    #[must_use]
    pub fn iterate<V: Record + std::fmt::Debug, U: Record>(
        self,
        name: &str,
        tasks: u32,
        first: impl Fn() -> V + Clone + Send + Sync + 'static,
        change: impl Fn(&K, &mut V, T, &mut Vec<T>, &mut Vec<U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U> {
        let key = self.key.clone();
        let groups = self.stream.program.groups;
        self.exchange(name, tasks, 1)
            .then(move |place, ports, next| {
                let hashed = key.clone();
                let back = ports.back();
                Box::new(Looped {
                    key: key.clone(),
                    backed: BackedState::new(place, &ports.operator),
                    first: first.clone(),
                    change: change.clone(),
                    again: Edge::new(Partitioning::Hash(key_partitioner(hashed)), back, groups, 0),
                    next,
                })
            })
    }

    /// Aggregates each key's records by windows of event time. A window is emitted, with its key
    /// and start, when the watermark passes its end; later records are dropped: see
    /// [`window_or_late`](Self::window_or_late).
    #[must_use]
    pub fn window<A: Record + std::fmt::Debug>(
        self,
        name: &str,
        tasks: u32,
        windows: Windows,
        time: impl Fn(&T) -> Time + Send + Sync + 'static,
        first: impl Fn() -> A + Send + Sync + 'static,
        add: impl Fn(&mut A, T) + Send + Sync + 'static,
    ) -> Stream<(K, Time, A)>
    where
        K: Ord,
    {
        let all = self.window_or_late(name, tasks, windows, time, first, add);
        all.flat_map(|one, closed| closed.extend(one.ok()))
    }

    /// Like [`window`](Self::window), but records that come too late for all their windows are
    /// emitted as errors, also exactly once.
    #[must_use]
    pub fn window_or_late<A: Record + std::fmt::Debug>(
        self,
        name: &str,
        tasks: u32,
        windows: Windows,
        time: impl Fn(&T) -> Time + Send + Sync + 'static,
        first: impl Fn() -> A + Send + Sync + 'static,
        add: impl Fn(&mut A, T) + Send + Sync + 'static,
    ) -> Stream<Result<(K, Time, A), T>>
    where
        K: Ord,
    {
        let key = self.key.clone();
        let (time, first, add) = (Arc::new(time), Arc::new(first), Arc::new(add));
        self.exchange(name, tasks, 0)
            .with_state(&windows.parameters())
            .then(move |place, ports, next| {
                Box::new(Windowed {
                    key: key.clone(),
                    windows,
                    aggregate: Aggregate {
                        time: time.clone(),
                        first: first.clone(),
                        add: add.clone(),
                    },
                    backed: BackedState::new(place, &ports.operator),
                    due: BTreeMap::new(),
                    watermark: 0,
                    next,
                })
            })
    }

    /// Aggregates in two phases: first each batch at its origin, then by key. A key with many
    /// records then sends only one record for each batch to its task. `merge` must not depend on
    /// the order.
    #[must_use]
    pub fn two_phase<A: Record + std::fmt::Debug, U: Record>(
        self,
        name: &str,
        tasks: u32,
        first: impl Fn() -> A + Clone + Send + Sync + 'static,
        add: impl Fn(&mut A, T) + Clone + Send + Sync + 'static,
        merge: impl Fn(&K, &mut A, A, &mut Vec<U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U> {
        let key = self.key;
        let begin = first.clone();
        let combined = self.stream.then(move |_, _, next| {
            Box::new(crate::skew::Combine {
                key: key.clone(),
                first: begin.clone(),
                add: add.clone(),
                next,
            })
        });
        combined.key_by(|(key, _): &(K, A)| key.clone()).stateful(
            name,
            tasks,
            first,
            move |key, all, (_, part), out| {
                merge(key, all, part, out);
            },
        )
    }

    /// Like [`stateful`](Self::stateful), but functions can also set event-time timers, read the
    /// watermark and clear the key: `change` is called for each record, `on_timer` for each timer.
    /// When all sources have ended, the remaining timers fire once, in order.
    #[must_use]
    pub fn process<V: Record + std::fmt::Debug, U: Record>(
        self,
        name: &str,
        tasks: u32,
        first: impl Fn() -> V + Clone + Send + Sync + 'static,
        change: impl Fn(&K, &mut V, T, &mut Context<'_, U>) + Clone + Send + Sync + 'static,
        on_timer: impl Fn(&K, &mut V, Time, &mut Context<'_, U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U>
    where
        K: Ord,
    {
        let key = self.key.clone();
        self.exchange(name, tasks, 0)
            .with_state("keyed state with timers")
            .then(move |place, ports, next| {
                let functions = (first.clone(), change.clone(), on_timer.clone());
                Box::new(Process::new(
                    place,
                    &ports.operator,
                    key.clone(),
                    functions,
                    next,
                ))
            })
    }

    /// Like [`stateful`](Self::stateful), but the value of a key expires after `keep` of event time
    /// without a record: a record that is so much later than the latest one starts with `first`
    /// again, even if the watermark is not there yet.
    #[must_use]
    pub fn stateful_with_expiry<V: Record + std::fmt::Debug, U: Record>(
        self,
        name: &str,
        tasks: u32,
        (time, keep): (impl Fn(&T) -> Time + Clone + Send + Sync + 'static, Time),
        first: impl Fn() -> V + Clone + Send + Sync + 'static,
        change: impl Fn(&K, &mut V, T, &mut Vec<U>) + Clone + Send + Sync + 'static,
    ) -> Stream<U>
    where
        K: Ord,
    {
        let begin = first.clone();
        self.process(
            name,
            tasks,
            move || (0, begin()),
            move |key, (latest, value): &mut (Time, V), record, context| {
                let time = time(&record);
                if time >= latest.saturating_add(keep) {
                    *value = first();
                }
                *latest = time.max(*latest);
                change(key, value, record, context.made());
                context.call_by(latest.saturating_add(keep));
            },
            move |_, (latest, _), _, context| {
                let end = latest.saturating_add(keep);
                if end <= context.watermark() {
                    context.clear();
                } else {
                    context.set_timer(end);
                }
            },
        )
    }

    /// Aggregates each key's records by sessions: records less than `gap` apart belong to the same
    /// one. A session is emitted, with its key and the times of its first and last record, when the
    /// watermark is a gap past the last; records that are too late for any session are dropped: see
    /// [`sessions_or_late`](Self::sessions_or_late). If a record connects two sessions, `merge`
    /// adds the later one to the earlier.
    #[must_use]
    pub fn sessions<A: Record + std::fmt::Debug>(
        self,
        name: &str,
        tasks: u32,
        (time, gap): (impl Fn(&T) -> Time + Clone + Send + Sync + 'static, Time),
        first: impl Fn() -> A + Clone + Send + Sync + 'static,
        add: impl Fn(&mut A, T) + Clone + Send + Sync + 'static,
        merge: impl Fn(&mut A, A) + Clone + Send + Sync + 'static,
    ) -> Stream<(K, Time, Time, A)>
    where
        K: Ord,
    {
        let all = self.sessions_or_late(name, tasks, (time, gap), first, add, merge);
        all.flat_map(|one, over| over.extend(one.ok()))
    }

    /// Like [`sessions`](Self::sessions), but records that are too late for any session are emitted
    /// as errors.
    #[must_use]
    pub fn sessions_or_late<A: Record + std::fmt::Debug>(
        self,
        name: &str,
        tasks: u32,
        (time, gap): (impl Fn(&T) -> Time + Clone + Send + Sync + 'static, Time),
        first: impl Fn() -> A + Clone + Send + Sync + 'static,
        add: impl Fn(&mut A, T) + Clone + Send + Sync + 'static,
        merge: impl Fn(&mut A, A) + Clone + Send + Sync + 'static,
    ) -> Stream<Result<(K, Time, Time, A), T>>
    where
        K: Ord,
    {
        self.process(
            name,
            tasks,
            Sessions::new,
            move |_, sessions: &mut Sessions<A>, record, context| {
                let time = time(&record);
                match sessions.of(time, gap, context.watermark()) {
                    Some(of) => sessions.add(of, time, &first, |all| add(all, record), &merge),
                    None => context.emit(Err(record)),
                }
                sessions.wait(gap, context);
            },
            move |key, sessions, _, context| {
                for (first, last, all) in sessions.end(gap, context.watermark()) {
                    context.emit(Ok((key.clone(), first, last, all)));
                }
                sessions.wait(gap, context);
            },
        )
        .with_state(&format!("sessions with gap {gap}"))
    }

    /// Pairs this stream's records with those of `other` that have the same key and are later by a
    /// value in `within`: `-5..=10` means from 5 earlier to 10 later, both included. Each pair is
    /// emitted once, as soon as both records have arrived. A record that arrives after the
    /// watermark has no partners: see [`join_or_alone`](Self::join_or_alone). Both streams need
    /// event time.
    ///
    /// # Panics
    ///
    /// If `within` is empty.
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
        let all = self.join_or_alone(name, tasks, other, within, times);
        all.flat_map(|one, pairs| {
            if let Joined::Both(left, right) = one {
                pairs.push((left, right));
            }
        })
    }

    /// Like [`join`](Self::join), but records without a partner are emitted, too, once no partner
    /// can arrive any more.
    ///
    /// # Panics
    ///
    /// Like [`join`](Self::join).
    #[must_use]
    pub fn join_or_alone<R, H>(
        self,
        name: &str,
        tasks: u32,
        other: KeyedStream<R, H>,
        within: RangeInclusive<i64>,
        (time, other_time): (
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
        let parameters = format!("a join within {}..={}", within.start(), within.end());
        let (key, other_key, within) = (self.key, other.key, Within::new(&within));
        let left = self.stream.map(Ok::<T, R>);
        let both = left.union(other.stream.map(Err));
        let keyed = both.key_by(move |one| match one {
            Ok(left) => key(left),
            Err(right) => other_key(right),
        });
        keyed
            .process(
                name,
                tasks,
                Waiting::new,
                move |_, waiting: &mut Waiting<T, R>, one, context| {
                    let time = match &one {
                        Ok(left) => time(left),
                        Err(right) => other_time(right),
                    };
                    waiting.add(one, time, within, context);
                },
                move |_, waiting, _, context| waiting.end(within, context),
            )
            .with_state(&parameters)
    }

    fn exchange(self, name: &str, tasks: u32, loops: usize) -> Stream<T> {
        let spread = Partitioning::Hash(key_partitioner(self.key));
        self.stream
            .exchange(name, tasks, &spread, loops)
            .with_state("keyed state")
    }
}

impl<T, G> std::fmt::Debug for KeyedStream<T, G> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}, with keys", self.stream)
    }
}

//! What monitors are told of the guest's memory, and want of it.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use machine::Board;
use machine::virtio_balloon::{Statistic, Statistics};
use serde_json::{Map, Value, json};

/// The balloon between a machine and its monitors, which are on threads of their own.
#[derive(Debug, Default)]
pub struct Balloon(Mutex<Option<Known>>);

#[derive(Clone, Debug, Default)]
struct Known {
    /// Bytes of memory that the guest has with an empty balloon.
    memory: u64,
    /// Bytes in the balloon.
    actual: u64,
    /// Bytes that somebody wants there, for the machine to take.
    wanted: Option<u64>,
    statistics: Option<Statistics>,
    /// When those came, in seconds since 1970.
    updated: u64,
    /// How often they are to come.
    every: Option<Duration>,
    asked: Option<Instant>,
    awaited: bool,
}

impl Balloon {
    /// Tells monitors how things are. What one wants comes back: so many bytes in the balloon.
    pub fn exchange(&self, board: &mut Board, memory: u64, can_ask: bool) -> Option<u64> {
        let own = board.balloon()?;
        let mut known = self.known();
        let known = known.get_or_insert_default();
        (known.memory, known.actual) = (memory, own.actual());
        if std::mem::replace(&mut known.awaited, own.awaits_statistics()) && !known.awaited {
            let now = SystemTime::now().duration_since(UNIX_EPOCH);
            known.updated = now.map_or(0, |now| now.as_secs());
        }
        known.statistics = own.statistics().copied();
        let is_due = known.every.is_some_and(|every| {
            let last = known.asked.as_ref();
            can_ask && last.is_none_or(|last| last.elapsed() >= every)
        });
        if is_due {
            known.asked = Some(Instant::now());
            known.awaited = true;
            board.with_balloon(|own| own.ask_statistics());
        }
        known.wanted.take()
    }

    /// Wants the guest to have so many bytes of its memory. `None`: it has no balloon.
    pub(crate) fn set(&self, bytes: u64) -> Option<()> {
        let mut known = self.known();
        let known = known.as_mut()?;
        known.wanted = Some(known.memory.saturating_sub(bytes));
        Some(())
    }

    /// Bytes of its memory that the guest has.
    pub(crate) fn actual(&self) -> Option<u64> {
        let known = self.known();
        let known = known.as_ref()?;
        Some(known.memory.saturating_sub(known.actual))
    }

    /// Has the guest's statistics come every so many seconds, or no more.
    pub(crate) fn poll(&self, seconds: u64) -> Option<()> {
        let every = (seconds > 0).then_some(Duration::from_secs(seconds));
        self.known().as_mut()?.every = every;
        Some(())
    }

    /// The guest's statistics by QEMU's names.
    pub(crate) fn statistics(&self) -> Option<Value> {
        let known = self.known();
        let known = known.as_ref()?;
        let figure = |&(name, which): &(&str, Statistic)| {
            let value = known.statistics.and_then(|all| all.get(which));
            // What a guest does not tell is all ones.
            (name.to_owned(), json!(value.unwrap_or(u64::MAX)))
        };
        let stats: Map<_, _> = NAMES.iter().map(figure).collect();
        Some(json!({"stats": stats, "last-update": known.updated}))
    }

    fn known(&self) -> MutexGuard<'_, Option<Known>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const NAMES: [(&str, Statistic); 10] = [
    ("stat-swap-in", Statistic::SwappedIn),
    ("stat-swap-out", Statistic::SwappedOut),
    ("stat-major-faults", Statistic::MajorFaults),
    ("stat-minor-faults", Statistic::MinorFaults),
    ("stat-free-memory", Statistic::Free),
    ("stat-total-memory", Statistic::Total),
    ("stat-available-memory", Statistic::Available),
    ("stat-disk-caches", Statistic::Caches),
    ("stat-htlb-pgalloc", Statistic::HugePages),
    ("stat-htlb-pgfail", Statistic::HugePagesFailed),
];

//! What monitors are told of the guest's memory, and want of it.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use machine::Board;
use machine::virtio_balloon::{Statistic, Statistics};
use serde_json::{Map, Value, json};

/// The balloon between a machine and its monitors, which are on threads of their own.
#[derive(Debug, Default)]
pub struct Balloon(Mutex<Option<BalloonState>>);

#[derive(Clone, Debug, Default)]
struct BalloonState {
    /// Bytes of memory that the guest has with an empty balloon.
    memory: u64,
    /// Bytes in the balloon.
    actual: u64,
    /// Bytes that somebody wants there, for the machine to take.
    target: Option<u64>,
    statistics: Option<Statistics>,
    /// When those came, in seconds since 1970.
    updated: u64,
    /// How often they are to come.
    interval: Option<Duration>,
    polled_at: Option<Instant>,
    is_pending: bool,
}

impl Balloon {
    /// Tells monitors how things are. What one wants comes back: so many bytes in the balloon.
    pub fn sync(&self, board: &mut Board, memory: u64, can_poll: bool) -> Option<u64> {
        let device = board.balloon()?;
        let mut state = self.state();
        let state = state.get_or_insert_default();
        (state.memory, state.actual) = (memory, device.actual());
        if std::mem::replace(&mut state.is_pending, device.awaits_statistics()) && !state.is_pending
        {
            let now = SystemTime::now().duration_since(UNIX_EPOCH);
            state.updated = now.map_or(0, |now| now.as_secs());
        }
        state.statistics = device.statistics().copied();
        let is_due = state.interval.is_some_and(|interval| {
            let last = state.polled_at.as_ref();
            can_poll && last.is_none_or(|last| last.elapsed() >= interval)
        });
        if is_due {
            state.polled_at = Some(Instant::now());
            state.is_pending = true;
            board.with_balloon(|device| device.ask_statistics());
        }
        state.target.take()
    }

    /// Wants the guest to have so many bytes of its memory. `None`: it has no balloon.
    pub(crate) fn set(&self, bytes: u64) -> Option<()> {
        let mut state = self.state();
        let state = state.as_mut()?;
        state.target = Some(state.memory.saturating_sub(bytes));
        Some(())
    }

    /// Bytes of its memory that the guest has.
    pub(crate) fn actual(&self) -> Option<u64> {
        let state = self.state();
        let state = state.as_ref()?;
        Some(state.memory.saturating_sub(state.actual))
    }

    /// Has the guest's statistics come every so many seconds, or no more.
    pub(crate) fn poll(&self, seconds: u64) -> Option<()> {
        let interval = (seconds > 0).then_some(Duration::from_secs(seconds));
        self.state().as_mut()?.interval = interval;
        Some(())
    }

    /// The guest's statistics by QEMU's names.
    pub(crate) fn statistics(&self) -> Option<Value> {
        let state = self.state();
        let state = state.as_ref()?;
        let figure = |&(name, which): &(&str, Statistic)| {
            let value = state.statistics.and_then(|all| all.get(which));
            // What a guest does not tell is all ones.
            (name.to_owned(), json!(value.unwrap_or(u64::MAX)))
        };
        let stats: Map<_, _> = NAMES.iter().map(figure).collect();
        Some(json!({"stats": stats, "last-update": state.updated}))
    }

    fn state(&self) -> MutexGuard<'_, Option<BalloonState>> {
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

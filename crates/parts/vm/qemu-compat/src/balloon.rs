//! The monitors' view of the memory balloon.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use machine::Board;
use machine::devices::virtio_balloon::{Statistic, Statistics};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Map, Value, json};

/// Balloon state that the VM's thread shares with the monitor threads.
#[derive(Debug, Default)]
pub struct Balloon(Mutex<Option<BalloonState>>);

#[derive(Clone, Debug, Default)]
struct BalloonState {
    /// Guest memory in bytes, with the balloon deflated.
    memory: u64,
    /// Bytes in the balloon.
    actual: u64,
    /// The requested balloon size in bytes, until the VM applies it.
    target: Option<u64>,
    statistics: Option<Statistics>,
    /// The Unix time of the latest statistics.
    updated: u64,
    /// The polling interval for statistics.
    interval: Option<Duration>,
    polled_at: Option<Instant>,
    is_pending: bool,
}

impl Balloon {
    /// Publishes the device's state, and returns a newly requested balloon size in bytes. `memory`
    /// is the guest's size in bytes.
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

    /// Requests that the guest keep `bytes` of memory. Returns `None` without a balloon.
    pub(crate) fn set_guest_size(&self, bytes: u64) -> Option<()> {
        let mut state = self.state();
        let state = state.as_mut()?;
        state.target = Some(state.memory.saturating_sub(bytes));
        Some(())
    }

    /// Guest memory outside the balloon, in bytes.
    pub(crate) fn actual_guest_bytes(&self) -> Option<u64> {
        let state = self.state();
        let state = state.as_ref()?;
        Some(state.memory.saturating_sub(state.actual))
    }

    /// Sets the interval at which the guest's memory statistics are polled. An interval of 0
    /// disables polling. Returns `None` if there is no balloon.
    pub(crate) fn set_polling_interval(&self, seconds: u64) -> Option<()> {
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
            // QEMU reports a missing statistic as all ones.
            (name.to_owned(), json!(value.unwrap_or(u64::MAX)))
        };
        let stats: Map<_, _> = NAMES.iter().map(figure).collect();
        Some(json!({"stats": stats, "last-update": state.updated}))
    }

    fn state(&self) -> MutexGuard<'_, Option<BalloonState>> {
        self.0.lock()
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

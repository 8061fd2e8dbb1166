//! The cost of replication for the guest, from the figures that hosts report each second.

use super::side::HostProcess;
use crate::report::Report;
use vm_failover::{Event, Traffic};

/// Sums over several seconds of leading hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Costs {
    pub(crate) seconds: f64,
    pub(crate) instructions: f64,
    /// CPU time in seconds.
    pub(crate) processor: f64,
    pub(crate) log_bytes: f64,
    pub(crate) payload: f64,
    pub(crate) state_bytes: f64,
    /// Seconds for which the guest waited for its backup.
    pub(crate) waited: f64,
}

impl Costs {
    /// Sums the figures reported after `since` by hosts with a backup, or by hosts without one.
    pub(crate) fn of(sides: &[HostProcess], replicated: bool, since: u64) -> Self {
        let mut costs = Self::default();
        for side in sides {
            let counted: Vec<_> = side.reports.iter().filter_map(traffic).collect();
            for pair in counted.windows(2) {
                let (from, to) = (pair[0].0, pair[1].0);
                // The counters restart when a host starts to lead again.
                let goes_on = pair[0].1.instructions <= pair[1].1.instructions
                    && pair[0].1.log_bytes <= pair[1].1.log_bytes;
                let is_wanted = is_replicated(side, from, to) == Some(replicated);
                if goes_on && is_wanted && from >= since {
                    costs.add(pair[0], pair[1]);
                }
            }
        }
        costs
    }

    #[expect(clippy::cast_precision_loss, reason = "sums of some seconds")]
    fn add(&mut self, (from, before): (u64, &Traffic), (to, after): (u64, &Traffic)) {
        self.seconds += (to - from) as f64 / 1e6;
        self.instructions += (after.instructions - before.instructions) as f64;
        self.processor += after.cpu_ns.saturating_sub(before.cpu_ns) as f64 / 1e9;
        self.log_bytes += (after.log_bytes - before.log_bytes) as f64;
        self.payload += after.payload.saturating_sub(before.payload) as f64;
        self.state_bytes += after.state_bytes.saturating_sub(before.state_bytes) as f64;
        self.waited += after.waited_us as f64 / 1e6;
    }

    /// Bytes of log per 1,000 instructions, without data from the network.
    pub(crate) fn log_density(&self) -> f64 {
        (self.log_bytes - self.payload) / (self.instructions / 1e3)
    }

    /// Converts bytes to Mbit/s.
    pub(crate) fn megabits(&self, bytes: f64) -> f64 {
        bytes * 8.0 / 1e6 / self.seconds
    }

    /// How much more CPU time an instruction takes than in `alone`, in percent.
    pub(crate) fn slowdown(&self, alone: &Self) -> f64 {
        let each = |costs: &Self| costs.processor / costs.instructions;
        (each(self) / each(alone) - 1.0) * 100.0
    }
}

pub(crate) fn traffic(report: &Report) -> Option<(u64, &Traffic)> {
    match &report.what {
        Event::Traffic(traffic) => Some((report.at, traffic)),
        _ => None,
    }
}

/// Returns whether the leading host had a backup for the whole interval; `None` if it had one for
/// part of it, or if a backup was joining.
fn is_replicated(side: &HostProcess, from: u64, to: u64) -> Option<bool> {
    // Hosts of a cluster do not pair.
    if side.is_member {
        return Some(true);
    }
    let mut state = (!side.follows).then_some(false);
    for report in side.reports.iter().take_while(|report| report.at < to) {
        let next = match report.what {
            Event::Paired { .. } => Some(true),
            Event::Live { .. } | Event::Decided { won: true } | Event::Diverged(_) => Some(false),
            Event::Joins | Event::Silent => None,
            _ => continue,
        };
        if report.at > from {
            return None;
        }
        state = next;
    }
    state
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_are_normalized_by_work() {
        let alone = Costs {
            instructions: 1e9,
            processor: 2.0,
            ..Costs::default()
        };
        let paired = Costs {
            seconds: 2.0,
            instructions: 2e9,
            processor: 4.2,
            log_bytes: 1_000_000.0,
            payload: 900_000.0,
            state_bytes: 0.0,
            waited: 0.0,
        };
        assert!((paired.slowdown(&alone) - 5.0).abs() < 1e-9);
        assert!((paired.log_density() - 0.05).abs() < 1e-9);
        assert!((paired.megabits(paired.log_bytes) - 4.0).abs() < 1e-9);
    }
}

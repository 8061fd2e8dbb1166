//! Searches for a failing seed, and shrinks its schedule.

use std::ops::Range;

use crate::cluster::Cluster;
use crate::error::Result;
use crate::schedule::Schedule;

/// A seed and a schedule, which together determine a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scenario {
    /// The seed of the network, the disks and the clients.
    pub seed: u64,
    /// The faults.
    pub schedule: Schedule,
}

/// Runs each seed for `length` nanoseconds, and returns the first that fails, with a shrunk
/// schedule. `log` receives one line per run. Takes a checkpoint if the cluster has none.
///
/// # Errors
///
/// See [`Cluster::run`].
pub fn search(
    cluster: &mut Cluster,
    seeds: Range<u64>,
    length: u64,
    schedule_for: impl Fn(u64) -> Schedule,
    mut log: impl FnMut(String),
) -> Result<Option<Scenario>> {
    if cluster.checkpoint.is_none() {
        cluster.checkpoint()?;
    }
    for seed in seeds {
        let schedule = schedule_for(seed);
        let run = cluster.run(seed, &schedule, length, |_| {})?;
        log(format!("seed {seed}: {}; {schedule}", run.summary()));
        if !run.passed() {
            let fails = |schedule: &Schedule| {
                let run = cluster.run(seed, schedule, length, |_| {})?;
                let how = if run.passed() { "passes" } else { "fails" };
                log(format!("  {how} with no more than: {schedule}"));
                Ok(!run.passed())
            };
            let schedule = shrink(schedule, fails)?;
            return Ok(Some(Scenario { seed, schedule }));
        }
    }
    Ok(None)
}

/// Removes the faults that the failure does not need, then shortens the others.
fn shrink(
    mut schedule: Schedule,
    mut fails: impl FnMut(&Schedule) -> Result<bool>,
) -> Result<Schedule> {
    let mut index = 0;
    while index < schedule.0.len() {
        let mut less = schedule.clone();
        less.0.remove(index);
        if fails(&less)? {
            schedule = less;
        } else {
            index += 1;
        }
    }
    for index in 0..schedule.0.len() {
        while let Some(half) = schedule.0[index].with_half_duration() {
            let mut shorter = schedule.clone();
            shorter.0[index] = half;
            if !fails(&shorter)? {
                break;
            }
            schedule = shorter;
        }
    }
    Ok(schedule)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_keeps_only_necessary_faults() {
        let schedule = "pause n0 @1+4; cut n1 @2+8; kill n2 @3+0; cut n2 @4+4";
        let schedule = Schedule::parse(schedule).unwrap();
        let mut tries = 0;
        // The failure needs n1 partitioned for a second, and n2 killed.
        let fails = |schedule: &Schedule| {
            tries += 1;
            let text = schedule.to_string();
            let cut = schedule.0.iter().map(|scheduled| scheduled.scope());
            let cut = cut.filter(|fault| fault.during.start == 2_000_000_000);
            let length: u64 = cut.map(|fault| fault.during.end - fault.during.start).sum();
            Ok(text.contains("kill") && length >= 1_000_000_000)
        };
        let shrunk = shrink(schedule, fails).unwrap();
        assert_eq!(shrunk.to_string(), "cut n1 @2+1; kill n2 @3+0");
        assert!(tries < 12, "{tries}");
    }
}

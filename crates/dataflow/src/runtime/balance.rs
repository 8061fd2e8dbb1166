//! Load balancing, which migrates tasks from slow workers to faster ones.

/// The work that a task has done since the previous load measurement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) operator: u32,
    pub(super) worker: usize,
    /// The number of steps taken. A step processes one message or reads the source once.
    pub(super) steps: u64,
    /// The total duration of the steps, in nanoseconds.
    pub(super) nanos: u64,
}

/// Tracks the speed of each worker, and decides which tasks to migrate.
#[derive(Debug)]
pub(super) struct LoadBalancer {
    /// Each worker's processing time relative to the median; 1.0 is normal speed.
    slowdown: Vec<f64>,
}

impl LoadBalancer {
    pub(super) fn new(workers: usize) -> Self {
        Self {
            slowdown: vec![1.0; workers],
        }
    }

    /// Returns `(task, new worker)` migrations that significantly reduce the load of the busiest
    /// worker. The list is empty if no migration is worthwhile.
    pub(super) fn plan_migrations(&mut self, loads: &[Load]) -> Vec<(usize, usize)> {
        let baseline: Vec<f64> = loads
            .iter()
            .map(|load| expected_nanos(loads, load))
            .collect();
        let measured = self.update_slowdowns(loads, &baseline);
        let time = |task: usize, worker: usize| baseline[task] * self.slowdown[worker];
        let mut owners: Vec<usize> = loads.iter().map(|load| load.worker).collect();
        let mut busy = vec![0.0; self.slowdown.len()];
        for (task, &worker) in owners.iter().enumerate() {
            busy[worker] += time(task, worker);
        }
        let max_load = |busy: &[f64]| busy.iter().copied().fold(0.0, f64::max);
        let busiest = |busy: &[f64]| {
            busy.iter()
                .position(|one| *one >= max_load(busy))
                .unwrap_or(0)
        };
        let (before, first) = (max_load(&busy), busiest(&busy));
        // Greedily move tasks off the busiest worker while that lowers its load.
        for _ in 0..loads.len() {
            let from = busiest(&busy);
            let after = |task: usize, to: usize| {
                (busy[from] - time(task, from)).max(busy[to] + time(task, to))
            };
            let assigned =
                (0..loads.len()).filter(|task| owners[*task] == from && baseline[*task] > 0.0);
            let choices = assigned.flat_map(|task| (0..busy.len()).map(move |to| (task, to)));
            let choices = choices.filter(|(_, to)| *to != from && measured[*to]);
            let best = choices.min_by(|a, b| after(a.0, a.1).total_cmp(&after(b.0, b.1)));
            let Some((task, to)) = best.filter(|(task, to)| after(*task, *to) < busy[from]) else {
                break;
            };
            busy[from] -= time(task, from);
            busy[to] += time(task, to);
            owners[task] = to;
        }
        if max_load(&busy) <= before * REBALANCE_THRESHOLD {
            let all = owners.into_iter().enumerate();
            let moved = all.filter(|(task, to)| loads[*task].worker != *to);
            return moved.collect();
        }
        // Probe an idle worker by giving it a task, because there is no other way to measure its
        // speed.
        let idle = (0..measured.len())
            .find(|to| !measured[*to] && self.slowdown[*to] < SLOWDOWN_THRESHOLD);
        let of_first = || (0..loads.len()).filter(|task| loads[*task].worker == first);
        let several = of_first().filter(|task| baseline[*task] > 0.0).count() > 1;
        let least = of_first().filter(|task| baseline[*task] > 0.0);
        let least = least.min_by(|a, b| baseline[*a].total_cmp(&baseline[*b]));
        least.zip(idle).filter(|_| several).into_iter().collect()
    }

    /// Updates each worker's slowdown estimate. Returns one flag per worker, which is set if the
    /// worker did any work and could therefore be measured.
    fn update_slowdowns(&mut self, loads: &[Load], baseline: &[f64]) -> Vec<bool> {
        let mut measured = Vec::new();
        for (worker, slowdown) in self.slowdown.iter_mut().enumerate() {
            let assigned = || {
                loads
                    .iter()
                    .zip(baseline)
                    .filter(|(load, _)| load.worker == worker)
            };
            let expected: f64 = assigned().map(|(_, baseline)| baseline).sum();
            let elapsed: f64 = assigned().map(|(load, _)| load.nanos as f64).sum();
            measured.push(expected > 0.0);
            *slowdown = if expected > 0.0 {
                let times = elapsed / expected;
                // Treat small differences as noise, such as contention for the CPU.
                if times < SLOWDOWN_THRESHOLD {
                    1.0
                } else {
                    times
                }
            } else {
                // Decay the estimate, so that a worker that was slow is eventually tried again.
                1.0 + (*slowdown - 1.0) * SLOWDOWN_DECAY
            };
        }
        measured
    }
}

/// Estimates how long a task's steps would take on a normal worker, using the median step time
/// among the tasks of the same operator.
fn expected_nanos(loads: &[Load], task: &Load) -> f64 {
    let same = loads
        .iter()
        .filter(|load| load.operator == task.operator && load.steps > 0);
    let mut costs: Vec<f64> = same
        .map(|load| load.nanos as f64 / load.steps as f64)
        .collect();
    costs.sort_by(f64::total_cmp);
    let middle = costs.get(costs.len().saturating_sub(1) / 2);
    middle.copied().unwrap_or(0.0) * task.steps as f64
}

/// A worker counts as slow if it takes at least this multiple of the expected time.
const SLOWDOWN_THRESHOLD: f64 = 2.0;
/// The factor by which an idle worker's excess slowdown decays at each snapshot.
const SLOWDOWN_DECAY: f64 = 0.9;
/// Tasks are migrated only if that reduces the maximum load to this fraction of its current value.
const REBALANCE_THRESHOLD: f64 = 0.75;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns equal loads for tasks placed on `owners`, except that worker 0 takes `slower` times
    /// as long.
    fn loads_with_slow_worker(owners: &[usize], slower: u64) -> Vec<Load> {
        let load = |&worker: &usize| Load {
            operator: 1,
            worker,
            steps: 1_000,
            nanos: 1_000_000 * if worker == 0 { slower } else { 1 },
        };
        owners.iter().map(load).collect()
    }

    /// Returns the total processing time of the busiest worker.
    fn max_load(loads: &[Load]) -> u64 {
        let sum = |worker| {
            let assigned = loads.iter().filter(|load| load.worker == worker);
            assigned.map(|load| load.nanos).sum::<u64>()
        };
        (0..8).map(sum).max().unwrap_or(0)
    }

    #[test]
    fn tasks_migrate_from_slow_worker_and_back() {
        let mut owners: Vec<usize> = (0..64).map(|task| task % 8).collect();
        let mut balance = LoadBalancer::new(8);
        assert_eq!(
            balance.plan_migrations(&loads_with_slow_worker(&owners, 1)),
            []
        );
        for (task, to) in balance.plan_migrations(&loads_with_slow_worker(&owners, 10)) {
            owners[task] = to;
        }
        assert!(
            max_load(&loads_with_slow_worker(&owners, 10)) <= 10_000_000,
            "{owners:?}"
        );
        // Once the first worker is back to normal speed, it must be given tasks again.
        for _ in 0..40 {
            for (task, to) in balance.plan_migrations(&loads_with_slow_worker(&owners, 1)) {
                owners[task] = to;
            }
        }
        assert!(owners.contains(&0), "{owners:?}");
        assert!(
            max_load(&loads_with_slow_worker(&owners, 1)) <= 10_000_000,
            "{owners:?}"
        );
    }

    #[test]
    fn balancer_does_not_move_a_workers_only_task() {
        let mut balance = LoadBalancer::new(2);
        let load = |worker, nanos| Load {
            operator: 1,
            worker,
            steps: nanos / 1_000,
            nanos,
        };
        assert_eq!(
            balance.plan_migrations(&[load(0, 9_000_000), load(1, 1_000_000)]),
            []
        );
        assert_eq!(balance.plan_migrations(&[]), []);
        let heavy = [load(0, 5_000_000), load(0, 5_000_000), load(1, 1_000_000)];
        assert_eq!(balance.plan_migrations(&heavy).len(), 1);
    }
}

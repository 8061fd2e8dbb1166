//! Measures the effects of one election timeout.

use anyhow::Result;

use crate::rng::SplitMix64;
use crate::world::{Environment, Simulation};

/// How often failures occur, in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailureRates {
    /// Average time between two crashes of a leader.
    pub(crate) crash_every: u64,
    /// Average time between two pauses of a server.
    pub(crate) pause_every: u64,
    /// Duration of a pause: exponentially distributed with this mean.
    pub(crate) pause: u64,
}

/// The length and seed of the simulations for one timeout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimulationBudget {
    /// Number of server events while there are no crashes.
    pub(crate) steps: u64,
    /// Number of leader crashes, of leader pauses, and of pauses of other servers.
    pub(crate) crashes: u64,
    pub(crate) seed: u64,
}

/// Results for one timeout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Point {
    /// The election timeout, in microseconds, like all times.
    pub(crate) timeout: u64,
    /// Elections per minute, except those after crashes.
    pub(crate) elections: f64,
    /// Fraction of the time without a leader, except after crashes.
    pub(crate) disturbed: f64,
    /// Average time from a leader's crash until there is a new leader.
    pub(crate) outage: f64,
    /// Total fraction of the time without a leader.
    pub(crate) unavailable: f64,
}

const MINUTE: f64 = 60e6;

/// Frequent events are simulated over a period of time. Rare events are simulated individually, and
/// weighted by their frequency.
///
/// A leader counts from the time when it has committed an entry until another term starts or it
/// crashes. A pause of the leader counts only if the leader loses its term: the pause itself does
/// not depend on the timeout.
pub(crate) fn point(
    around: Environment,
    timeout: u64,
    failure_rates: FailureRates,
    budget: SimulationBudget,
) -> Result<Point> {
    let (mut disturbed, mut elections) = run_without_failures(around, timeout, budget)?;
    let others = (around.servers - 1) as f64;
    for (leader, servers) in [(true, 1.0), (false, others)] {
        let paused = pauses(around, timeout, failure_rates, budget, leader)?;
        let rate = servers / failure_rates.pause_every as f64;
        disturbed += paused.0 * rate;
        elections += paused.1 * rate * MINUTE;
    }
    let disturbed = disturbed.min(1.0);
    let mut outages = 0.0;
    for number in 0..budget.crashes {
        outages += outage(around, timeout, budget.seed ^ (number + 1) << 32)?;
    }
    let outage = outages / budget.crashes as f64;
    let crashed = outage / (outage + failure_rates.crash_every as f64);
    Ok(Point {
        timeout,
        elections,
        disturbed,
        outage,
        unavailable: disturbed + (1.0 - disturbed) * crashed,
    })
}

/// Time without a leader and number of elections per pause, on average.
///
/// Pauses shorter than half of the timeout have no effect, because heartbeats are five times as
/// frequent. The duration of the others is half the timeout plus an exponentially distributed time,
/// because that distribution has no memory. The results are weighted by the probability of such
/// pauses.
fn pauses(
    around: Environment,
    timeout: u64,
    failure_rates: FailureRates,
    budget: SimulationBudget,
    leader: bool,
) -> Result<(f64, f64)> {
    let least = timeout / 2;
    let weight = (-(least as f64) / failure_rates.pause as f64).exp() / budget.crashes as f64;
    if weight < 1e-12 {
        return Ok((0.0, 0.0));
    }
    let (mut without, mut elections) = (0.0, 0.0);
    for number in 0..budget.crashes {
        let seed = budget.seed ^ (number + 1) << 32;
        let mut rng = SplitMix64(!seed);
        let mut world = led(around, timeout, rng.next())?;
        let (term, steps) = (world.term, world.steps + STEPS_MAX);
        world.pause(leader, least + rng.exponential(failure_rates.pause));
        // Until the cluster has been stable again for a while.
        let mut settled = world.resume;
        while world.steps < steps && world.now < settled.max(world.resume) + 5 * timeout {
            let led = world.leader.is_some();
            let passed = world.step()?;
            if !led {
                without += passed as f64;
                settled = world.now;
            }
        }
        elections += (world.term - term) as f64;
    }
    Ok((without * weight, elections * weight))
}

fn run_without_failures(
    around: Environment,
    timeout: u64,
    budget: SimulationBudget,
) -> Result<(f64, f64)> {
    let mut world = Simulation::new(around, timeout, budget.seed)?;
    // The first election is not part of the measurement.
    while world.leader.is_none() && world.steps < budget.steps / 10 {
        world.step()?;
    }
    let (began, term, steps) = (world.now, world.term, world.steps + budget.steps);
    let mut without = 0;
    while world.steps < steps {
        let led = world.leader.is_some();
        let passed = world.step()?;
        without += if led { 0 } else { passed };
    }
    let passed = (world.now - began) as f64;
    let elections = (world.term - term) as f64;
    Ok((without as f64 / passed, elections / passed * MINUTE))
}

/// After this many steps an outage is considered permanent.
const STEPS_MAX: u64 = 20_000;

fn outage(around: Environment, timeout: u64, seed: u64) -> Result<f64> {
    let mut world = led(around, timeout, seed)?;
    let crashed = world.now;
    world.crash_leader();
    let steps = world.steps + STEPS_MAX;
    while world.leader.is_none() && world.steps < steps {
        world.step()?;
    }
    Ok((world.now - crashed) as f64)
}

/// A cluster with a leader, at a random time between two heartbeats.
fn led(around: Environment, timeout: u64, seed: u64) -> Result<Simulation> {
    let mut world = Simulation::new(around, timeout, seed)?;
    while world.leader.is_none() && world.steps < STEPS_MAX {
        world.step()?;
    }
    let moment = world.now + timeout + SplitMix64(seed).below(timeout);
    while (world.now < moment || world.leader.is_none()) && world.steps < 2 * STEPS_MAX {
        world.step()?;
    }
    Ok(world)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAN: Environment = Environment {
        servers: 5,
        delay: 200,
        jitter: 300,
        slow_one_in: 1_000,
        slow: 20_000,
        disk: 300,
        restart: 30_000_000,
        plain: false,
        equal: false,
    };

    #[test]
    fn a_crash_costs_between_one_and_two_timeouts_and_an_election() {
        for timeout in [500_000, 30 * 86_400_000_000] {
            for seed in 1..50 {
                let outage = outage(LAN, timeout, seed << 32).unwrap();
                let timeouts = outage / timeout as f64;
                // The last heartbeat may have been sent a fifth of a timeout ago.
                assert!((0.79..2.1).contains(&timeouts), "{timeouts}");
            }
        }
    }

    #[test]
    fn a_pause_deposes_the_leader_under_short_timeouts_only() {
        let failure_rates = FailureRates {
            crash_every: 1,
            pause_every: 1,
            pause: 20_000,
        };
        let budget = SimulationBudget {
            steps: 1,
            crashes: 20,
            seed: 1,
        };
        let of = |timeout, leader| pauses(LAN, timeout, failure_rates, budget, leader).unwrap();
        assert!(of(2_000, true).1 > 0.5);
        assert!(of(1_000_000, true).1 < 1e-9);
        // Pre-vote: a follower that was paused does not disturb a leader that the others can reach.
        assert!(of(50_000, false).1 < 0.1);
    }
}

//! `cluster snapshot`: two ways to take a consistent snapshot of VMs that transfer money, including
//! the frames in flight.
//!
//! VMs with a common clock are all stopped at one instant. VMs with independent clocks use
//! Chandy-Lamport markers. Restoring either snapshot preserves the total balance.

mod independent;

use std::time::Duration;

use anyhow::Result;
use linux_guests::output;
use machine::cluster::Machines;
use machine::cluster::virtual_lan::{Lan, Link};
use vm_cluster::{Guests, Software};

use independent::IndependentVms;

/// The result of one snapshot method.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// The time of the snapshot on each VM's own clock, in nanoseconds.
    at: Vec<u64>,
    /// The number of frames in flight.
    frames: usize,
    /// The total balance after restoring the snapshot.
    money: Option<u64>,
}

/// Runs both methods. Returns whether both preserved the total balance.
pub(crate) fn show(nodes: usize, seed: u64) -> Result<bool> {
    let by_markers = by_markers(nodes, seed)?;
    let by_global_pause = by_global_pause(nodes, seed)?;
    let all = nodes as u64 * INITIAL_BALANCE;
    output::complain(format_args!(
        "{nodes} machines with {all} coins in all pay each other"
    ));
    let mut is_right = true;
    for (how, outcome) in [
        ("by markers", &by_markers),
        ("all at one time", &by_global_pause),
    ] {
        is_right &= outcome.money == Some(all);
        let at = outcome.at.iter();
        let at: Vec<_> = at.map(|&at| format!("{:.6}", seconds(at))).collect();
        let money = outcome.money.map(|money| money.to_string());
        let money = money.as_deref().unwrap_or("an unknown number of");
        output::complain(format_args!(
            "{how}: the machines' clocks say {} s, {} frames are on their way; those who go on from there have {money} coins",
            at.join(", "),
            outcome.frames
        ));
    }
    Ok(is_right)
}

fn guests(nodes: usize) -> Result<Guests> {
    let software = Software {
        packages: vec!["netcat-openbsd".to_owned()],
        workload: Some(include_bytes!("snapshot/bank.sh").to_vec()),
        ..Default::default()
    };
    Ok(Guests::new(&software, nodes, 128 << 20)?)
}

fn by_markers(nodes: usize, seed: u64) -> Result<Outcome> {
    let guests = guests(nodes)?;
    let mut machines = IndependentVms::new(nodes, seed, |number| guests.builder(number))?;
    machines.run_until(TRANSFERS_MARKER)?;
    machines.run_for(WARM_UP_NS)?;
    let snapshot = machines.snapshot()?;
    machines.run_until(BALANCE_MARKER)?;
    machines.go_back(&snapshot)?;
    machines.run_until(BALANCE_MARKER)?;
    Ok(Outcome {
        at: snapshot.iter().map(|part| part.at).collect(),
        frames: snapshot.iter().map(|part| part.frames.len()).sum(),
        money: money((0..nodes).map(|number| machines.console(number))),
    })
}

fn by_global_pause(nodes: usize, seed: u64) -> Result<Outcome> {
    let guests = guests(nodes)?;
    let lan = Lan::new(nodes, Link::new(Duration::from_millis(12)), seed);
    let mut machines = Machines::new(lan, 1, move |number| guests.builder(number))?;
    for number in 0..nodes {
        machines.with(number, |machine| machine.type_text("0\n0\n"))?;
    }
    let limit = Duration::from_secs(120);
    for number in 0..nodes {
        machines.run_until(number, TRANSFERS_MARKER, limit)?;
    }
    machines.run_to(machines.now() + WARM_UP_NS)?;
    let checkpoint = machines.checkpoint()?;
    machines.run_to(machines.now() + 1_000_000_000)?;
    machines.go_back(&checkpoint)?;
    for number in 0..nodes {
        machines.run_until(number, BALANCE_MARKER, limit)?;
    }
    machines.run_to(machines.now() + 100_000_000)?;
    Ok(Outcome {
        at: vec![checkpoint.now(); nodes],
        frames: checkpoint.frames(),
        money: money((0..nodes).map(|number| machines.console(number))),
    })
}

/// Sums the balances that the VMs have printed.
fn money(consoles: impl Iterator<Item = String>) -> Option<u64> {
    let own = consoles.map(|printed| {
        let mut lines = printed.lines();
        let has = lines.find_map(|line| line.trim().strip_prefix(BALANCE_MARKER));
        has?.trim().parse::<u64>().ok()
    });
    own.sum()
}

fn seconds(nanoseconds: u64) -> f64 {
    Duration::from_nanos(nanoseconds).as_secs_f64()
}

const INITIAL_BALANCE: u64 = 1000;
/// The VMs transfer money for this many nanoseconds before the snapshot.
const WARM_UP_NS: u64 = 100_000_000;
/// A VM prints the first marker before its transfers, and the second with its final balance.
const TRANSFERS_MARKER: &str = "begins to pay";
const BALANCE_MARKER: &str = "has ";

#[cfg(test)]
mod tests {
    use test_support::require;

    use super::*;

    #[test]
    #[ignore = "long test"]
    fn long_both_snapshot_methods_preserve_the_total_balance() {
        require!("apt-get", linux_guests::debian::has_apt());
        let outcomes = [by_markers(2, 3).unwrap(), by_global_pause(2, 3).unwrap()];
        let all = |outcome: &Outcome| outcome.money == Some(2 * INITIAL_BALANCE);
        assert!(outcomes.iter().all(all), "{outcomes:?}");
        assert!(
            outcomes.iter().any(|outcome| outcome.frames > 0),
            "{outcomes:?}"
        );
    }
}

//! Simulates two ideas that Raft rejects: equal timeouts, and answering clients only when a
//! majority knows that an entry is committed. An election by the highest commit index would need
//! the latter.

use anyhow::{Context, Result, ensure};
use comfy_table::{Table, presets};

use crate::time;
use crate::world::{Environment, Simulation};

/// The server that fails before the client is answered.
#[derive(Clone, Copy, PartialEq)]
enum FailedServer {
    Nobody,
    /// A follower that has acknowledged the entry, when the leader commits it.
    One,
    /// Like `One`, after as many others have failed as Raft tolerates.
    Last,
}

/// Number of elections until there is a leader, with random and with equal timeouts.
pub(crate) fn ties(around: Environment, timeout: u64, elections: u64) -> Result<Table> {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["timeouts", "elections", "leader after"]);
    for (name, equal) in [("random, up to twice as long", false), ("all equal", true)] {
        let around = Environment {
            equal,
            // Pre-votes do not count as votes, so the first server that receives all of them may
            // win.
            plain: true,
            ..around
        };
        let mut world = Simulation::new(around, timeout, 1)?;
        while world.leader.is_none() && world.term < elections {
            world.step()?;
        }
        let after = match world.leader {
            Some(_) => time(world.now as f64),
            None => format!("never: {} without one", time(world.now as f64)),
        };
        ensure!(
            world.leader.is_none() == equal,
            "{name}: {} elections, leader {:?}",
            world.term,
            world.leader
        );
        table.add_row([name.to_owned(), world.term.to_string(), after]);
    }
    Ok(table)
}

/// How long a client waits for its answer, by Raft's rule and by the rejected one.
pub(crate) fn answers(around: Environment, timeout: u64, commands: u64) -> Result<Table> {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "answer when a majority has",
        "who crashes meanwhile",
        "p50",
        "p99",
    ]);
    for (lost, says) in [
        (FailedServer::Nobody, "nobody"),
        (FailedServer::One, "one follower that had it"),
        (
            FailedServer::Last,
            "the same one, and only a bare majority was left",
        ),
    ] {
        let waits = (1..=commands).map(|seed| wait(around, timeout, lost, seed));
        let waits: Vec<_> = waits.collect::<Result<_>>()?;
        for (rule, of) in [
            ("the entry (Raft)", 0),
            ("its commit index, too (rejected)", 1),
        ] {
            let mut times: Vec<_> = waits.iter().map(|both| both[of]).collect();
            times.sort_unstable();
            let part = |part: usize| times.get(times.len() * part / 100).copied().unwrap_or(0);
            let [p50, p99] = [50, 99].map(|of| time(part(of) as f64));
            table.add_row([rule.to_owned(), says.to_owned(), p50, p99]);
        }
    }
    Ok(table)
}

/// Times for one command: until the leader has committed it, and until the leader knows that a
/// majority knows this.
fn wait(around: Environment, timeout: u64, lost: FailedServer, seed: u64) -> Result<[u64; 2]> {
    let mut world = Simulation::new(around, timeout, seed)?;
    let majority = usize::try_from(around.servers / 2 + 1)?;
    let all = |world: &Simulation| {
        let mut known = world
            .known()
            .into_iter()
            .map(|known| known.map(|(commit, _)| commit));
        let first = known.next().flatten();
        first.is_some_and(|first| first > 0) && known.all(|other| other == first)
    };
    while world.leader.is_none() || !all(&world) {
        world.step()?;
    }
    let leader = world.leader.context("there is one")?;
    if lost == FailedServer::Last {
        let others = (0..world.known().len()).filter(|place| *place != leader);
        let down = usize::try_from((around.servers - 1) / 2)?;
        others.take(down).for_each(|place| world.crash(place));
    }
    let index = world.propose()?.context("a leader takes commands")?;
    let began = world.now;
    while world.known()[leader].is_none_or(|(commit, _)| commit < index) {
        world.step()?;
    }
    let first = world.now - began;
    if lost != FailedServer::Nobody {
        let known = world.known();
        let has = |place: &usize| known[*place].is_some_and(|(_, durable)| durable >= index);
        let follower = (0..known.len()).find(|place| *place != leader && has(place));
        world.crash(follower.context("a majority has it")?);
    }
    // When the leader learns that a server has stored the commit index on its disk.
    let mut heard: Vec<Option<u64>> = vec![None; world.known().len()];
    while heard.iter().flatten().count() < majority {
        for (place, known) in world.known().into_iter().enumerate() {
            if heard[place].is_none() && known.is_some_and(|(commit, _)| commit >= index) {
                let way = if place == leader { 0 } else { world.network() };
                heard[place] = Some(world.now + around.disk + way);
            }
        }
        world.step()?;
    }
    let second = heard.into_iter().flatten().max().unwrap_or(0);
    Ok([first, second - began])
}

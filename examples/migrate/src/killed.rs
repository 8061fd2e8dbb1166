//! Kills the source or the destination during a migration, and reports where the guest is
//! afterwards.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use linux_guests::output::say;

use crate::Strategy;
use crate::demo::{Demo, End, Pair};
use crate::line::Point;
use crate::process::{MigrateProcess, parse_client_replies};
use crate::sides::RUNS;
use crate::work::Work;

/// Kills one side, and reports what the client observed.
pub(crate) fn run(demo: &Demo, end: End, strategy: Strategy) -> Result<()> {
    let work = Work::new(&demo.shape.storage)?;
    let Pair {
        mut source,
        mut destination,
    } = demo.start(strategy, &work, &[])?;
    let (killed, other) = match end {
        End::Source => (&mut source, &destination),
        End::Destination => (&mut destination, &source),
    };
    let had_moved = killed.wait_until_killed(RUNS)?;
    let verdict = match (end, had_moved, still_responds(other)) {
        (End::Destination, false, true) => {
            "the guest had not moved, and continues at the source with its client"
        }
        (End::Destination, true, false) => {
            "the guest had moved there, and is lost with it; the source does not run its old copy"
        }
        (End::Source, _, true) => "the guest had moved, and continues at the destination",
        (End::Source, _, false) => {
            "the guest, or memory that it needs, was still there, and is lost with it"
        }
        (End::Destination, true, true) => bail!("the guest ran at both ends"),
        (End::Destination, false, false) if demo.kill_at == Point::HandOver => {
            "the guest was given to it, and is lost with it; the source does not run its old copy"
        }
        (End::Destination, false, false) => {
            bail!("the guest was lost although the source still had it")
        }
    };
    // The disks are no longer in use, and contain what the guest wrote.
    drop((source, destination));
    work.check()?;
    say(format_args!(
        "{}: the {} was killed: {verdict}",
        strategy.name(),
        match end {
            End::Source => "source",
            End::Destination => "destination",
        }
    ));
    Ok(())
}

/// Returns whether the client keeps receiving answers: `MORE` new ones must arrive within
/// `TIMEOUT`.
fn still_responds(side: &MigrateProcess) -> bool {
    // Discard the answers that have already arrived. Some earlier answers may still be in transit.
    parse_client_replies(side.out.try_iter()).for_each(drop);
    let until = Instant::now() + TIMEOUT;
    let left = || until.saturating_duration_since(Instant::now());
    let lines = std::iter::from_fn(|| side.out.recv_timeout(left()).ok());
    parse_client_replies(lines).take(MORE).count() == MORE
}

/// The number of answers to wait for. It exceeds the number that could already be in transit.
const MORE: usize = 20;
/// The timeout for a response: longer than any strategy's downtime, and than the wait for a
/// connection.
const TIMEOUT: Duration = Duration::from_secs(15);

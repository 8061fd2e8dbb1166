//! Migrates a guest to a second process and then to a third, which simulates migrating back.

use anyhow::{Context, Result, ensure};
use linux_guests::output::say;

use crate::Strategy;
use crate::demo::{Demo, Pair, milliseconds};
use crate::process::parse_client_replies;
use crate::sides::{CAME, LISTENS, MOVED};
use crate::work::{RIGHT, Work};

/// Migrates a guest there and back, and compares what its client received.
pub(crate) fn run(demo: &Demo, strategy: Strategy) -> Result<()> {
    let work = Work::new(&demo.shape.storage)?;
    let home = demo.spawn_side(demo.from_engine, &["receive"], &[])?;
    let address = home.wait_for_message(LISTENS)?;
    let name = strategy.name();
    let on = ["--on-to", &address, "--strategy", &name];
    let Pair {
        source,
        destination: away,
    } = demo.start(strategy, &work, &on)?;
    source.wait_for_message(MOVED)?;
    away.wait_for_message(MOVED)?;
    home.wait_for_message(CAME)?;
    let mut seen = work.new_progress_tracker();
    let mut all = Vec::new();
    let before = source.out.try_iter().chain(away.out.try_iter());
    all.extend(parse_client_replies(
        before.inspect(|line| seen.process_line(line)),
    ));
    let after = home.out.iter().inspect(|line| seen.process_line(line));
    all.extend(parse_client_replies(after).take(AFTER));
    let pairs = all.iter().zip(&all[1..]);
    let mut waited = 0;
    for (&(before, number), &(at, next)) in pairs {
        // Allow one missing answer, because a migration may split an output line in two.
        ensure!(
            (number + 1..=number + 2).contains(&next),
            "the client received answer {next} directly after {number}"
        );
        waited = waited.max(at - before);
    }
    ensure!(
        all.len() > AFTER,
        "the client received no answer before the move"
    );
    seen.wait_for_readback(&home)
        .context("after the move back")?;
    drop(home);
    work.check()?;
    say(format_args!(
        "{name}: there and back with every answer once and in order, the longest wait for one {:.1} ms",
        milliseconds(waited)
    ));
    if demo.shape.storage.is_written() {
        say(RIGHT);
    }
    Ok(())
}

/// Number of answers to wait for after the migrations.
const AFTER: usize = 100;

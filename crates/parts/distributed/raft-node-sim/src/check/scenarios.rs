//! The scenarios, in the order in which they run.

use raft_node::host::Request;

use super::run::{NODES, Run, Step};
use crate::Mistake;
use crate::cluster::SECOND;

type Scenario = fn(&mut Run<'_>) -> Step;

pub(super) const ALL: [(Mistake, Scenario); 9] = [
    (Mistake::Nondeterminism, single_commands),
    (Mistake::Clock, single_commands),
    (Mistake::BatchBoundaries, different_batches),
    (Mistake::Snapshot, new_member_and_backup),
    (Mistake::Clear, snapshot_over_old_state),
    (Mistake::TornCheckpoint, kills),
    (Mistake::UnsyncedCheckpoint, power_failures),
    (Mistake::Upgrade, rolling_upgrade),
    (Mistake::Combination, all_faults),
];

fn compact_often(run: &mut Run<'_>) {
    for node in run.cluster.nodes.values_mut() {
        node.config.snapshot_bytes = 500;
    }
}

fn single_commands(run: &mut Run<'_>) -> Step {
    run.begin()?;
    run.write_singly(60)?;
    run.settle().map(drop)
}

fn different_batches(run: &mut Run<'_>) -> Step {
    run.begin()?;
    run.write_quickly(100)?;
    run.settle()?;
    run.suspected = Mistake::StaleRead;
    for _ in 0..3 {
        run.write()?;
        let node = run.any_member();
        let answers = run.ask(node)?;
        run.pass(25 * SECOND)?;
        run.expect(&answers)?;
    }
    Ok(())
}

fn new_member_and_backup(run: &mut Run<'_>) -> Step {
    run.begin()?;
    run.write_quickly(50)?;
    let answers = run.settle()?;
    run.call(1, Request::move_member(3, 4, "node-4"))?;
    run.members = vec![1, 2, 4];
    run.pass(5 * SECOND)?;
    run.expect(&answers)?;
    // State that is neither saved nor queried shows in the effects of later commands.
    run.write_quickly(50)?;
    let answers = run.settle()?;
    run.restore_backup()?;
    run.pass(5 * SECOND)?;
    run.expect(&answers)?;
    run.write_quickly(20)?;
    run.settle().map(drop)
}

fn snapshot_over_old_state(run: &mut Run<'_>) -> Step {
    compact_often(run);
    run.begin()?;
    for _ in 0..3 {
        run.write_quickly(20)?;
        run.cluster.network.cuts.extend([(1, 3), (2, 3)]);
        run.members.pop();
        run.write_singly(20)?;
        run.call(1, Request::snapshot())?;
        run.cluster.network.heal();
        run.members.push(3);
        run.settle()?;
    }
    Ok(())
}

fn kills(run: &mut Run<'_>) -> Step {
    compact_often(run);
    run.begin()?;
    for _ in 0..8 {
        let node = run.any_member();
        run.crash_while_writing(node);
        run.write_quickly(10)?;
        run.pass(3 * SECOND)?;
    }
    crash_all(run, false)
}

fn power_failures(run: &mut Run<'_>) -> Step {
    compact_often(run);
    run.begin()?;
    for _ in 0..3 {
        run.write_quickly(25)?;
        crash_all(run, true)?;
    }
    Ok(())
}

fn crash_all(run: &mut Run<'_>, loses_power: bool) -> Step {
    // A crash that is still armed would interrupt the queries.
    (1..=NODES).for_each(|node| run.cancel_crash(node));
    run.pass(5 * SECOND)?;
    run.write()?;
    let answers = run.ask(run.members[0])?;
    (1..=NODES).for_each(|node| run.crash(node, loses_power));
    (1..=NODES).for_each(|node| run.cluster.start(node));
    run.settle()?;
    run.expect(&answers)
}

/// Without an earlier program, this is a rolling restart.
fn rolling_upgrade(run: &mut Run<'_>) -> Step {
    let (check, new) = (run.check, &run.check.program);
    run.client = check.previous.as_ref().unwrap_or(new);
    (1..=NODES).for_each(|node| run.install(node, run.client));
    run.begin()?;
    for node in 1..=3 {
        run.write_quickly(25)?;
        run.pass(12 * SECOND)?;
        // After a kill, the new program replays the old one's commands.
        if run.cluster.random(2) == 0 {
            run.crash(node, false);
        }
        run.restart_in_order(node, new)?;
    }
    run.client = new;
    run.settle()?;
    run.write_quickly(25)?;
    run.settle().map(drop)
}

fn all_faults(run: &mut Run<'_>) -> Step {
    compact_often(run);
    run.begin()?;
    for _ in 0..25 {
        let node = run.any_member();
        match run.cluster.random(7) {
            0 => run.crash_while_writing(node),
            1 => {
                run.crash(node, run.check.has_power_failures);
                run.cluster.start(node);
            }
            2 => run
                .cluster
                .network
                .cuts
                .extend((1..=NODES).map(|from| (from, node))),
            3 => drop(run.submit(node, Request::snapshot())),
            4 => drop(run.submit(node, Request::add_learner(4, "node-4"))),
            5 => drop(run.submit(node, Request::remove_member(4))),
            _ => drop(run.submit(node, Request::transfer_leadership(node))),
        }
        run.write_quickly(8)?;
        run.cluster.network.heal();
    }
    crash_all(run, run.check.has_power_failures)
}

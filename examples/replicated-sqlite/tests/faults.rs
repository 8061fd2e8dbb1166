//! Clients read and write while servers are killed, paused, and lose their databases.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use linearizability::{Budget, Model, Outcome, Recorder, check};
use raft_node::{Client, Error};
use replicated_sqlite::Database;
use rustix::process::Signal;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, sql};

const COUNTERS: u64 = 3;

/// Counters. An input names one, and says whether to increment it. The output is its new value, so
/// a lost or repeated command shows, as does a stale read.
struct Counters;

impl Model for Counters {
    type Input = (u64, bool);
    type Output = u64;
    type State = u64;
    type Part = u64;

    fn part(&self, input: &(u64, bool)) -> u64 {
        input.0
    }

    fn initial(&self) -> u64 {
        0
    }

    fn step(&self, count: &u64, input: &(u64, bool), output: Option<&u64>, next: &mut Vec<u64>) {
        let count = count + u64::from(input.1);
        next.extend(output.is_none_or(|it| *it == count).then_some(count));
    }

    fn never_changes(&self, input: &(u64, bool), _: Option<&u64>) -> bool {
        !input.1
    }
}

type History = Arc<Mutex<Recorder<(u64, bool), u64>>>;

/// Issues requests until `writes` is closed. Clients with even numbers only read.
async fn run_client(
    number: u64,
    client: Client<Database>,
    history: History,
    writes: watch::Sender<u64>,
) {
    let (mut rng, is_writer) = (number, number % 2 == 1);
    for request in (number << 32..).take_while(|_| !writes.is_closed()) {
        let key = seeded_rng::splitmix64(&mut rng) % COUNTERS;
        history
            .lock()
            .unwrap()
            .invoke(request, (key, is_writer))
            .unwrap();
        let result = if is_writer {
            // This rolls back the transaction that other clients' commands share.
            let conflict = client
                .propose(1, &sql("INSERT OR ROLLBACK INTO counter VALUES (0, 0)"))
                .await;
            assert!(!matches!(conflict, Ok(Ok(_))), "{conflict:?}");
            let update = format!("UPDATE counter SET n = n + 1 WHERE key = {key} RETURNING n");
            client.propose(1, &sql(update)).await
        } else {
            client
                .query(1, &sql(format!("SELECT n FROM counter WHERE key = {key}")))
                .await
        };
        let mut history = history.lock().unwrap();
        match result {
            Ok(rows) => {
                history
                    .respond(request, rows.unwrap()[0][0].parse().unwrap())
                    .unwrap();
                writes.send_modify(|count| *count += u64::from(is_writer));
            }
            Err(Error::Unknown(_)) => history.abandon(request).unwrap(),
            Err(Error::Unavailable(_)) => history.fail(request).unwrap(),
            Err(error) => panic!("{error}"),
        }
    }
}

async fn await_writes(writes: &mut watch::Receiver<u64>) {
    let goal = *writes.borrow() + 60;
    let progress = writes.wait_for(|count| *count >= goal);
    let progress = tokio::time::timeout(Duration::from_secs(120), progress).await;
    progress.expect("the cluster accepts no writes").unwrap();
}

async fn operate(rounds: u64) {
    let (mut cluster, history, mut clients) =
        (Cluster::start(), History::default(), JoinSet::new());
    let schema = "CREATE TABLE counter (key INTEGER PRIMARY KEY, n);
        INSERT INTO counter VALUES (0, 0), (1, 0), (2, 0)";
    cluster
        .client(0)
        .propose(1, &sql(schema))
        .await
        .unwrap()
        .unwrap();
    let (counter, mut writes) = watch::channel(0);
    for (number, first) in (0..12).zip((0..3).cycle()) {
        clients.spawn(run_client(
            number,
            cluster.client(first),
            history.clone(),
            counter.clone(),
        ));
    }
    for (round, other) in (0..rounds).zip((0..3).cycle()) {
        await_writes(&mut writes).await;
        let leader = cluster.leader().unwrap_or(other);
        match round % 4 {
            0 => {
                cluster.kill(leader);
                await_writes(&mut writes).await;
                let peer = leader + 1;
                let survivor = (leader + 1) % 3;
                let node = survivor + 1;
                let name = format!(r#"raft_node_peer_unreachable{{node="{node}",peer="{peer}""#);
                while cluster.metric(survivor, &name) != Some(1.0) {
                    await_writes(&mut writes).await;
                }
                cluster.restart(leader);
            }
            // To the others, a paused leader looks like a partition. It wakes up with old requests.
            1 => {
                cluster.signal(leader, Signal::STOP);
                await_writes(&mut writes).await;
                cluster.signal(leader, Signal::CONT);
            }
            2 => (0..3).for_each(|server| cluster.restart(server)),
            _ => {
                cluster.kill(other);
                let database = cluster
                    .directory
                    .path()
                    .join(format!("{}/group-1", other + 1));
                std::fs::remove_dir_all(database).unwrap();
                cluster.restart(other);
                let serving = format!(
                    r#"raft_node_health{{node="{}",group="1",health="serving""#,
                    other + 1
                );
                while cluster.metric(other, &serving) != Some(1.0) {
                    await_writes(&mut writes).await;
                }
            }
        }
    }
    await_writes(&mut writes).await;
    drop(writes);
    clients.join_all().await;
    let history = std::mem::take(&mut *history.lock().unwrap()).finish();
    let outcome = check(&Counters, &history, Budget::default());
    assert!(matches!(outcome, Outcome::Linearizable(_)), "{outcome:?}");
    for name in [
        "log_sync_seconds_count",
        "snapshots_total",
        "leader_changes_total",
    ] {
        let name = format!("raft_node_{name}");
        assert!(
            (0..3).any(|server| cluster.metric(server, &name) > Some(0.0)),
            "{name}"
        );
    }
}

#[tokio::test]
async fn history_is_linearizable_under_kills_pauses_and_lost_databases() {
    operate(8).await;
}

#[tokio::test]
#[ignore = "long test"]
async fn long_history_is_linearizable_under_100_faults() {
    operate(100).await;
}

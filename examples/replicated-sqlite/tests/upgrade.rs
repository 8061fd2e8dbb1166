//! Logs and databases of version 0, and databases that were never replicated.

use std::io;
use std::sync::Arc;

use raft_node::disk::Disk;
use raft_node::host::{Host, Request, Start};
use raft_node::{Config, Context, NodeError, SnapshotReader, SnapshotWriter, StateMachine};
use raft_node_sim::cluster::{self as sim, Application, SECOND};
use replicated_sqlite::{Database, Outcome, Sql};
use rusqlite::Connection;
use tempfile::TempDir;

use crate::cluster::{Cluster, sql};

/// A member without a state, which keeps its group at version 0.
struct Outdated;

impl StateMachine for Outdated {
    type Command = Sql;
    type Reply = Outcome;
    type Query = Sql;
    type Answer = Outcome;

    fn apply(&mut self, _: Sql, _: &Context) -> io::Result<Outcome> {
        Ok(Ok(Vec::new()))
    }

    fn query(&self, _: Sql) -> io::Result<Outcome> {
        Ok(Ok(Vec::new()))
    }

    fn save(&self, _: &mut SnapshotWriter<'_>) -> io::Result<()> {
        Ok(())
    }

    fn load(&mut self, _: &mut SnapshotReader<'_>) -> io::Result<()> {
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The directory of a node's database, or `None` if the node is outdated.
struct Program(Option<TempDir>);

impl Application for Program {
    fn start(
        &self,
        start: Start,
        config: Config,
        disk: Arc<dyn Disk>,
        seed: u64,
    ) -> Result<Host, NodeError> {
        match self.0.as_ref().map(|it| it.path().to_owned()) {
            Some(path) => Host::open(start, config, disk, seed, move |_| Database::open(&path)),
            None => Host::open(start, config, disk, seed, |_| Ok(Outdated)),
        }
    }
}

fn call(cluster: &mut sim::Cluster<Program>, request: Request) -> Outcome {
    let token = cluster.submit(1, 1, request);
    while !cluster.responses.contains_key(&token) {
        cluster.step(u64::MAX);
    }
    let response = cluster.responses.remove(&token).unwrap();
    response
        .map_err(|error| error.to_string())?
        .value()
        .unwrap()
}

fn execute(cluster: &mut sim::Cluster<Program>, text: &str) -> Outcome {
    call(cluster, Request::propose::<Database>(&sql(text)).unwrap())
}

#[test]
fn database_that_is_not_replicated_is_refused_and_kept() {
    let directory = tempfile::tempdir().unwrap();
    let db = Connection::open(directory.path().join("db.sqlite")).unwrap();
    db.execute_batch("CREATE TABLE t (a)").unwrap();
    let before = std::fs::read(directory.path().join("db.sqlite")).unwrap();
    let error = Database::open(directory.path()).unwrap_err();
    assert!(error.to_string().contains("not replicated"), "{error}");
    assert_eq!(
        std::fs::read(directory.path().join("db.sqlite")).unwrap(),
        before
    );
}

#[tokio::test]
async fn parameters_stay_text_unless_the_client_asks_for_types() {
    let cluster = Cluster::start();
    let client = cluster.client(0);
    let untyped = Sql {
        text: "SELECT ?; SELECT ?".to_owned(),
        parameters: vec!["7".to_owned(), "NULL".to_owned()],
    };
    for (request, rows) in [
        (untyped.clone(), [["'7'"], ["'7'"]]),
        (untyped.typed(), [["7"], ["NULL"]]),
    ] {
        assert_eq!(client.propose(1, &request).await.unwrap().unwrap(), rows);
        assert_eq!(client.query(1, &request).await.unwrap().unwrap(), rows);
    }
}

#[test]
fn schema_and_rowid_that_only_version_0_accepted_can_be_read_and_removed() {
    let programs = [true, true, false].map(|it| Program(it.then(|| TempDir::new().unwrap())));
    let cluster = &mut sim::Cluster::new(0, programs);
    (1..=3).for_each(|id| cluster.start(id));
    let members = cluster.addresses(&[1, 2, 3]);
    cluster.request(1, |host, token| host.create_group(token, 1, &members, None));
    let create = "CREATE TABLE u (a CHECK (random(a)))";
    let fill = "CREATE TABLE t (a); INSERT INTO t (rowid, a) VALUES (9223372036854775807, 'last')";
    for text in [create, fill] {
        call(cluster, Request::propose::<Outdated>(&sql(text)).unwrap()).unwrap();
    }
    assert!(execute(cluster, "ANALYZE").unwrap_err().contains("version"));

    cluster.node(3).application.0 = Some(TempDir::new().unwrap());
    for id in [2, 3] {
        cluster.kill(id);
        cluster.start(id);
        cluster.run_for(3 * SECOND);
    }
    let query = Request::query::<Database>(&sql("SELECT a FROM t")).unwrap();
    assert_eq!(call(cluster, query).unwrap(), [["'last'"]]);
    let insert = "INSERT INTO t VALUES (1) RETURNING rowid";
    assert!(execute(cluster, insert).unwrap_err().contains("at random"));
    execute(cluster, "DELETE FROM t WHERE a = 'last'").unwrap();
    assert_eq!(execute(cluster, insert).unwrap(), [["1"]]);
    execute(cluster, "DROP TABLE u; SELECT * FROM missing").unwrap_err();
    execute(cluster, "DROP TABLE u").unwrap();
    assert!(
        execute(cluster, create)
            .unwrap_err()
            .contains("wrong number of arguments")
    );
    cluster.run_for(25 * SECOND);
    for id in 1..=3 {
        let status = cluster.status(id, 1).unwrap();
        assert!(
            status.outage.is_none() && status.verified == status.applied,
            "{status:?}"
        );
    }
}

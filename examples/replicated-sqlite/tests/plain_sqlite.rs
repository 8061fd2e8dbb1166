//! Seeded statements run on three simulated replicas, and on a connection of plain SQLite.

use std::sync::Arc;

use raft_node::disk::Disk;
use raft_node::host::{Host, Request, Start};
use raft_node::{Config, NodeError};
use raft_node_sim::cluster::{Application, Cluster, SECOND};
use replicated_sqlite::{Database, Outcome};
use rusqlite::Connection;
use tempfile::TempDir;

use crate::cluster::sql;

/// `$t` stands for a table, `$n` for a small number and `$v` for a value.
const STATEMENTS: &[&str] = &[
    "CREATE TABLE $t (k INTEGER PRIMARY KEY, a, b TEXT)",
    "CREATE TABLE $t (k INTEGER PRIMARY KEY AUTOINCREMENT, a UNIQUE, b, s AS (a || b) STORED)",
    "CREATE TABLE $t (k PRIMARY KEY, a, b, d AS (date(a, '+1 day'))) WITHOUT ROWID",
    "CREATE TABLE $t AS SELECT k, a, b FROM $t ORDER BY k",
    "CREATE INDEX i$n ON $t (a, b)",
    "CREATE INDEX i$n ON $t (unixepoch(a)) WHERE b IS NOT NULL",
    "CREATE TRIGGER g$n AFTER INSERT ON $t BEGIN UPDATE $t SET b = new.a WHERE k = $n; END",
    "CREATE TRIGGER g$n BEFORE DELETE ON $t WHEN old.k = $n BEGIN SELECT RAISE(ROLLBACK, ''); END",
    "ALTER TABLE $t ADD COLUMN c$n AS (json_extract(a, '$.kind'))",
    "ALTER TABLE $t ADD COLUMN c$n DEFAULT $n CHECK (c$n > 2)",
    "ALTER TABLE $t DROP COLUMN c$n",
    "ALTER TABLE $t RENAME TO $t",
    "DROP TABLE $t",
    "DROP INDEX i$n",
    "DROP TRIGGER g$n",
    "ANALYZE",
    "ANALYZE $t",
    "INSERT INTO $t (k, a, b) VALUES ($n, $v, $v)",
    "INSERT INTO $t (k, a, b) VALUES (1$n, $v, $v), (2$n, $v, $v) RETURNING k, a",
    "INSERT OR ROLLBACK INTO $t (k, a) VALUES ($n, $v)",
    "INSERT OR IGNORE INTO $t (k, a, b) SELECT k + $n, b, a FROM $t ORDER BY k LIMIT 9",
    "REPLACE INTO $t (k, a, b) VALUES ($n, $v, $v)",
    "UPDATE $t SET a = $v WHERE k = $n",
    "UPDATE $t SET b = strftime('%Y', a) WHERE k > $n; DELETE FROM $t WHERE k = $n",
    "UPDATE $t SET b = random()",
    "DELETE FROM $t WHERE k % 9 = $n",
    "SELECT * FROM $t ORDER BY k",
    "PRAGMA table_info($t)",
];
const VALUES: &[&str] = &[
    "NULL",
    "3",
    "2.5",
    "''",
    "'2024-02-28'",
    "'{\"kind\":1}'",
    "X'00ff'",
];

struct Replica(TempDir);

impl Application for Replica {
    fn start(
        &self,
        start: Start,
        config: Config,
        disk: Arc<dyn Disk>,
        seed: u64,
    ) -> Result<Host, NodeError> {
        let path = self.0.path().to_owned();
        Host::open(start, config, disk, seed, move |_| Database::open(&path))
    }
}

fn statement(cluster: &mut Cluster<Replica>) -> String {
    let mut text = cluster.pick(STATEMENTS).to_owned();
    while let Some(hole) = ["$t", "$n", "$v"].into_iter().find(|it| text.contains(it)) {
        let filling = match hole {
            "$t" => format!("t{}", cluster.random(4)),
            "$n" => cluster.random(6).to_string(),
            _ => cluster.pick(VALUES).to_owned(),
        };
        text = text.replacen(hole, &filling, 1);
    }
    text
}

fn rows(db: &Connection, text: &str) -> rusqlite::Result<Vec<Vec<String>>> {
    let mut statement = db.prepare(text)?;
    let columns = 0..statement.column_count();
    let rows = statement.query_map([], |row| {
        columns
            .clone()
            .map(|at| Ok(format!("{:?}", row.get_ref(at)?)))
            .collect()
    });
    rows?.collect()
}

fn run_plainly(db: &Connection, text: &str) -> rusqlite::Result<Vec<Vec<String>>> {
    db.execute_batch("BEGIN")?;
    let result = match text.contains("; DELETE") {
        true => db.execute_batch(text).map(|()| Vec::new()),
        false => rows(db, text),
    };
    if !db.is_autocommit() {
        db.execute_batch(if result.is_ok() { "COMMIT" } else { "ROLLBACK" })?;
    }
    result
}

/// The schema, and the rows of each table or the error that reading them gives.
fn contents(db: &Connection) -> Vec<String> {
    let schema = "SELECT name, sql FROM sqlite_schema WHERE name != 'raft_checkpoint' ORDER BY 1";
    let mut all = vec![format!("{:?}", rows(db, schema).unwrap())];
    for table in ["t0", "t1", "t2", "t3", "sqlite_stat1"] {
        all.push(format!(
            "{:?}",
            rows(db, &format!("SELECT * FROM {table} ORDER BY 1, 2, 3"))
        ));
    }
    all.push(format!(
        "{:?}",
        rows(db, "SELECT * FROM sqlite_sequence ORDER BY 1")
    ));
    all
}

/// Returns how many of 250 statements have succeeded, have failed as in SQLite, and were refused.
fn compare(seed: u64) -> [u64; 3] {
    let mut cluster = Cluster::new(seed, [(); 3].map(|()| Replica(TempDir::new().unwrap())));
    (1..=3).for_each(|id| cluster.start(id));
    let members = cluster.addresses(&[1, 2, 3]);
    cluster.request(1, |host, token| host.create_group(token, 1, &members, None));
    let plain = Connection::open_in_memory().unwrap();
    let mut counts = [0; 3];
    for count in 1..=250 {
        let text = statement(&mut cluster);
        let token = cluster.submit(1, 1, Request::propose::<Database>(&sql(&text)).unwrap());
        while !cluster.responses.contains_key(&token) {
            cluster.step(u64::MAX);
        }
        let response = cluster.responses.remove(&token).unwrap().expect(&text);
        match response.value::<Outcome>().unwrap() {
            Err(cause) if text.contains("random()") && cause.contains("would differ") => {
                counts[2] += 1;
            }
            Err(cause) => {
                let expected = run_plainly(&plain, &text).expect_err(&text).to_string();
                assert_eq!(cause, expected, "seed {seed}: {text}");
                counts[1] += 1;
            }
            Ok(found) => {
                let value =
                    |it: &String| rows(&plain, &format!("SELECT {it}")).unwrap()[0][0].clone();
                let found = found
                    .iter()
                    .map(|row| Vec::from_iter(row.iter().map(value)));
                let expected = run_plainly(&plain, &text).expect(&text);
                assert_eq!(Vec::from_iter(found), expected, "seed {seed}: {text}");
                counts[0] += 1;
            }
        }
        if count % 50 == 0 {
            cluster.kill(3);
            cluster.start(3);
            cluster.run_for(12 * SECOND);
            for id in 1..=3 {
                assert_eq!(cluster.status(id, 1).unwrap().outage, None, "seed {seed}");
                let path = cluster.node(id).application.0.path().join("db.sqlite");
                assert_eq!(contents(&Connection::open(path).unwrap()), contents(&plain));
            }
        }
    }
    counts
}

#[test]
fn statements_give_the_results_of_plain_sqlite_on_each_replica() {
    let counts = Vec::from_iter((0..test_support::cases(20)).map(compare));
    let total = [0, 1, 2].map(|kind| counts.iter().map(|it| it[kind]).sum::<u64>());
    eprintln!("succeeded, failed and refused: {total:?}");
    assert!(total[0] > total[1] / 2);
}

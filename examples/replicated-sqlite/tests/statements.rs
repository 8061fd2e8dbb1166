//! The client, and SQL that would make replicas differ or stop.

use crate::cluster::Cluster;

#[test]
fn statements_run_as_one_transaction_or_are_refused_with_the_cause() {
    let cluster = Cluster::start();
    let succeeds = |arguments: &[&str]| {
        let output = cluster.run(arguments);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let create = "CREATE TABLE t (a UNIQUE, b DEFAULT CURRENT_TIMESTAMP); INSERT INTO t VALUES (?1, X'0aff')";
    succeeds(&["execute", create, "it's"]);
    for (role, text, cause) in [
        (
            "execute",
            "INSERT INTO t VALUES (1, 1); INSERT INTO t VALUES (1, 2)",
            "UNIQUE",
        ),
        (
            "execute",
            "INSERT INTO t VALUES (random(), 1)",
            "differ between replicas",
        ),
        (
            "execute",
            "INSERT INTO t VALUES (date('now'), 1)",
            "differ between replicas",
        ),
        (
            "execute",
            "INSERT INTO t VALUES (1, 1); COMMIT",
            "not authorized",
        ),
        ("execute", "CREATE TEMP TABLE u (a)", "not authorized"),
        ("execute", "CREATE TABLE temp.u (a)", "not authorized"),
        (
            "execute",
            "CREATE TRIGGER temp.g AFTER INSERT ON t BEGIN SELECT 1; END",
            "temporary",
        ),
        (
            "execute",
            "SELECT count(*) FROM RAFT_CHECKPOINT",
            "differs between replicas",
        ),
        ("execute", "DROP TABLE raft_checkpoint", "not authorized"),
        ("execute", "ATTACH 'other' AS other", "not authorized"),
        ("execute", "INSERT INTO t VALUES (?, ?)", "parameters"),
        (
            "execute",
            "SELECT rootpage FROM sqlite_schema",
            "page numbers",
        ),
        (
            "execute",
            "SELECT sqlite_version()",
            "differ between replicas",
        ),
        (
            "execute",
            "SELECT fts3_tokenizer('simple')",
            "differ between replicas",
        ),
        (
            "execute",
            "CREATE TABLE u (a, b AS (timediff(a)))",
            "wrong number of arguments",
        ),
        (
            "execute",
            "CREATE TABLE u (a CHECK (random(a)))",
            "wrong number of arguments",
        ),
        (
            "execute",
            "CREATE TABLE u (a CHECK (load_extension(a)))",
            "unsafe use",
        ),
        (
            "execute",
            "SELECT * FROM t NATURAL JOIN raft_checkpoint",
            "use ON",
        ),
        ("execute", "PRAGMA page_count", "only one replica"),
        (
            "execute",
            "INSERT INTO t (rowid) VALUES (9223372036854775807)",
            "at random",
        ),
        ("query", "DELETE FROM t", "readonly"),
        (
            "query",
            "SELECT format('%.*c', 5000000, 'x')",
            "exceeds 4 MiB",
        ),
    ] {
        let output = cluster.run(&[role, text]);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(1) && errors.contains(cause),
            "{text}: {errors}"
        );
    }
    assert_eq!(
        succeeds(&["query", "SELECT *, 1.0, NULL FROM t"]),
        "'it''s', X'0AFF', 1.0, NULL\n"
    );
    let typed = "SELECT ?, ?, ?; SELECT ?, ?, ?, ?; SELECT ?2";
    assert_eq!(
        succeeds(&[
            "execute",
            typed,
            "-1",
            "real:0.50",
            "NULL",
            "X'0a'",
            "'7'",
            "007",
            "Ada"
        ]),
        "-1, 0.5, NULL\nX'0A', '7', '007', 'Ada'\n0.5\n"
    );
    assert_eq!(
        succeeds(&[
            "query",
            "SELECT ?, ?, ?, ?, ?",
            "1.10",
            "+1.5",
            "1.",
            "1.5",
            "real:2"
        ]),
        "'1.10', '+1.5', '1.', 1.5, 2.0\n"
    );
    let surplus = cluster.run(&["execute", "INSERT INTO t (a) VALUES (?)", "1", "2"]);
    assert!(String::from_utf8_lossy(&surplus.stderr).contains("1 of 2 parameters"));
    let hiding = "CREATE TABLE pragma_table_list (a); CREATE TABLE pragma_table_xinfo (a)";
    succeeds(&["execute", hiding]);
    succeeds(&["backup", "1", "backup"]);
    let stamped = "INSERT INTO t (a) VALUES (1) RETURNING b > '2020'";
    assert_eq!(succeeds(&["execute", stamped]), "1\n");
    let any = "SELECT date('now') > '2020' FROM t ORDER BY random() LIMIT 1";
    assert_eq!(succeeds(&["query", any]), "1\n");
}

//! An operator founds, scales, repairs, backs up and restores a cluster.

use std::fs;

use example_support::demo::Ports;
use example_support::demo_tests::Running;

const PROGRAM: &str = env!("CARGO_BIN_EXE_replicated-sqlite");

#[test]
fn cluster_scales_refuses_a_lost_log_replaces_a_node_and_is_restored() {
    let (root, mut ports) = (tempfile::tempdir().unwrap(), Ports::default());
    let nodes = [1, 2, 3, 4].map(|id| format!("{id}={}", ports.reserve().unwrap()));
    let start = |count: usize, role: &str| {
        let arguments = format!("--nodes {} {role}", nodes[..count].join(","));
        Running::start(PROGRAM, root.path(), &arguments)
    };
    let expect = |count, role: &str, code, text: &str| {
        let (ended, printed) = start(count, role).finish();
        assert!(
            ended == Some(code) && printed.contains(text),
            "{role}: {printed}"
        );
    };
    let first = start(1, "serve 1 1 --start bootstrap");
    expect(1, "execute PRAGMA/**/user_version=7", 0, "");
    let [second, third, fourth] =
        [2, 3, 4].map(|id| start(4, &format!("serve {id} {id} --start join")));
    expect(4, "add 2", 0, "");
    expect(4, "add 3", 0, "");

    drop(first);
    expect(1, "serve 1 1 --start bootstrap", 1, "only once");
    for name in ["1/log", "1/snapshots"] {
        fs::remove_dir_all(root.path().join(name)).unwrap();
    }
    expect(4, "serve 1 1 --start reopen", 1, "has no log");
    expect(4, "replace 1 4", 0, "");
    expect(4, "status", 0, "node 4 at");
    expect(4, "backup 4 4/group-1/db.sqlite", 1, "the node's files");
    expect(4, "backup 4 backup", 0, "");

    drop([second, third, fourth]);
    expect(
        1,
        "serve 1 1 --start bootstrap",
        1,
        "was not written with this log",
    );
    expect(1, "recover 4 recovered", 0, "index");
    for file in ["backup", "recovered"] {
        let _restored = start(
            1,
            &format!("serve 1 of-{file} --start bootstrap --restore {file}"),
        );
        let query = "query PRAGMA/**/user_version";
        expect(1, query, 0, "7");
        let engine = root.path().join(format!("of-{file}/group-1"));
        fs::rename(&engine, engine.with_extension("lost")).unwrap();
        // An entry of the node's own may already have made it rebuild the database.
        let (_, printed) = start(1, query).finish();
        assert!(
            printed.contains("removed or replaced") || printed.trim() == "7",
            "{printed}"
        );
    }
}

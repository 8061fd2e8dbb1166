//! Servers that are added, removed, moved or corrupted.

use raft_kv::store::VALUE_MAX;

use crate::{Cluster, free_addresses, program};

/// Reads a server's own state, once that has the key.
fn await_value(cluster: &Cluster, id: u64, key: &str) -> Vec<u8> {
    let mut get = vec!["get", key, "--exact", "--read=stale"];
    get.extend(["--to", &cluster.addresses[&id]]);
    cluster.wait_for_value("the value", |_| {
        let output = program(&get).output().unwrap();
        output.status.success().then_some(output.stdout)
    })
}

#[test]
fn new_server_gets_the_compacted_state_leads_and_replaces_the_first() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    let value = vec![7; VALUE_MAX];
    for key in ["a", "b", "c"] {
        assert!(
            cluster
                .cli_with_input(&["put", key, "-"], &value)
                .status
                .success()
        );
    }
    let mut snapshot = program(&["admin", "snapshot", "--to", &cluster.addresses[&1]]);
    assert!(snapshot.status().unwrap().success());
    assert!(cluster.status(1).unwrap().snapshot > 3);
    cluster.spawn_among_joining(2, [1, 2]);
    cluster.cli_ok(&["admin", "add", "2", &cluster.addresses[&2]]);
    cluster.cli_ok(&["admin", "transfer", "2"]);
    cluster.cli_ok(&["admin", "remove", "1"]);
    cluster.kill(1);
    cluster.cli_ok(&["put", "d", "later"]);
    assert_eq!(cluster.status(2).unwrap().voters, [2].into());
    assert!(await_value(&cluster, 2, "a") == value);
}

#[test]
fn change_that_would_leave_no_working_majority_fails() {
    let mut cluster = Cluster::start();
    cluster.cli_ok(&["put", "a", "1"]);
    cluster.kill(3);
    let nowhere = free_addresses(1).remove(0);
    let add = ["admin", "add", "4", &nowhere];
    let remove = ["admin", "remove", "2"];
    let outputs = std::thread::scope(|scope| {
        let cluster = &cluster;
        let running = [&add[..], &remove].map(|it| scope.spawn(move || cluster.cli(it)));
        running.map(|it| it.join().unwrap())
    });
    assert_eq!(outputs.map(|it| it.status.code()), [Some(1); 2]);
    cluster.cli_ok(&["put", "a", "2"]);
    assert_eq!(cluster.status(1).unwrap().voters, [1, 2, 3].into());
}

#[test]
fn server_returns_at_a_new_address_and_repairs_its_corrupt_log() {
    let mut cluster = Cluster::start();
    for key in ["a", "b", "c"] {
        cluster.cli_ok(&["put", key, "1"]);
    }
    await_value(&cluster, 3, "c");
    cluster.kill(3);
    assert!(
        program(&["rot"])
            .arg(cluster.data(3))
            .status()
            .unwrap()
            .success()
    );
    cluster.addresses.insert(3, free_addresses(1).remove(0));
    cluster.spawn(3, &[]);
    cluster.wait_for_message(3, "corrupt");
    cluster.cli_ok(&["put", "d", "1"]);
    for key in ["d", "c", "b", "a"] {
        assert_eq!(await_value(&cluster, 3, key), b"1");
    }
}

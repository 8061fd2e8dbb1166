//! Runs the test scripts of etcd's Raft library against this crate.
//!
//! The scripts are not part of this repository. Set `ETCD_SCRIPTS` to etcd's `raft` directory or to
//! a checkout of etcd-io/raft. If the variable is unset, the tests download Debian's package with
//! `apt-get`. `doc/testing.md` explains the known deviations from etcd.

mod changes;
mod cluster;
mod compare;
mod fetch;
mod quorum;
mod reference;
mod script;
mod server;

use fetch::scripts;

#[test]
#[ignore = "system test"]
fn quorums_match_etcd() {
    for script in scripts("quorum/testdata") {
        quorum::run(&script);
    }
}

#[test]
#[ignore = "system test"]
fn membership_changes_match_etcd() {
    for script in scripts("confchange/testdata") {
        changes::run(&script);
    }
}

#[test]
#[ignore = "system test"]
fn cluster_state_matches_etcd() {
    let failed: Vec<_> = scripts("testdata")
        .iter()
        .filter_map(|script| cluster::run(script).err())
        .collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

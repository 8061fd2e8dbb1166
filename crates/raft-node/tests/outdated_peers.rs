//! A node refuses the heartbeats of protocols 1 and 2, and still reads those of 0.1.3.

use std::sync::Arc;

use raft_node::host::{Host, Output, Start};
use raft_node::internal::frame;
use raft_node::{Config, NodeError};
use raft_node_sim::cluster::SimDisk;
use twox_hash::XxHash3_64;

use crate::sim::machine::Machine;

/// Protocols 1 and 2 have odd incarnation IDs, and protocol 3 has even ones.
const OUTDATED: u64 = 7;
const CURRENT: u64 = 8;

/// Returns a heartbeat from node 2 that has no standing.
fn plain_heartbeat(incarnation: u64, to: u64) -> Vec<u8> {
    let cluster = XxHash3_64::oneshot(b"test");
    let header = [1, 2, incarnation, 0, 1, 0, 0];
    let heartbeat_variant = 0_u32;
    let hello = (cluster, [5_u64, 1, 0], "node-2", [0_u64; 3]);
    let refused = None::<u64>;
    let mut packet = Vec::new();
    let fields = (header, heartbeat_variant, to, hello, refused);
    frame::push(&fields, &mut packet).unwrap();
    packet
}

/// Passes a packet to an empty node 1. Returns whether that node answers.
fn is_answered(packet: &[u8]) -> Result<bool, NodeError> {
    let config = Config::new("test", 1, "node-1");
    let disk = Arc::new(SimDisk::default());
    let open = Machine::<1>::opener(Arc::default());
    let mut host = Host::open(Start::Bootstrap, config, disk, 1, open)?;
    host.receive(packet);
    let mut outputs = Vec::new();
    host.poll(&mut outputs)?;
    Ok(outputs.iter().any(|it| matches!(it, Output::Send { .. })))
}

#[test]
fn empty_node_stops_if_an_outdated_one_expects_it() {
    let error = is_answered(&plain_heartbeat(OUTDATED, 1)).unwrap_err();
    let cause = "node 2, which runs a raft-node older than 0.1.3";
    assert!(error.to_string().contains(cause), "{error}");
}

#[test]
fn outdated_node_that_expects_another_is_ignored() {
    assert!(!is_answered(&plain_heartbeat(OUTDATED, 3)).unwrap());
}

#[test]
fn second_heartbeat_of_a_current_node_is_ignored() {
    assert!(!is_answered(&plain_heartbeat(CURRENT, 1)).unwrap());
}

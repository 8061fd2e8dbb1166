//! Host names, tested in a network namespace with its own DNS configuration.

use std::fs;
use std::net::UdpSocket;

use raft_kv::client::write;
use raft_kv::store::Operation;
use test_support::{require, run_in_namespaces};

use crate::Cluster;

/// The network setup for these tests. The DNS server never answers. `here` has two addresses, and
/// nothing listens at the first.
const NETWORK: &str = r#"
    ip link set lo up && cd "$1" && echo "nameserver 127.0.0.1" > resolv &&
    printf '::1 here\n127.0.0.1 here\n' > hosts &&
    mount --bind resolv /etc/resolv.conf && mount --bind hosts /etc/hosts"#;

#[test]
fn quorum_serves_while_dns_hangs() {
    require!(program "ip");
    run_in_namespaces("-mn", NETWORK, write_with_unresolvable_peer);
}

fn write_with_unresolvable_peer() {
    let _silent = UdpSocket::bind("127.0.0.1:53").unwrap();
    let mut cluster = Cluster::start();
    cluster.cli_ok(&["put", "k", "first"]);
    (1..=3).for_each(|id| cluster.kill(id));
    let name = "node-3.example.internal:7003".to_owned();
    cluster.addresses.insert(3, name);
    cluster.spawn(1, &[]);
    cluster.spawn(2, &[]);
    write(&cluster.client_of([3, 1, 2]), &Operation::put("k", "v")).unwrap();
    assert_eq!(cluster.cli_ok(&["get", "k"]), "v\n");
}

#[test]
fn all_addresses_of_a_host_name_are_tried() {
    require!(program "ip");
    run_in_namespaces("-mn", NETWORK, write_through_second_address);
}

fn write_through_second_address() {
    assert!(fs::read_to_string("/etc/hosts").unwrap().contains("here"));
    let mut cluster = Cluster::new();
    let listen = cluster.addresses.clone();
    for address in cluster.addresses.values_mut() {
        *address = address.replace("127.0.0.1", "here");
    }
    for id in 1..=3 {
        cluster.spawn(id, &["--listen", &listen[&id]]);
    }
    cluster.cli_ok(&["put", "k", "v"]);
    assert_eq!(cluster.cli_ok(&["get", "k"]), "v\n");
}

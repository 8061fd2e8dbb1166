//! Host names, tested in a network namespace with its own DNS configuration.

use std::fs;
use std::net::UdpSocket;

use test_support::require;

use crate::{Cluster, namespaces, put};

/// The DNS server never answers. `here` has two addresses, and nothing listens at the first.
const NETWORK: &str = r#"
    ip link set lo up && cd "$1" && echo "nameserver 127.0.0.1" > resolv &&
    printf '::1 here\n127.0.0.1 here\n' > hosts &&
    mount --bind resolv /etc/resolv.conf && mount --bind hosts /etc/hosts"#;

#[test]
fn two_of_three_serve_while_the_name_server_is_silent() {
    require!(program "ip");
    namespaces::run("-mn", NETWORK, the_third_cannot_be_found);
}

fn the_third_cannot_be_found() {
    let _silent = UdpSocket::bind("127.0.0.1:53").unwrap();
    let mut cluster = Cluster::new();
    cluster
        .addresses
        .insert(3, "node-3.example.internal:7003".to_owned());
    cluster.spawn(1, &[]);
    cluster.spawn(2, &[]);
    let mut client = cluster.client_of([1, 2]);
    for count in 0..20_u8 {
        client.write(put("k", &[count])).unwrap();
    }
    // A client that knows the third too does not wait for it either.
    cluster.client_of([3, 1, 2]).write(put("k", b"v")).unwrap();
    // The writes completed before the DNS lookup timed out.
    for id in [1, 2] {
        let said = cluster.said(id);
        assert!(!said.contains("cannot resolve"), "{said}");
    }
}

#[test]
fn every_address_of_a_name_is_tried() {
    require!(program "ip");
    namespaces::run("-mn", NETWORK, the_second_address_is_right);
}

fn the_second_address_is_right() {
    assert!(fs::read_to_string("/etc/hosts").unwrap().contains("here"));
    let mut cluster = Cluster::new();
    let listen = cluster.addresses.clone();
    for address in cluster.addresses.values_mut() {
        *address = address.replace("127.0.0.1", "here");
    }
    for id in [1, 2] {
        cluster.spawn(id, &["--listen", &listen[&id]]);
    }
    cluster.client().write(put("k", b"v")).unwrap();
    assert_eq!(cluster.must(&["get", "k"]), "v\n");
}

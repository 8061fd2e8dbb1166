//! Tests servers that are killed, corrupted, replaced or started with a wrong configuration.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use raft_kv::client::{Client, ClientError};
use raft_kv::protocol::{Effect, Operation, ReadConsistency, Request};
use raft_server::internal::flip_a_bit;

use crate::{Cluster, TIMEOUT, free_addresses, put_operation};

#[test]
fn acknowledged_writes_survive_leader_kill() {
    let mut cluster = Cluster::start();
    let leader = cluster.leader();
    let (stop, written) = (AtomicBool::new(false), AtomicUsize::new(0));
    let acknowledged = thread::scope(|scope| {
        let writers = (0..4).map(|writer| {
            let mut client = cluster.client();
            let (stop, written) = (&stop, &written);
            scope.spawn(move || {
                let mut keys = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let key = format!("{writer}-{}", keys.len());
                    client.write(put_operation(&key, key.as_bytes())).unwrap();
                    keys.push(key);
                    written.fetch_add(1, Ordering::Relaxed);
                }
                keys
            })
        });
        let writers: Vec<_> = writers.collect();
        let reach = |count| {
            while written.load(Ordering::Relaxed) < count {
                thread::sleep(Duration::from_millis(1));
            }
        };
        reach(100);
        let pid = cluster.running[&leader].id().to_string();
        assert!(
            Command::new("kill")
                .args(["-9", &pid])
                .status()
                .unwrap()
                .success()
        );
        reach(written.load(Ordering::Relaxed) + 100);
        stop.store(true, Ordering::Relaxed);
        writers
            .into_iter()
            .flat_map(|writer| writer.join().unwrap())
            .collect::<Vec<_>>()
    });
    cluster.kill(leader);
    let mut client = cluster.client();
    for key in &acknowledged {
        let value = client
            .get(key.as_bytes(), ReadConsistency::Linearizable)
            .unwrap();
        assert_eq!(value.as_deref(), Some(key.as_bytes()), "{key} is lost");
    }
    // The killed server has the writes too, after its restart.
    cluster.spawn(leader, &[]);
    let last = cluster.wait_for_value("its catching up", |cluster| {
        let all: Vec<_> = (1..=3).map_while(|id| cluster.status(id)).collect();
        let same = all.len() == 3 && all.iter().all(|status| status.applied == all[0].commit);
        same.then(|| acknowledged.last().unwrap())
    });
    let mut client = Client::new("raft-kv", &[cluster.addresses[&leader].clone()], TIMEOUT);
    let value = client.get(last.as_bytes(), ReadConsistency::Stale).unwrap();
    assert_eq!(value.as_deref(), Some(last.as_bytes()));
}

#[test]
fn retried_write_is_applied_once() {
    let mut cluster = Cluster::start();
    let mut client = cluster.client();
    let append = |value: &'static [u8]| Operation::Append { key: b"k", value };
    client.write_as(1, append(b"a")).unwrap();
    let leader = cluster.leader();
    client.write_as(2, append(b"b")).unwrap();
    cluster.kill(leader);
    // Retry the write, as a client would if the reply had been lost when the leader died.
    assert_eq!(client.write_as(2, append(b"b")).unwrap(), Effect::Done);
    assert_eq!(
        client.write_as(1, append(b"a")).unwrap(),
        Effect::Superseded
    );
    let key = b"k";
    let swap = Operation::CompareAndSet {
        key,
        expected: Some(b"ab"),
        value: b"c",
    };
    assert_eq!(
        client.write_as(3, swap.clone()).unwrap(),
        Effect::Swapped(true)
    );
    assert_eq!(
        client.write_as(3, swap.clone()).unwrap(),
        Effect::Swapped(true)
    );
    assert_eq!(client.write_as(4, swap).unwrap(), Effect::Swapped(false));
    assert_eq!(
        client
            .get(key, ReadConsistency::Linearizable)
            .unwrap()
            .unwrap(),
        b"c"
    );
    assert_eq!(
        client.get(key, ReadConsistency::Lease).unwrap().unwrap(),
        b"c"
    );
}

#[test]
fn corrupt_log_is_repaired_from_peers() {
    let mut cluster = Cluster::start();
    let mut client = cluster.client();
    for count in 0..40 {
        client
            .write(put_operation(&format!("k{count}"), b"value"))
            .unwrap();
    }
    // Corrupt the leader's log, which is the hardest case.
    let victim = cluster.leader();
    cluster.kill(victim);
    let entry = flip_a_bit(&cluster.data(victim)).unwrap();
    // Also destroys the state machine's database, which is then rebuilt from the log.
    fs::write(cluster.data(victim).join("state.redb"), b"no database").unwrap();
    cluster.spawn(victim, &[]);
    let status = cluster.wait_for_value("the repair", |cluster| {
        cluster.status(victim).filter(|status| {
            status.whole && status.applied == status.commit && status.applied > entry
        })
    });
    assert_eq!(
        status.lost.map(|lost| (lost.first, lost.last)),
        Some((entry, entry))
    );
    let mut client = Client::new("raft-kv", &[cluster.addresses[&victim].clone()], TIMEOUT);
    for count in 0..40 {
        let value = client
            .get(format!("k{count}").as_bytes(), ReadConsistency::Stale)
            .unwrap();
        assert_eq!(value.as_deref(), Some(b"value".as_slice()));
    }
    // The repair is durable: a restart finds no damage.
    cluster.kill(victim);
    cluster.spawn(victim, &[]);
    let status = cluster.wait_for_value("its return", |cluster| cluster.status(victim));
    assert_eq!(status.lost, None);
}

#[test]
fn new_member_installs_snapshot_and_can_lead() {
    let mut cluster = Cluster::start();
    for id in 1..=3 {
        cluster.kill(id);
        cluster.spawn(id, &["--snapshot-mib", "1"]);
    }
    let value = vec![b'v'; 100_000];
    let mut client = cluster.client();
    for count in 0..40 {
        client
            .write(put_operation(&format!("k{}", count % 5), &value))
            .unwrap();
    }
    cluster.wait_for_value("a snapshot", |cluster| {
        cluster
            .status(cluster.leader())
            .filter(|status| status.snapshot > 10)
    });
    let metrics = free_addresses(2);
    cluster.addresses.insert(4, metrics[0].clone());
    cluster.spawn(4, &["--join", "--metrics", &metrics[1]]);
    let (old, to) = (
        cluster.leader().to_string(),
        cluster
            .addresses
            .values()
            .cloned()
            .collect::<Vec<_>>()
            .join(","),
    );
    let admin = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_raft-kv"));
        let output = command
            .arg("admin")
            .args(args)
            .args(["--to", &to])
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    };
    admin(&["add", "4", &metrics[0]]);
    admin(&["transfer", "4"]);
    admin(&["remove", &old]);
    assert_eq!(cluster.leader(), 4);
    let status = cluster.status(4).unwrap();
    assert!(status.voters.contains(&4) && status.voters.len() == 3);
    assert_eq!(
        client
            .get(b"k3", ReadConsistency::Linearizable)
            .unwrap()
            .unwrap(),
        value
    );
    let mut stream = TcpStream::connect(&metrics[1]).unwrap();
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: here\r\n\r\n")
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
    assert!(
        answer.contains("\nraft_kv_snapshots_installed_total 1\n"),
        "{answer}"
    );
    assert!(answer.contains("\nraft_kv_leader 1\n"), "{answer}");
}

/// Runs a server that must refuse to start, and returns its error message.
fn startup_error(mut command: Command) -> String {
    let Output { status, stderr, .. } = command.stderr(Stdio::piped()).output().unwrap();
    assert_eq!(status.code(), Some(2));
    String::from_utf8(stderr).unwrap()
}

#[test]
fn server_reports_startup_errors() {
    let mut cluster = Cluster::start();
    cluster.leader();
    let again = startup_error(cluster.command(1));
    assert!(again.contains("another server uses"), "{again}");
    cluster.kill(2);
    let mut other_cluster = cluster.command(2);
    other_cluster.args(["--cluster", "another"]);
    let wrong = startup_error(other_cluster);
    assert!(
        wrong.contains("belongs to cluster raft-kv, server 2, not to cluster another"),
        "{wrong}"
    );
    let moved = cluster.directory.path().join("1");
    cluster.kill(1);
    fs::rename(cluster.data(2), cluster.directory.path().join("kept")).unwrap();
    fs::rename(moved, cluster.data(2)).unwrap();
    let wrong = startup_error(cluster.command(2));
    assert!(
        wrong.contains("belongs to cluster raft-kv, server 1, not to"),
        "{wrong}"
    );
    let port = startup_error({
        let mut command = cluster.command(1);
        command.args(["--listen", &cluster.addresses[&3]]);
        command
    });
    assert!(port.contains("cannot listen on"), "{port}");
    fs::remove_dir_all(cluster.data(1).join("log")).unwrap();
    let gone = startup_error(cluster.command(1));
    assert!(gone.contains("remove it from the cluster"), "{gone}");
}

#[test]
fn client_reports_refusals_and_timeouts() {
    let mut cluster = Cluster::start();
    cluster.leader();
    let addresses: Vec<_> = cluster.addresses.values().cloned().collect();
    let mut stranger = Client::new("another", &addresses, TIMEOUT);
    let refused = stranger.status().unwrap_err().to_string();
    assert!(
        refused.contains("this is cluster raft-kv, not another"),
        "{refused}"
    );
    let mut client = cluster.client();
    let refused = client
        .admin(&Request::Cut { from: [1].into() })
        .unwrap_err();
    assert!(matches!(refused, ClientError::Refused(_)));
    let long = vec![0; raft_kv::protocol::VALUE_MAX + 1];
    assert!(matches!(
        client.write(put_operation("k", &long)),
        Err(ClientError::Refused(_))
    ));
    cluster.kill(1);
    cluster.kill(2);
    let mut hasty = Client::new("raft-kv", &addresses, Duration::from_millis(300));
    assert!(matches!(
        hasty.write(put_operation("k", b"v")),
        Err(ClientError::Timeout(_))
    ));
}

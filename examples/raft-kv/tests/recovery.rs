//! Tests recovery after the permanent loss of a majority of servers.

use std::path::Path;
use std::process::Command;

use raft_kv::client::{ReadConsistency, get, write};
use raft_kv::store::Operation;

use crate::{Cluster, program};

/// The paths and contents of all files below a directory.
fn contents(directory: &Path) -> Vec<(std::path::PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(contents(&path));
        } else {
            files.push((path.clone(), std::fs::read(path).unwrap()));
        }
    }
    files.sort();
    files
}

fn recover(from: &Path, to: &Path, more: &[&str]) -> (Option<i32>, String) {
    let mut command = program(&["recover", "--from"]);
    let output = command.arg(from).arg("--data").arg(to).args(more).output();
    let output = output.unwrap();
    let message = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(message).unwrap())
}

#[test]
fn cluster_recovers_from_one_data_directory() {
    let mut cluster = Cluster::start();
    let client = cluster.client();
    for count in 0..20 {
        write(&client, &Operation::put(format!("k{count}"), "value")).unwrap();
    }
    let last = cluster.status(cluster.leader()).unwrap().commit;
    cluster.wait_for_value("all of it at server 3", |cluster| {
        cluster.status(3).filter(|status| status.applied >= last)
    });
    let (left, new) = (cluster.data(3), cluster.directory.path().join("new"));
    let (code, message) = recover(&left, &new, &["--accept-loss"]);
    assert!(
        code == Some(1) && message.contains("another node uses"),
        "{message}"
    );
    for id in 1..=2 {
        cluster.kill(id);
    }
    cluster.kill(3);
    let before = contents(&left);

    let (code, message) = recover(&left, &new, &[]);
    assert!(
        code == Some(2) && message.contains("nothing was changed"),
        "{message}"
    );
    assert!(message.contains("entries that the other servers have acknowledged"));
    assert!(!new.exists());
    let (code, message) = recover(&left, &new, &["--accept-loss"]);
    assert!(code == Some(0) && message.contains("--join"), "{message}");
    assert!(
        contents(&left) == before,
        "the folder that is left was changed"
    );
    let (code, message) = recover(&left, &new, &["--accept-loss"]);
    assert!(
        code == Some(1) && message.contains("is not empty"),
        "{message}"
    );

    // Start the new cluster. Later, a server of the old cluster returns with its old data.
    let mut command: Command = program(&["server", "--id", "3", "--peers", &cluster.peers([3])]);
    command.arg("--data").arg(&new);
    cluster.run(3, command);
    let client = cluster.client_of([3]);
    for count in 0..20 {
        let value = get(
            &client,
            format!("k{count}").as_bytes(),
            ReadConsistency::Linearizable,
        );
        assert_eq!(value.unwrap().unwrap(), b"value");
    }
    write(&client, &Operation::put("k0", "new")).unwrap();
    cluster.spawn(1, &[]);
    cluster.wait_for_message(3, "belongs to another cluster");
    cluster.kill(1);

    // Servers can join with empty data directories.
    std::fs::remove_dir_all(cluster.data(1)).unwrap();
    cluster.spawn_among_joining(1, [1, 3]);
    let address = cluster.addresses[&1].clone();
    let added = program(&[
        "admin",
        "add",
        "1",
        &address,
        "--to",
        &cluster.addresses[&3],
    ])
    .output();
    let added = added.unwrap();
    assert!(
        added.status.success(),
        "{}",
        String::from_utf8_lossy(&added.stderr)
    );
    cluster.wait_for_value("a copy of everything", |cluster| {
        let client = cluster.client_of([1]);
        let value = get(&client, b"k0", ReadConsistency::Stale).ok().flatten();
        (value.as_deref() == Some(b"new")).then_some(())
    });
}

#[test]
fn keys_and_values_are_readable_offline() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    cluster.cli_ok(&["put", "b", "2"]);
    cluster.cli_ok(&["put", "a", "1"]);
    cluster.cli_ok(&["delete", "b"]);
    cluster.cli_ok(&["put", "c", "3"]);
    cluster.kill(1);
    let data = cluster.data(1);
    let keys = |more: &[&str]| {
        let output = program(&["keys", "--from"]).arg(&data).args(more).output();
        let output = output.unwrap();
        (
            output.status.code(),
            String::from_utf8(output.stdout).unwrap(),
        )
    };
    assert_eq!(keys(&[]), (Some(0), "a\nc\n".to_owned()));
    assert_eq!(keys(&["--null"]).1, "a\0c\0");
    assert_eq!(keys(&["--value", "c"]), (Some(0), "3".to_owned()));
    assert_eq!(keys(&["--value", "b"]), (Some(1), String::new()));
    let nothing = tempfile::tempdir().unwrap();
    let output = program(&["keys", "--from"]).arg(nothing.path()).output();
    let message = String::from_utf8(output.unwrap().stderr).unwrap();
    assert!(message.contains("has no log"), "{message}");
}

#[test]
fn cluster_recovers_from_an_online_backup() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    let backup = cluster.directory.path().join("backups/monday");
    let arguments = ["backup", backup.to_str().unwrap()];
    cluster.cli_ok(&["put", "colour", "blue"]);
    cluster.cli_ok(&arguments);
    cluster.cli_ok(&["put", "colour", "red"]);
    let (before, again) = (contents(&backup), cluster.cli(&arguments));
    assert!(String::from_utf8_lossy(&again.stderr).contains("choose a new directory"));
    cluster.kill(1);

    let mut command = program(&["server", "--id", "1", "--peers", &cluster.peers([1])]);
    command.arg("--data").arg(&backup);
    cluster.run(1, command);
    assert_eq!(cluster.end(1), Some(2));
    cluster.wait_for_message(1, "is a backup: use `raft-kv recover`");

    let (code, message) = recover(&backup, &cluster.data(2), &["--accept-loss", "--id", "2"]);
    assert!(
        code == Some(0) && message.contains("after this backup"),
        "{message}"
    );
    assert!(contents(&backup) == before, "the backup was changed");
    let listed = program(&["keys", "--from"]).arg(&backup).output().unwrap();
    assert_eq!(listed.stdout, b"colour\n");
    cluster.spawn_among(2, [2]);
    cluster.spawn_among_joining(3, [2, 3]);
    cluster.cli_ok(&["admin", "add", "3", &cluster.addresses[&3]]);
    let value = get(
        &cluster.client_of([3]),
        b"colour",
        ReadConsistency::Linearizable,
    );
    assert_eq!(value.unwrap().unwrap(), b"blue");
}

#[test]
fn old_directories_are_left_alone_by_a_server_and_imported_from_a_majority() {
    let mut cluster = Cluster::new();
    let root = cluster.directory.path().to_owned();
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let archive =
        package.join("../../crates/parts/internal/released-data/data/d621f630/data.tar.xz");
    let mut tar = Command::new("tar");
    tar.current_dir(&root).arg("-xf").arg(archive).args([
        "--strip-components=1",
        "--wildcards",
        "*kv/*",
    ]);
    assert!(tar.status().unwrap().success());
    let before = contents(&root.join("kv"));
    let run = |arguments: &[&str]| {
        let output = program(arguments).current_dir(&root).output().unwrap();
        (
            output.status.code(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };

    let (code, errors) = run(&[
        "server",
        "--id=1",
        "--data=kv/1",
        "--peers",
        &cluster.peers([1]),
    ]);
    assert!(
        code == Some(2) && errors.contains("`raft-kv import"),
        "{errors}"
    );
    let (code, errors) = run(&["import", "--from", "kv/1", "kv/1", "--data=1"]);
    assert!(
        code == Some(1) && errors.contains("no majority"),
        "{errors}"
    );
    let (code, errors) = run(&["import", "--from", "kv/1", "kv/3", "--data=1", "--id=1"]);
    assert_eq!(code, Some(0), "{errors}");
    assert!(contents(&root.join("kv")) == before);

    cluster.spawn_among(1, [1]);
    cluster.spawn_among_joining(2, [1, 2]);
    cluster.cli_ok(&["admin", "add", "2", &cluster.addresses[&2]]);
    cluster.cli_ok(&["admin", "remove", "1"]);
    assert_eq!(cluster.cli_ok(&["get", "colour"]), "blue, then green\n");
}

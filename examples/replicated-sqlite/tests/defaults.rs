//! What a node exposes to other users and other hosts.

use std::io::{Read, Write};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use example_support::demo_tests::Running;
use raft_node::Security;
use raft_node::tls::Tls;
use test_support::{SECOND_ADDRESS, assert_private, run_with_second_address};

fn start(directory: &Path, credentials: &str, arguments: &str, last: &[&str]) -> Running {
    let mut command = Command::new(env!("CARGO_BIN_EXE_replicated-sqlite"));
    command.env(Security::VARIABLE, credentials);
    command.args(arguments.split(' ')).args(last);
    Running::start_command(&mut command, directory, "")
}

#[test]
fn database_log_and_backup_are_private_under_any_umask() {
    run_with_second_address(|| {
        let root = tempfile::tempdir().unwrap();
        let start =
            |arguments: &[&str]| start(root.path(), "", "--nodes 127.0.0.1:7000", arguments);
        let _node = start(&[
            "serve",
            "1",
            "data",
            "--start=bootstrap",
            "--snapshot-bytes=1",
        ]);
        for arguments in [
            &["execute", "CREATE TABLE users (password TEXT)"][..],
            &["execute", "INSERT INTO users VALUES (?)", "hunter2"],
            &["backup", "data", "backup"],
        ] {
            let (code, printed) = start(arguments).finish();
            assert_eq!(code, Some(0), "{printed}");
        }
        assert_private(&root.path().join("data"));
        assert_private(&root.path().join("backup"));
    });
}

#[test]
fn both_ports_on_a_second_address_need_the_credentials() {
    run_with_second_address(|| {
        let root = tempfile::tempdir().unwrap();
        let [ours, other] = ["ours", "other"].map(|name| {
            tcp_mesh::issue_credentials(&root.path().join(name)).unwrap();
            Security::Tls(Tls::from_directory(&root.path().join(name)).unwrap())
        });
        let nodes = format!("--nodes {SECOND_ADDRESS}:7000");
        let metrics = format!("{SECOND_ADDRESS}:9000");
        let serve = [
            "serve",
            "1",
            "data",
            "--start=bootstrap",
            "--metrics",
            &metrics,
        ];
        for (nodes, arguments) in [
            (&nodes[..], &serve[..4]),
            ("--nodes 127.0.0.1:7000", &serve),
        ] {
            let (code, printed) = start(root.path(), "", nodes, arguments).finish();
            assert!(
                code == Some(1) && printed.contains("`cluster-credentials "),
                "{printed}"
            );
        }

        let _node = start(root.path(), "ours", &nodes, &serve);
        let (code, printed) = start(root.path(), "ours", &nodes, &["query", "SELECT 7"]).finish();
        assert!(code == Some(0) && printed.starts_with("7\n"), "{printed}");
        let has_metrics = |security: &Security| {
            let mut stream = security.dial(&metrics, Duration::from_secs(600)).unwrap();
            let mut page = Vec::new();
            let asked = stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n");
            let read = asked.and_then(|()| stream.read_to_end(&mut page));
            read.is_ok() && page.starts_with(b"HTTP/1.0 200")
        };
        assert!(has_metrics(&ours));
        assert!(!has_metrics(&other) && !has_metrics(&Security::Insecure));
    });
}

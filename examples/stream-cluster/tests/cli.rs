//! Runs the example as a user would. The tests of `rdd-ballista` run it on a cluster.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};

use test_support::{Hosts, documented_commands};

/// Adds a file with 250 lines, in which "to" and "be" occur twice.
fn add_file(directory: &Path, name: &str) {
    fs::create_dir_all(directory.join("input")).unwrap();
    // Equal files would be reported as possible copies.
    let indentation = " ".repeat(name.as_bytes()[0].into());
    let text = indentation + &"to be or not to be\n".repeat(250);
    fs::write(directory.join("input").join(name), text).unwrap();
}

fn command(directory: &Path, output: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_stream-cluster"));
    command.current_dir(directory).stderr(Stdio::piped());
    command
        .args(["input", output, "--interval=1"])
        .args(arguments);
    command
}

fn assert_counted(directory: &Path, files: usize) {
    let text = fs::read_to_string(directory.join("output/counts.txt")).unwrap();
    let counts = |(word, each)| (1..=files * each).map(move |count| format!("{word} {count}"));
    let words = [("to", 500), ("be", 500), ("or", 250), ("not", 250)];
    let mut expected: Vec<_> = words.into_iter().flat_map(counts).collect();
    let mut lines: Vec<_> = text.lines().collect();
    expected.sort();
    lines.sort_unstable();
    assert_eq!(lines, expected);
}

/// Runs a process for each output directory. Returns whether each succeeded, and its errors.
fn run_processes(directory: &Path, outputs: [&str; 2], credentials: &str) -> [(bool, String); 2] {
    let listeners = [(); 2].map(|()| TcpListener::bind((host(), 0)).unwrap());
    let addresses = listeners.map(|listener| listener.local_addr().unwrap().to_string());
    let children = [0, 1].map(|own| {
        let mut command = command(directory, outputs[own], &["process", "--run=1"]);
        command.args([
            "--addresses",
            &addresses.join(","),
            "--own",
            &own.to_string(),
        ]);
        command
            .env("SOFTMETAL_CREDENTIALS", credentials)
            .spawn()
            .unwrap()
    });
    children.map(|child| {
        let ended = child.wait_with_output().unwrap();
        (
            ended.status.success(),
            String::from_utf8(ended.stderr).unwrap(),
        )
    })
}

/// Returns a loopback address on which no other program takes the chosen ports.
fn host() -> Ipv4Addr {
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, 1, high, low)
}

#[test]
fn job_continues_in_each_runtime() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let run_batches = |tasks| {
        let mut command = command(directory, "output", &["batches", "--reads=1", tasks]);
        let ended = command.output().unwrap();
        assert!(ended.status.success(), "{ended:?}");
    };
    add_file(directory, "a");
    add_file(directory, "b");
    run_batches("--tasks=3");
    assert_counted(directory, 2);

    tcp_mesh::issue_credentials(&directory.join("ours")).unwrap();
    add_file(directory, "c");
    for ended in run_processes(directory, ["output"; 2], "ours") {
        assert_eq!(ended, (true, String::new()));
    }
    assert_counted(directory, 3);

    add_file(directory, "d");
    for (succeeded, errors) in run_processes(directory, ["output", "other"], "") {
        assert!(!succeeded && errors.contains("is not shared"), "{errors}");
    }
    assert_counted(directory, 3);
    for (succeeded, errors) in run_processes(directory, ["output"; 2], "") {
        assert!(succeeded && errors.is_empty(), "{errors}");
    }
    assert_counted(directory, 4);

    add_file(directory, "e");
    run_batches("--tasks=1");
    assert_counted(directory, 5);
}

#[test]
fn processes_run_on_two_hosts_by_the_docs() {
    let Some(hosts) = Hosts::new() else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    tcp_mesh::issue_credentials(&directory.join("ours")).unwrap();
    add_file(directory, "a");
    let page = include_str!("../../../crates/dataflow/doc/clusters.md");
    let mut children = Vec::new();
    for (host, arguments) in documented_commands(page, "stream-cluster") {
        if let Some(options) = arguments.strip_prefix("/shared/in /shared/out process --follow ") {
            let mut command = hosts.command(host, env!("CARGO_BIN_EXE_stream-cluster"));
            command
                .args(["input", "output", "process"])
                .args(options.split(' '));
            command
                .current_dir(directory)
                .env("SOFTMETAL_CREDENTIALS", "ours");
            children.push(command.spawn().unwrap());
        }
    }
    for mut child in children {
        assert!(child.wait().unwrap().success());
    }
    assert_counted(directory, 1);
}

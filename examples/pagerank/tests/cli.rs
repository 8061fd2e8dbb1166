//! Worker failures do not change the ranks.

use example_support::cli::{ends_quietly_unread, ends_with, succeed};

const PROGRAM: &str = env!("CARGO_BIN_EXE_pagerank");

/// The sum of the ranks of a generated graph, regardless of how they are computed.
fn sum(arguments: &[&str]) -> String {
    let edges = test_support::sized("10000", "100000");
    let printed = succeed(
        PROGRAM,
        &[&["--edges", edges, "--iterations", "4"], arguments].concat(),
    );
    let sum = printed.split_once("sum ").map(|(_, after)| after);
    let sum = sum.and_then(|after| after.split_whitespace().next());
    sum.unwrap_or_else(|| panic!("no sum: {printed}"))
        .to_owned()
}

#[test]
fn lost_and_slow_workers_change_no_rank() {
    let undisturbed = sum(&[]);
    assert_eq!(sum(&["--kill-worker-at", "9"]), undisturbed);
    assert_eq!(sum(&["--straggler"]), undisturbed);
    let processes = ["--cluster", "processes", "--kill-worker-at", "9"];
    assert_eq!(sum(&processes), undisturbed);
}

#[test]
fn errors_set_exit_code() {
    ends_quietly_unread(PROGRAM, &["--edges", "1000", "--iterations", "2"]);
    ends_with(2, PROGRAM, &["--iterations", "0"]);
    ends_with(1, PROGRAM, &["--address", "no-scheme"]);
    let without_server = std::process::Command::new(PROGRAM)
        .args(["--cluster", "ballista"])
        .env("PATH", "/nonexistent")
        .env_remove("RDD_ADDRESS")
        .output();
    assert_eq!(without_server.unwrap().status.code(), Some(2));
}

#[test]
fn edge_lists_are_ranked_or_their_bad_line_is_named() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let input = [
        "--input",
        file.path().to_str().unwrap(),
        "--iterations",
        "1",
    ];
    for (text, cluster) in [
        ("# FromNodeId\tToNodeId\n1\t2\n1\t3\n2\t3\n", "local"),
        (
            "\u{feff}Source,Target\r\n1,2\r\n\r\n1,3\r\n1,3\r\n2,3",
            "processes",
        ),
    ] {
        std::fs::write(&file, text).unwrap();
        let printed = succeed(PROGRAM, &[&input[..], &["--cluster", cluster]].concat());
        assert!(
            printed.contains("best 3 (1.425), 2 (0.575), 1 (0.150)"),
            "{printed}"
        );
    }
    std::fs::write(&file, "1 2\n2 3 0.5\n").unwrap();
    let output = std::process::Command::new(PROGRAM)
        .args(input)
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("line 2: \"2 3 0.5\""));
    assert_eq!(output.status.code(), Some(1));
}

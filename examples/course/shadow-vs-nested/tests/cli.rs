//! Compares the designs.

mod on_shadow;

use example_support::cli::{self, ends_quietly_unread, ends_with, fails_on_a_full_disk, succeed};
use test_support::require;

const PROGRAM: &str = env!("CARGO_BIN_EXE_shadow-vs-nested");

#[test]
fn every_design_runs_every_workload() {
    let folder = tempfile::tempdir().unwrap();
    let drawing = folder.path().join("cost.svg");
    succeed(
        PROGRAM,
        &["--rounds", "2", "--svg", drawing.to_str().unwrap()],
    );
    assert!(std::fs::read_to_string(drawing).unwrap().contains("</svg>"));
    ends_with(2, PROGRAM, &["--workload", "none"]);
}

#[test]
fn report_compares_clustered_and_single_exits() {
    let printed = succeed(PROGRAM, &["--clusters", "--rounds", "20"]);
    assert!(printed.contains("VMREADs"), "{printed}");
    ends_with(2, PROGRAM, &["--clusters", "--workload", "fork"]);
    ends_quietly_unread(PROGRAM, &["--workload", "fork", "--rounds", "2"]);
    fails_on_a_full_disk(PROGRAM, &["--workload", "fork", "--rounds", "2"]);
}

#[test]
#[ignore = "long test"]
fn long_the_commands_of_the_course_run() {
    cli::run_course_commands(PROGRAM);
}

#[test]
#[ignore = "long test"]
fn long_an_e1000_causes_more_exits_per_round_trip_than_virtio() {
    require!(program "apt-get");
    let printed = succeed(PROGRAM, &["--round-trips"]);
    let [e1000, virtio] = ["e1000", "virtio"].map(|name| {
        let cells = cli::cells(&printed, name);
        [1, 3, 4].map(|column| cells[column].parse::<f64>().unwrap())
    });
    // One kick to send, and now and then one for new receive buffers.
    assert!((1.0..1.5).contains(&virtio[0]), "{printed}");
    assert!(e1000[0] > 4.0 && e1000[2] < e1000[1] - 1.0, "{printed}");
    assert!(virtio[2] <= virtio[1] && virtio[1] < e1000[2], "{printed}");
}

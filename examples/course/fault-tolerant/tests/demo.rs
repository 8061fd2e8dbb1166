//! The program as its users run it.

use example_support::cli;
use test_support::{find_program, require};

const PROGRAM: &str = env!("CARGO_BIN_EXE_fault-tolerant");

/// A busy host may be silent for longer than an idle one.
const PATIENT: [&str; 4] = ["--silence", "3000", "--seconds", "1"];

fn run(arguments: &[&str]) -> (Option<i32>, String) {
    cli::run(PROGRAM, &[&PATIENT, arguments].concat())
}

/// Whether guests can have a disk. Reports a skip if not; the rest of the test still runs.
fn has_ext4() -> bool {
    require!("mke2fs", find_program("/sbin/mke2fs"));
    true
}

#[test]
fn failover_is_transparent_to_clients() {
    require!(program "apt-get");
    let folder = tempfile::tempdir().unwrap();
    let [page, disk] = ["timeline.html", "disk.img"].map(|name| folder.path().join(name));
    let page = page.to_str().unwrap();
    let mut arguments = vec!["--kills", "2", "--timeline", page];
    let has_disk = has_ext4();
    if has_disk {
        arguments.extend(["--disk", disk.to_str().unwrap()]);
    }
    let (code, text) = run(&arguments);
    assert_eq!(code, Some(0), "{text}");
    assert_eq!(text.contains("the disk is intact"), has_disk, "{text}");
    // The hosts' copies were deleted.
    let files = folder.path().read_dir().unwrap().count();
    assert_eq!(files, 1 + usize::from(has_disk));
    for wanted in [
        "host a is killed",
        "host b took over from a",
        "host b is killed",
        "host c took over from b",
        "lose one every 22 hours",
        "the clients saw one machine",
    ] {
        assert!(text.contains(wanted), "{wanted}: {text}");
    }
    let page = std::fs::read_to_string(page).unwrap();
    assert_eq!(page.matches("killed</title>").count(), 2, "{page}");
}

#[test]
#[ignore = "long test"]
fn long_one_replica_continues_after_a_network_partition() {
    require!(program "apt-get");
    let (code, text) = run(&["--partition", "--cpus", "2"]);
    assert_eq!(code, Some(0), "{text}");
    let one = text.contains("host a continues, host b halts");
    let other = text.contains("host b continues, host a halts");
    assert!(one != other, "{text}");
}

#[test]
#[ignore = "long test"]
fn long_without_the_output_rule_clients_see_two_machines() {
    require!(program "apt-get");
    // This is only possible if an answer was sent that the other host did not know of yet.
    let is_noticed = (0..3).any(|_| {
        let (code, text) = run(&["--no-output-rule"]);
        let is_noticed = text.contains("no single machine gives these answers");
        assert_eq!(code, Some(i32::from(is_noticed)), "{text}");
        is_noticed
    });
    assert!(is_noticed);
}

#[test]
fn clients_detect_split_brain_without_arbiter() {
    require!(program "apt-get");
    let (code, text) = run(&["--split-brain"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(
        text.contains("no single machine gives these answers"),
        "{text}"
    );
}

#[test]
fn cluster_fails_over_without_arbiter() {
    require!(program "apt-get");
    let disk = has_ext4().then_some("--disk");
    let arguments: Vec<_> = ["--hosts", "3"].into_iter().chain(disk).collect();
    let (code, text) = run(&arguments);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("the clients saw one machine"), "{text}");
    assert_eq!(
        text.contains("the disk is intact"),
        disk.is_some(),
        "{text}"
    );
}

#[test]
#[ignore = "long test"]
fn long_a_diverged_backup_is_detected_and_replaced() {
    require!(program "apt-get");
    let (code, text) = run(&["--flip"]);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("detected after"), "{text}");
    assert!(text.contains("debug registers of processor 0"), "{text}");
}

#[test]
#[ignore = "long test"]
fn long_checkpoints_replicate_guests_that_cannot_be_replayed() {
    require!(program "apt-get");
    let disk = has_ext4().then_some("--disk");
    let arguments: Vec<_> = ["--checkpoints", "50"].into_iter().chain(disk).collect();
    let (code, text) = run(&arguments);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("host b took over from a"), "{text}");
}

#[test]
#[ignore = "long test"]
fn long_a_guest_bug_stops_both_replicas() {
    require!(program "apt-get");
    let (code, text) = run(&["--bug"]);
    assert_eq!(code, Some(1), "{text}");
    let both = "the guest of host a has crashed\nthe guest of host b has crashed\n";
    assert!(text.contains(both), "{text}");
}

#[test]
#[ignore = "long test"]
fn long_an_array_enlarges_checkpoints_but_not_the_log() {
    require!(program "apt-get");
    // Costs are known for whole seconds with a backup.
    let arguments = "--busy array --checkpoints 200 --seconds 4 --silence 3000";
    let text = cli::succeed(PROGRAM, &arguments.split(' ').collect::<Vec<_>>());
    let [log, state] = ["log with payload", "checkpoints"].map(|name| {
        let rate = cli::cells(&text, name)[1].trim_end_matches(" Mbit/s");
        rate.parse::<f64>().unwrap()
    });
    assert!(log > 0.0 && state > 500.0 * log, "{text}");
}

#[test]
fn wrong_arguments_are_refused() {
    for arguments in [
        &["--hosts", "1"][..],
        &["--hosts", "3", "--kills", "2"],
        &["--partition", "--no-output-rule"],
        &["--disk", "/no/such/folder/disk"],
        &["--disk", env!("CARGO_MANIFEST_PATH")],
        &["--busy", "writes"],
        &["--bug", "--partition"],
        &["host", "--name", "a"],
        &[
            "host",
            "--name",
            "../a",
            "--hub",
            "localhost:1",
            "--arbiter",
            "/",
        ],
        &["host", "--name", "a", "--hub", "nowhere", "--arbiter", "/"],
    ] {
        cli::ends_with(2, PROGRAM, arguments);
    }
}

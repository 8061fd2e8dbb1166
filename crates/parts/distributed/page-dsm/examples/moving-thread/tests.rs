//! Migrates the thread between three processes.

use std::process::Command;

use page_dsm::linux::{JoinError, Options, Peers, Region};

use crate::thread;

const SKIPPED: i32 = 78;
/// The environment variable that gives a child process its node ID and the peers' addresses.
const CHILD_ENV: &str = "PAGE_DSM_HOSTS_A_THREAD";

/// The thread's pointers to other frames of its stack, and its return addresses, are valid in all
/// processes.
#[test]
fn thread_migrates_to_another_process() {
    if let Ok(arguments) = std::env::var(CHILD_ENV) {
        return host_thread(&arguments);
    }
    test_support::require!("disable-aslr", thread::disable_aslr());
    let directory = tempfile::tempdir().unwrap();
    let start = |node: u8| {
        let mut process = Command::new(std::env::current_exe().unwrap());
        let arguments = format!("{node} {}", directory.path().display());
        process.args(["tests::thread_migrates_to_another_process", "--exact"]);
        process.env(CHILD_ENV, arguments).spawn().unwrap()
    };
    for mut process in (0..3).map(start).collect::<Vec<_>>() {
        let status = process.wait().unwrap();
        if status.code() == Some(SKIPPED) {
            test_support::skip("userfaultfd", "not available for shared memory");
        } else {
            assert!(status.success(), "{status}");
        }
    }
}

/// The entry point of each child process.
fn host_thread(arguments: &str) {
    let (node, directory) = arguments.split_once(' ').unwrap();
    let node = node.parse().unwrap();
    let peers = Peers::Folder(directory.into());
    let region = match Region::join(Options::new(node, 3, peers, thread::PAGES)) {
        Err(JoinError::Memory(_)) => std::process::exit(SKIPPED),
        region => region.unwrap(),
    };
    let summary = thread::run_host(&region, node.into(), 3).unwrap();
    // The eight queens problem has 92 solutions, and the thread migrates after each one.
    assert_eq!((summary.solutions, summary.moves), (92, 92));
    assert!(summary.pages > 0 && !summary.time.is_zero(), "{summary:?}");
    region.leave().unwrap();
}

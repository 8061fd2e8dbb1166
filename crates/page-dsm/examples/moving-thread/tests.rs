//! Migrates the thread between three processes.

use std::process::Command;

use page_dsm::linux::{JoinError, Options, Peers, Region};

use crate::thread;

const SKIPPED: i32 = 78;
/// The environment variable that gives a child process its node ID and the peers' addresses.
const WHICH: &str = "PAGE_DSM_HOSTS_A_THREAD";

/// The thread's pointers to other frames of its stack, and its return addresses, are valid in all
/// processes.
#[test]
fn thread_migrates_to_another_process() {
    if let Ok(which) = std::env::var(WHICH) {
        return host_thread(&which);
    }
    test_support::require!("disable-aslr", thread::keep_addresses());
    let folder = tempfile::tempdir().unwrap();
    let start = |node: u8| {
        let mut process = Command::new(std::env::current_exe().unwrap());
        let which = format!("{node} {}", folder.path().display());
        process.args(["tests::thread_migrates_to_another_process", "--exact"]);
        process.env(WHICH, which).spawn().unwrap()
    };
    for mut process in (0..3).map(start).collect::<Vec<_>>() {
        let ended = process.wait().unwrap();
        if ended.code() == Some(SKIPPED) {
            test_support::skip("userfaultfd", "not available for shared memory");
        } else {
            assert!(ended.success(), "{ended}");
        }
    }
}

/// The part of each child process.
fn host_thread(which: &str) {
    let (node, folder) = which.split_once(' ').unwrap();
    let node = node.parse().unwrap();
    let peers = Peers::Folder(folder.into());
    let region = match Region::join(Options::new(node, 3, peers, thread::PAGES)) {
        Err(JoinError::Memory(_)) => std::process::exit(SKIPPED),
        region => region.unwrap(),
    };
    let trip = thread::host(&region, node.into(), 3).unwrap();
    // The eight queens' 92 solutions, and a move after each.
    assert_eq!((trip.found, trip.moves), (92, 92));
    assert!(trip.pages > 0 && !trip.time.is_zero(), "{trip:?}");
    region.leave().unwrap();
}

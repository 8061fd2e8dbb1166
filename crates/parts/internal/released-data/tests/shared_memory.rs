//! Snapshots of `page-dsm`, in which four nodes have counted the primes below 4,000,000.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread;

use page_dsm::linux::{Options, Peers, Region};

use crate::archive::unpack;
use crate::output::assert_output;

const NODES: u8 = 4;
const PAGES: u32 = 3;
/// The indices of the words, on three pages.
const NEXT_NUMBER: usize = 0;
const PRIMES: usize = 512;
const BARRIER_BEFORE_SNAPSHOT: usize = 1024;
const BARRIER_AFTER_SNAPSHOT: usize = 1025;

#[test]
fn snapshots_without_the_id_of_their_run() {
    assert_resumes("f8814f3/data.tar.xz");
    assert_resumes("d2886ffd/data.tar.xz");
}

#[test]
fn chain_of_snapshots_with_the_id_of_its_run() {
    assert_resumes("d621f630/shared-memory.tar.xz");
}

fn assert_resumes(archive: &str) {
    let data = unpack(archive, &["dsm"]);
    let directory = data.path("dsm");
    let reports = thread::scope(|scope| {
        let directory = &directory;
        let nodes = (0..NODES).map(|node| scope.spawn(move || resume(node, directory)));
        let nodes = Vec::from_iter(nodes);
        Vec::from_iter(nodes.into_iter().map(|node| node.join().unwrap()))
    });
    for report in reports {
        assert_output(&report, "began with 283146", "04c7ac03e6a34b03");
    }
}

/// Restores one node's part, adds a snapshot, and returns the count before and after it.
fn resume(node: u8, directory: &Path) -> String {
    let mut options = Options::new(node, NODES, Peers::Folder(directory.into()), PAGES);
    options.snapshots = Some(directory.join("snapshots"));
    let region = Region::join(options).unwrap();
    let restored = region[PRIMES].load(SeqCst);
    let next_number = region[NEXT_NUMBER].fetch_add(100_000, SeqCst);
    barrier(&region[BARRIER_BEFORE_SNAPSHOT]);
    let primes = region[PRIMES].load(SeqCst);
    region.snapshot().unwrap();
    // A node that leaves before the others have called `snapshot` makes their calls fail.
    barrier(&region[BARRIER_AFTER_SNAPSHOT]);
    region.leave().unwrap();
    assert!(next_number >= 4_000_000, "no work is left: {next_number}");
    format!("began with {restored}\nprocesses: {primes} primes\n")
}

fn barrier(arrivals: &AtomicU64) {
    let nodes = u64::from(NODES);
    let complete = (arrivals.fetch_add(1, SeqCst) + 1).next_multiple_of(nodes);
    while arrivals.load(SeqCst) < complete {
        thread::yield_now();
    }
}

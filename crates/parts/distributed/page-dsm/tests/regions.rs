//! Tests of `Region`. The nodes run as threads, but each has its own mapping as if it were a
//! separate process.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Barrier, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use page_dsm::linux::{Faults, JoinError, Loss, OnLoss, Options, Peers, Region, Security, Tls};
use page_dsm::{Manager, Placement};

/// Runs `act` on each of `nodes` regions, for several combinations of fault handling modes.
fn run(nodes: u8, options: impl Fn(&mut Options) + Sync, act: impl Fn(u8, Region) + Sync) {
    for faults in [
        [Faults::Service; 2],
        [Faults::Thread; 2],
        [Faults::Thread, Faults::Service],
        [Faults::OneSided; 2],
        [Faults::Service, Faults::OneSided],
    ] {
        run_with(nodes, faults, &options, &act);
    }
}

fn run_with(
    nodes: u8,
    faults: [Faults; 2],
    options: impl Fn(&mut Options) + Sync,
    act: impl Fn(u8, Region) + Sync,
) {
    let directory = tempfile::tempdir().unwrap();
    thread::scope(|scope| {
        for node in 0..nodes {
            let (directory, options, act) = (directory.path(), &options, &act);
            scope.spawn(move || {
                let faults = faults[usize::from(node % 2)];
                if let Some(region) = join(node, nodes, faults, directory, options) {
                    act(node, region);
                }
            });
        }
    });
}

fn join(
    node: u8,
    nodes: u8,
    faults: Faults,
    directory: &Path,
    change: impl Fn(&mut Options),
) -> Option<Region> {
    let mut options = Options::new(node, nodes, Peers::Folder(directory.into()), 4);
    change(&mut options);
    match Region::join_with(options, faults) {
        Ok(region) => Some(region),
        Err(JoinError::Memory(error)) => {
            test_support::skip("userfaultfd", error);
            None
        }
        Err(error) => panic!("{error:?}"),
    }
}

/// The fault handling mode for tests that do not depend on it.
const SERVICE: [Faults; 2] = [Faults::Service; 2];

/// Waits until all nodes have arrived, using the word `counter` of the region as a barrier.
fn barrier(region: &Region, counter: usize, nodes: u64) {
    region[counter].fetch_add(1, SeqCst);
    while !region[counter].load(SeqCst).is_multiple_of(nodes) {
        thread::yield_now();
    }
}

#[test]
fn concurrent_increments_are_not_lost() {
    for manager in [
        Manager::Fixed(Placement::Hashed),
        Manager::Dynamic(Placement::Hashed),
    ] {
        run(
            3,
            |options| options.manager = manager,
            |_, region| {
                for _ in 0..1000 {
                    region.words()[700].fetch_add(1, SeqCst);
                }
                barrier(&region, 0, 3);
                assert_eq!(region[700].load(SeqCst), 3000);
                barrier(&region, 1, 3);
                region.leave().unwrap();
            },
        );
    }
}

/// Covers pages that are revoked before the faulting thread runs, and concurrent commands.
#[test]
fn concurrent_faults_are_all_resolved() {
    for hold in [0, 50] {
        run(
            2,
            |options| {
                options.hold = Duration::from_micros(hold);
                options.release_pages = 1;
            },
            |_, region| {
                thread::scope(|scope| {
                    for first in 0..3 {
                        let region = &region;
                        scope.spawn(move || {
                            for step in 0..600 {
                                region[(first + step) % 3 * 512].fetch_add(1, SeqCst);
                            }
                        });
                    }
                    for _ in 0..50 {
                        region.release().unwrap();
                        region.acquire().unwrap();
                    }
                });
                barrier(&region, 1536, 2);
                for page in 0..3 {
                    assert_eq!(region[page * 512].load(SeqCst), 1200);
                }
                barrier(&region, 1537, 2);
                region.leave().unwrap();
            },
        );
    }
}

#[test]
fn departing_process_hands_over_pages() {
    run(
        2,
        |_| {},
        |node, region| {
            if node == 0 {
                for word in 0..region.len() {
                    region[word].store(word as u64 + 1, SeqCst);
                }
                region.leave().unwrap();
            } else {
                for word in (0..region.len()).rev() {
                    while region[word].load(SeqCst) != word as u64 + 1 {
                        thread::yield_now();
                    }
                }
                assert_eq!(region.lost(), [0_usize; 0]);
                region.leave().unwrap();
            }
        },
    );
}

#[test]
fn subpages_avoid_false_sharing() {
    run(
        2,
        |options| options.parts = 8,
        |node, region| {
            let mine = usize::from(node) * 64;
            region[mine].store(1, SeqCst);
            barrier(&region, 512, 2);
            let faults = || {
                (
                    region.statistics().read_faults,
                    region.statistics().write_faults,
                )
            };
            let before = faults();
            for _ in 0..10_000 {
                region[mine].fetch_add(1, SeqCst);
            }
            assert_eq!(faults(), before);
            barrier(&region, 513, 2);
            assert_eq!(region[64 - mine].load(SeqCst), 10_001);
            barrier(&region, 514, 2);
            region.leave().unwrap();
        },
    );
}

#[test]
fn released_changes_are_merged() {
    run(
        3,
        |options| options.release_pages = 2,
        |node, region| {
            let start = 4 * 512;
            for round in 1..=20 {
                for word in (start..region.len()).skip(usize::from(node)).step_by(3) {
                    region[word].store(round * word as u64, SeqCst);
                }
                region.release().unwrap();
                barrier(&region, 0, 3);
                region.acquire().unwrap();
                for word in start..region.len() {
                    assert_eq!(region[word].load(SeqCst), round * word as u64);
                }
                barrier(&region, 512, 3);
            }
            region.leave().unwrap();
        },
    );
}

#[test]
fn join_rejects_mismatched_options() {
    let directory = tempfile::tempdir().unwrap();
    let join = |node, pages| {
        let mut options = Options::new(node, 2, Peers::Folder(directory.path().into()), pages);
        options.patience = Duration::from_secs(2);
        Region::join(options)
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| join(1, 5).map(drop));
        let mine = join(0, 4).map(drop);
        for result in [mine, other.join().unwrap()] {
            match result {
                Err(JoinError::Memory(error)) => test_support::skip("userfaultfd", error),
                Err(JoinError::OtherOptions(_)) => {}
                result => panic!("{result:?}"),
            }
        }
    });
}

/// Increments words in every page, and takes a snapshot after each round.
fn count(node: u8, region: &Region, rounds: u64) {
    const ROUND: usize = 0;
    for round in region[ROUND].load(SeqCst)..rounds {
        for word in (512 + usize::from(node)..region.len()).step_by(97) {
            region[word].fetch_add(round, SeqCst);
        }
        region.release().unwrap();
        barrier(region, 1, 3);
        if node == 0 {
            region[ROUND].store(round + 1, SeqCst);
        }
        barrier(region, 2, 3);
        region.acquire().unwrap();
        region.snapshot().unwrap();
    }
}

#[test]
fn region_resumes_from_snapshot() {
    let mut sums = Vec::new();
    for stops in [vec![9], vec![4, 9], vec![1, 2, 9]] {
        let directory = tempfile::tempdir().unwrap();
        let sum = Mutex::new(None);
        for rounds in stops {
            let options = |options: &mut Options| {
                options.snapshots = Some(directory.path().into());
                options.release_pages = 2;
            };
            run(3, options, |node, region| {
                count(node, &region, rounds);
                barrier(&region, 3, 3);
                if node == 0 {
                    let words = (512..region.len()).map(|word| region[word].load(SeqCst));
                    *sum.lock().unwrap() = Some(words.sum::<u64>());
                }
                barrier(&region, 4, 3);
                region.leave().unwrap();
            });
        }
        sums.push(sum.into_inner().unwrap());
    }
    assert!(sums.iter().all(|sum| *sum == sums[0]), "{sums:?}");
}

/// A node may leave once it has saved its part of a snapshot, even if other nodes have not called
/// `snapshot` yet.
#[test]
fn node_can_leave_immediately_after_its_snapshot() {
    for _ in 0..20 {
        let directory = tempfile::tempdir().unwrap();
        let options = |options: &mut Options| options.snapshots = Some(directory.path().into());
        run_with(4, SERVICE, options, |node, region| {
            region[usize::from(node) * 512].store(7, SeqCst);
            barrier(&region, 1, 4);
            region.snapshot().unwrap();
            region.leave().unwrap();
        });
        run_with(4, SERVICE, options, |node, region| {
            assert_eq!(region[usize::from(node) * 512].load(SeqCst), 7);
            barrier(&region, 2, 4);
            region.leave().unwrap();
        });
    }
}

#[test]
fn no_snapshot_builds_on_a_missing_one() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = |options: &mut Options| options.snapshots = Some(directory.path().into());
    let obstacle = directory.path().join("2-1.pages");
    run_with(2, SERVICE, snapshots, |node, region| {
        for number in 1..=3 {
            match (node, number) {
                (1, 2) => std::fs::create_dir(&obstacle).unwrap(),
                (1, 3) => std::fs::remove_dir(&obstacle).unwrap(),
                _ => {}
            }
            // A node may be a round ahead, so each round has its own word.
            barrier(&region, 10 + number, 2);
            assert_eq!(region.snapshot().is_ok(), node == 0 || number == 1);
        }
        barrier(&region, 2, 2);
        region.leave().unwrap();
    });
    let mut options = Options::new(0, 2, Peers::Folder(directory.path().into()), 8);
    snapshots(&mut options);
    match Region::join(options) {
        Err(JoinError::Memory(error)) => test_support::skip("userfaultfd", error),
        Err(JoinError::Snapshot(error)) => assert!(error.to_string().contains("2-1.pages is")),
        other => panic!("{other:?}"),
    }
}

#[test]
fn no_snapshot_builds_on_one_of_another_run() {
    let directories = [1, 2].map(|last| {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = |options: &mut Options| options.snapshots = Some(directory.path().into());
        // The second snapshot is taken after a restart.
        for _ in 0..last {
            run_with(1, SERVICE, snapshots, |_, region| {
                region[0].store(last, SeqCst);
                region.snapshot().unwrap();
                region.leave().unwrap();
            });
        }
        directory
    });
    let [backup, mixed] = directories.each_ref().map(|it| it.path());
    let join = || {
        let mut options = Options::new(0, 1, Peers::Folder(mixed.into()), 8);
        options.snapshots = Some(mixed.into());
        Region::join(options).map(|region| region[0].load(SeqCst))
    };
    match join() {
        Err(JoinError::Memory(error)) => return test_support::skip("userfaultfd", error),
        joined => assert_eq!(joined.unwrap(), 2),
    }
    std::fs::copy(backup.join("1-0.pages"), mixed.join("1-0.pages")).unwrap();
    match join() {
        Err(JoinError::Snapshot(error)) => assert!(error.to_string().contains("mixes two runs")),
        other => panic!("{other:?}"),
    }
}

#[test]
fn files_of_two_runs_do_not_form_a_snapshot() {
    let directories = [1, 2].map(|value| {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = |options: &mut Options| options.snapshots = Some(directory.path().into());
        run_with(2, SERVICE, snapshots, |node, region| {
            region[usize::from(node) * 512].store(value, SeqCst);
            barrier(&region, 1, 2);
            region.snapshot().unwrap();
            region.leave().unwrap();
        });
        directory
    });
    let [backup, mixed] = directories.each_ref().map(|it| it.path());
    let copied = std::fs::copy(backup.join("1-1.pages"), mixed.join("1-1.pages"));
    let mut options = Options::new(0, 2, Peers::Folder(mixed.into()), 8);
    options.snapshots = Some(mixed.into());
    match Region::join(options) {
        Err(JoinError::Memory(error)) => test_support::skip("userfaultfd", error),
        Err(JoinError::Snapshot(error)) => assert!(error.to_string().contains("mixes two runs")),
        other => panic!("{other:?}, after a copy with the result {copied:?}"),
    }
}

#[test]
fn snapshot_fails_if_an_earlier_file_was_deleted() {
    for deleted in ["1-0.pages", "2-0.pages", "3-0.pages"] {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = |options: &mut Options| options.snapshots = Some(directory.path().into());
        run_with(1, SERVICE, snapshots, |_, region| {
            for _ in 0..3 {
                region.snapshot().unwrap();
            }
            std::fs::remove_file(directory.path().join(deleted)).unwrap();
            let error = format!("{:?}", region.snapshot().unwrap_err());
            assert!(error.contains(deleted), "{error}");
            region.leave().unwrap();
        });
    }
}

/// Starting with the wrong node count must not delete existing snapshots.
#[test]
fn join_with_wrong_node_count_fails_and_keeps_snapshots() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = |options: &mut Options| options.snapshots = Some(directory.path().join("kept"));
    std::fs::create_dir(directory.path().join("kept")).unwrap();
    run_with(3, SERVICE, snapshots, |node, region| {
        region[512].fetch_add(1 + u64::from(node), SeqCst);
        barrier(&region, 1, 3);
        region.snapshot().unwrap();
        barrier(&region, 2, 3);
        region.leave().unwrap();
    });
    let is_numbered = || directory.path().join("kept/nodes").exists();
    // Test each possible state of the `nodes` file: intact, missing (as in an old directory), and
    // empty or zeroed (as after a power failure).
    for left in [None, Some(None), Some(Some("")), Some(Some("\0\0"))] {
        if let Some(left) = left.filter(|_| is_numbered()) {
            let path = directory.path().join("kept/nodes");
            std::fs::remove_file(&path).unwrap();
            if let Some(text) = left {
                std::fs::write(path, text).unwrap();
            }
        }
        for nodes in [2, 4] {
            let peers = Peers::Folder(directory.path().into());
            let mut options = Options::new(0, nodes, peers, 8);
            snapshots(&mut options);
            match Region::join(options) {
                Err(JoinError::Memory(error)) => test_support::skip("userfaultfd", error),
                Err(JoinError::Snapshot(error)) => {
                    let text = error.to_string();
                    let expected = format!("has snapshots of 3 nodes, and this memory has {nodes}");
                    assert!(text.contains(&expected), "{text}");
                }
                other => panic!("{other:?}"),
            }
        }
        run_with(3, SERVICE, snapshots, |_, region| {
            assert_eq!(region[512].load(SeqCst), 6);
            barrier(&region, 3, 3);
            region.leave().unwrap();
        });
    }
}

#[test]
fn snapshot_directory_of_a_running_cluster_is_refused() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let snapshots = |options: &mut Options| options.snapshots = Some(directories[0].path().into());
    run_with(2, SERVICE, snapshots, |node, region| {
        let mut options = Options::new(node, 2, Peers::Folder(directories[1].path().into()), 4);
        snapshots(&mut options);
        match Region::join(options) {
            Err(JoinError::Snapshot(error)) => assert!(error.to_string().contains("is in use")),
            other => panic!("{other:?}"),
        }
        region.leave().unwrap();
    });
}

/// The directories are empty at first, and then hold snapshots of two clusters with one number.
#[test]
fn nodes_with_different_snapshot_directories_are_refused() {
    let sockets = tempfile::tempdir().unwrap();
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let join = |node: u8| {
        let mut options = Options::new(node, 2, Peers::Folder(sockets.path().into()), 4);
        options.snapshots = Some(directories[usize::from(node)].path().into());
        options.patience = Duration::from_millis(200);
        Region::join(options).map(drop)
    };
    let assert_refused = || loop {
        let results = thread::scope(|scope| {
            let other = scope.spawn(|| join(1));
            [join(0), other.join().unwrap()]
        });
        match results {
            [Err(JoinError::Memory(error)), _] => return test_support::skip("userfaultfd", error),
            // On a busy host, the nodes may miss each other within so short a time.
            [Err(JoinError::Connect(_)), _] | [_, Err(JoinError::Connect(_))] => {}
            [Err(JoinError::Snapshot(error)), Err(JoinError::Snapshot(_))] => {
                return assert!(error.to_string().contains("node 1 has not written to"));
            }
            results => panic!("{results:?}"),
        }
    };
    assert_refused();
    // A crash during an earlier join may have left this file.
    std::fs::write(directories[0].path().join("1.joining"), "").unwrap();
    assert_refused();
    for directory in &directories {
        let options = |options: &mut Options| options.snapshots = Some(directory.path().into());
        run_with(2, SERVICE, options, |_, region| {
            barrier(&region, 1, 2);
            region.snapshot().unwrap();
            region.leave().unwrap();
        });
    }
    assert_refused();
}

/// Build hosts often have paths too long for a Unix socket address.
#[test]
fn peer_directory_path_may_exceed_unix_socket_address_limit() {
    let directory = tempfile::tempdir().unwrap();
    let long = directory.path().join("a".repeat(200));
    std::fs::create_dir(&long).unwrap();
    let options = |options: &mut Options| options.peers = Peers::Folder(long.clone());
    run(2, options, |_, region| {
        region[0].fetch_add(1, SeqCst);
        barrier(&region, 1, 2);
        assert_eq!(region[0].load(SeqCst), 2);
        barrier(&region, 2, 2);
        region.leave().unwrap();
    });
}

/// A forked child is not a node. If it inherited the region, it would read stale values and make
/// writes that no node sees.
#[test]
fn child_process_does_not_inherit_region() {
    run(
        1,
        |_| {},
        |_, region| {
            region[0].store(1, SeqCst);
            let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
            let address = format!("{:x}-", (&raw const region[0]).addr());
            let flags = maps.split(&address).nth(1).unwrap();
            let flags = flags.split("VmFlags:").nth(1).unwrap();
            let flags = flags.lines().next().unwrap();
            assert!(flags.contains(" dc "), "copied by fork: {flags}");
            region.leave().unwrap();
        },
    );
}

#[test]
fn crashed_process_pages_are_reported_lost() {
    let reported = Mutex::new(Vec::new());
    run(
        2,
        |_| {},
        |node, region| {
            if node == 0 {
                // Write pages 1 and 2. The other node reads only page 1 before this node crashes.
                region[512].store(7, SeqCst);
                region[1024].store(7, SeqCst);
                while region[0].load(SeqCst) == 0 {
                    thread::yield_now();
                }
                drop(region);
            } else {
                while region[512].load(SeqCst) == 0 {
                    thread::yield_now();
                }
                region[0].store(1, SeqCst);
                while region.lost().is_empty() {
                    thread::yield_now();
                }
                assert_eq!(region[512].load(SeqCst), 7);
                reported.lock().unwrap().extend(region.lost());
                region.leave().unwrap();
            }
        },
    );
    let reported = reported.into_inner().unwrap();
    assert!(reported.iter().all(|&word| word == 1024), "{reported:?}");
}

#[test]
fn replicas_preserve_crashed_process_pages() {
    run(
        3,
        |options| options.copies = 2,
        |node, region| {
            if node == 0 {
                region[1024].store(7, SeqCst);
                region[512].store(1, SeqCst);
                while region[0].load(SeqCst) == 0 {
                    thread::yield_now();
                }
                drop(region);
            } else {
                // A node that has seen the second write must also see the first, even though no
                // node fetched the first page before the crash.
                while region[512].load(SeqCst) == 0 {
                    thread::yield_now();
                }
                region[0].store(1, SeqCst);
                while region.lost_nodes() == 0 {
                    thread::yield_now();
                }
                assert_eq!((region[1024].load(SeqCst), region.lost()), (7, vec![]));
                barrier(&region, 1, 2);
                region.leave().unwrap();
            }
        },
    );
}

/// The loopback interface of the test's own network namespace goes down, so each node finds the
/// other silent. Both have a copy of every page.
#[test]
#[ignore = "long test"]
fn long_one_side_of_a_partition_continues() {
    let setup = "ip link set lo up";
    test_support::run_in_namespaces("-n", setup, || {
        let addresses = [7000, 7001].map(|port| ([127, 0, 0, 1], port).into());
        let (senders, losses): (Vec<_>, Vec<_>) = (0..2)
            .map(|_| mpsc::channel())
            .map(|(sender, receiver)| (sender, Mutex::new(receiver)))
            .unzip();
        let has_written = Barrier::new(2);
        let options = |options: &mut Options| {
            options.peers = Peers::Tcp(addresses.into());
            options.copies = 2;
            let sender = senders[usize::from(options.node)].clone();
            let report = move |loss: &Loss| sender.send(loss.words.len()).unwrap();
            options.on_loss = Some(OnLoss(Box::new(report)));
        };
        run_with(2, SERVICE, options, |node, region| {
            region[usize::from(node)].store(1, SeqCst);
            has_written.wait();
            if node == 0 {
                assert_eq!(region[1].load(SeqCst), 1);
                let down = Command::new("ip")
                    .args(["link", "set", "lo", "down"])
                    .status();
                assert!(down.unwrap().success());
            }
            let lost_pages = losses[usize::from(node)].lock().unwrap().recv().unwrap();
            if node == 0 {
                assert_eq!(lost_pages, 0);
                assert_eq!(region[1].fetch_add(1, SeqCst), 1);
                region.leave().unwrap();
            } else {
                assert_eq!(lost_pages, 4);
                let error = format!("{:?}", region.leave().unwrap_err());
                assert!(error.contains("[0] are cut off"), "{error}");
            }
        });
    });
}

#[test]
fn nodes_on_a_second_address_need_the_same_credentials() {
    test_support::run_with_second_address(|| {
        let host = test_support::SECOND_ADDRESS.parse().unwrap();
        let peers = Peers::Tcp([7000, 7001].map(|port| SocketAddr::new(host, port)).into());
        let root = tempfile::tempdir().unwrap();
        let [ours, other] = ["ours", "other"].map(|name| {
            tcp_mesh::issue_credentials(&root.path().join(name)).unwrap();
            Security::Tls(Tls::from_directory(&root.path().join(name)).unwrap())
        });
        let join = |node, security: &Security, patience| {
            let mut options = Options::new(node, 2, peers.clone(), 4);
            options.security = security.clone();
            options.patience = patience;
            Region::join(options)
        };
        let never = Duration::from_secs(600);
        match join(0, &Security::Loopback, never).unwrap_err() {
            JoinError::Memory(error) => return test_support::skip("userfaultfd", error),
            error => assert!(
                format!("{error:?}").contains("`cluster-credentials "),
                "{error:?}"
            ),
        }
        thread::scope(|scope| {
            let first = scope.spawn(|| join(0, &ours, never).unwrap());
            // These have the same options and addresses as the node that is missing.
            for (security, cause) in [(&other, "of another cluster"), (&Security::Insecure, "")] {
                loop {
                    let error = join(1, security, Duration::from_millis(100)).unwrap_err();
                    if format!("{error:?}").contains(cause) {
                        break;
                    }
                }
            }
            let second = join(1, &ours, never).unwrap();
            drop((first.join().unwrap(), second));
        });

        let snapshots = root.path().join("snapshots");
        durable_files::create_dir_all(&snapshots).unwrap();
        for faults in [Faults::Service, Faults::Thread] {
            let options = |options: &mut Options| {
                options.peers = peers.clone();
                options.security = ours.clone();
                options.snapshots = Some(snapshots.clone());
            };
            let has_saved = Barrier::new(2);
            run_with(2, [faults; 2], options, |node, region| {
                let end = (region[0].load(SeqCst) / 200 + 1) * 200;
                has_saved.wait();
                for _ in 0..100 {
                    region[0].fetch_add(1, SeqCst);
                }
                has_saved.wait();
                assert_eq!(region[0].load(SeqCst), end);
                if node == 0 {
                    region.snapshot().unwrap();
                }
                has_saved.wait();
                region.leave().unwrap();
            });
        }
        test_support::assert_private(&snapshots);
    });
}

#[test]
fn nodes_connect_over_tcp() {
    let free = || {
        std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
    };
    let addresses = vec![free(), free()];
    for faults in [Faults::Service, Faults::Thread] {
        run_with(
            2,
            [faults; 2],
            |options| options.peers = Peers::Tcp(addresses.clone()),
            |node, region| {
                region[usize::from(node)].store(1, SeqCst);
                while region[0].load(SeqCst) + region[1].load(SeqCst) < 2 {
                    thread::yield_now();
                }
                region.leave().unwrap();
            },
        );
    }
    // One-sided mode is rejected over TCP, because reading another machine's memory would need
    // RDMA.
    let join = |node| {
        let peers = Peers::Tcp(addresses.clone());
        Region::join_with(Options::new(node, 2, peers, 1), Faults::OneSided).map(drop)
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| join(1));
        for result in [join(0), other.join().unwrap()] {
            match result {
                Err(JoinError::Memory(error)) => test_support::skip("userfaultfd", error),
                Err(JoinError::Connect(error)) => {
                    assert!(error.to_string().contains("on one machine"), "{error}");
                }
                result => panic!("{result:?}"),
            }
        }
    });
}

/// With one-sided reads, the reader receives the pages although neither node sends a message.
#[test]
fn one_sided_reads_send_no_messages() {
    const FIRST: usize = 4 * 512;
    let sync = Barrier::new(2);
    let options = |options: &mut Options| {
        options.release_pages = 8;
        options.release_spread = Placement::Central;
    };
    run_with(2, [Faults::OneSided; 2], options, |node, region| {
        let words = FIRST..region.len();
        for round in 1..=3 {
            if node == 0 {
                for word in words.clone() {
                    region[word].store(round * word as u64, SeqCst);
                }
                region.release().unwrap();
            }
            sync.wait();
            if node == 1 {
                region.acquire().unwrap();
            }
            sync.wait();
            let before = region.statistics();
            sync.wait();
            for word in words.clone().filter(|_| node == 1) {
                assert_eq!(region[word].load(SeqCst), round * word as u64);
            }
            sync.wait();
            let after = region.statistics();
            // Leaving sends messages, so wait until both nodes have read their statistics.
            sync.wait();
            assert_eq!(after.messages, before.messages);
            assert_eq!(after.pages - before.pages, 8 * u64::from(node));
        }
        region.leave().unwrap();
    });
}

/// Oversized, malformed and truncated handshakes are rejected, and the socket can be bound again.
#[test]
fn foreign_peers_are_rejected() {
    use std::io::Write;
    let directory = tempfile::tempdir().unwrap();
    for bytes in [vec![0xff; 4], vec![3, 0, 0, 0, 1, 2, 3], vec![1]] {
        thread::scope(|scope| {
            let joining = scope.spawn(|| {
                let mut options = Options::new(0, 2, Peers::Folder(directory.path().into()), 1);
                options.patience = Duration::from_millis(200);
                Region::join(options).map(drop)
            });
            let socket = directory.path().join("0.sock");
            while !joining.is_finished() {
                if let Ok(mut client) = std::os::unix::net::UnixStream::connect(&socket) {
                    client.write_all(&bytes).unwrap();
                    break;
                }
                thread::yield_now();
            }
            match joining.join().unwrap() {
                Err(JoinError::Memory(error)) => test_support::skip("userfaultfd", error),
                Err(JoinError::Connect(error)) => {
                    let expected = format!("node 1 at {}: ", directory.path().display());
                    assert!(error.to_string().starts_with(&expected), "{error}");
                }
                result => panic!("{result:?}"),
            }
        });
    }
}

#[test]
fn a_file_with_the_name_of_the_socket_is_kept() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("0.sock");
    std::fs::write(&file, "no socket").unwrap();
    let mut options = Options::new(0, 2, Peers::Folder(directory.path().into()), 1);
    options.patience = Duration::ZERO;
    match Region::join(options).map(drop) {
        Err(JoinError::Memory(error)) => test_support::skip("userfaultfd", error),
        Err(JoinError::Connect(error)) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse),
        result => panic!("{result:?}"),
    }
    assert_eq!(std::fs::read(file).unwrap(), b"no socket");
}

#[test]
fn region_without_pages_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options::new(0, 1, Peers::Folder(directory.path().into()), 0);
    match Region::join(options).map(drop) {
        Err(JoinError::Parts { pages: 0, .. }) => {}
        result => panic!("{result:?}"),
    }
}

//! Released names.
#![allow(deprecated)]

use raft_log::Standing::Follower;
use raft_log::{Beyond, Boot, BootError, Membership, Options, Raft, Wanted};

#[test]
fn released_names_start_a_server() -> Result<(), BootError> {
    let boot = Boot {
        beyond: Beyond::new(),
        ..Boot::first(Membership::of([1, 2, 3]))
    };
    let raft = Raft::new(Options::new(1, 1), &boot, 0)?;
    assert!(raft.log().membership().is_voter(3));
    assert_eq!((raft.standing(), raft.wanted()), (Follower, None::<Wanted>));
    assert_eq!(Boot::forgotten().hard_state.floor.index, 1);
    Ok(())
}

#[test]
fn released_names_compute_quorums() -> Result<(), raft_log::MembershipError> {
    let target = Membership::of([3, 4, 5]);
    let joint = Membership::of([1, 2, 3]).toward(&target)?;
    assert_eq!(joint.reached(|id| id), 2);
    assert!(!joint.agreed(|id| id > 2));
    assert_eq!(joint.tally(|_| None), raft_log::Tally::Open);
    assert_eq!(joint.leave(), target);
    Ok(())
}

#[test]
fn released_names_recover_a_wal() {
    use raft_log::wal::{Found, Memory, Recovery, Report, Wal};

    let mut wal = Wal::create(Memory::default(), 4096, &Boot::joining()).unwrap();
    wal.settle().unwrap();
    let recovery = Recovery::read(wal.storage()).unwrap();
    assert!(wal.is_settled() && recovery.is_whole());
    let Report { records, .. } = &recovery.segments[0];
    assert!(matches!(records[0], Found { sequence: 0, .. }));
}

/// Clippy fails if one of these names gives no warning.
#[expect(unused_imports)]
mod warnings {
    #[expect(deprecated)]
    use raft_log::Beyond;
    #[expect(deprecated)]
    use raft_log::Boot;
    #[expect(deprecated)]
    use raft_log::Wanted;
    #[expect(deprecated)]
    use raft_log::exam::Happened;
    #[expect(deprecated)]
    use raft_log::model::Explored;
    #[expect(deprecated)]
    use raft_log::sim::run_archiving;
    #[expect(deprecated)]
    use raft_log::sim::run_emptying;
    #[expect(deprecated)]
    use raft_log::sim::run_restoring;
    #[expect(deprecated)]
    use raft_log::sim::run_syncing;
    #[expect(deprecated)]
    use raft_log::wal::Found;
    #[expect(deprecated)]
    use raft_log::wal::Report;
}

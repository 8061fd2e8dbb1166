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

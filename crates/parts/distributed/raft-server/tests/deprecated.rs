//! Programs that use the deprecated names must keep compiling.

#[expect(deprecated, reason = "the alias is under test")]
use raft_server::lives;
use raft_server::protocol::Currency::{self, *};

#[test]
fn read_consistency_variants_encode_the_same_through_deprecated_alias() {
    let levels: [Currency; 3] = [Linearizable, Lease, Stale];
    let bytes = postcard::to_vec(&levels).unwrap();
    assert_eq!(bytes, [0, 1, 2]);
}

#[test]
#[expect(deprecated, reason = "the aliases are under test")]
fn incarnation_history_works_through_aliases() {
    use lives::Standing::*;

    let history = lives::Past {
        lives: vec![4, 5],
        since: 1,
        standing: Whole,
        asks: false,
    };
    let recorded: lives::Recorded = Some((6, 2));
    assert_eq!(history.life(), 5);
    assert!(history.lacks(recorded));
}

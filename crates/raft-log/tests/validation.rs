//! Tests the validation of options, persistent state, messages and requests, with values on both
//! sides of each limit.

use raft_log::error::{
    MembershipError, OptionsError, ProposeError, ReadError, StartError, StepError,
};
use raft_log::{
    Body, Entry, Membership, Message, Options, Payload, PersistentState, Position, Raft, ReadMode,
};

use crate::cluster::{append, at, chunk, follower, leader, options, propose, reply, snapshot};

fn empty_entries(positions: &[Position]) -> Vec<Entry> {
    let entry = |&at| Entry {
        at,
        payload: Payload::Empty,
    };
    positions.iter().map(entry).collect()
}

#[test]
fn contradictory_options_are_rejected() {
    use OptionsError::{HeartbeatTooSlow, LeaseUnsafe, NothingFits};
    let check = |change: fn(&mut Options), expected: Option<OptionsError>| {
        let options = options(change);
        let error = Raft::new(options, &PersistentState::joining(), 0).err();
        assert_eq!(error, expected.map(StartError::Options), "{options:?}");
    };
    check(|o| o.heartbeat_interval = 0, Some(HeartbeatTooSlow));
    check(|o| o.heartbeat_interval = 75, None);
    check(|o| o.heartbeat_interval = 76, Some(HeartbeatTooSlow));
    check(|o| o.lease_drift_percent = Some(49), None);
    check(|o| o.lease_drift_percent = Some(50), Some(LeaseUnsafe));
    check(
        |o| (o.lease_drift_percent, o.check_quorum) = (Some(0), false),
        Some(LeaseUnsafe),
    );
    check(|o| o.in_flight = 0, Some(NothingFits));
    check(|o| o.chunk_bytes = 0, Some(NothingFits));
    check(|o| o.reads = 0, Some(NothingFits));
}

#[test]
fn inconsistent_persistent_state_is_rejected() {
    for (positions, expected) in [
        ([at(2, 4), at(3, 5)], None),
        ([at(2, 5), at(3, 6)], None),
        ([at(2, 5), at(2, 7)], Some(StartError::Entry(7))),
        ([at(3, 5), at(2, 6)], Some(StartError::Entry(6))),
        ([at(2, 5), at(4, 6)], Some(StartError::Entry(6))),
    ] {
        let mut persisted = PersistentState::joining();
        persisted.hard_state.term = 3;
        persisted.snapshot = snapshot(at(2, 4), b"");
        persisted.entries = empty_entries(&positions);
        assert_eq!(Raft::new(Options::new(1, 1), &persisted, 0).err(), expected);
    }
}

#[test]
fn restarted_server_applies_nothing_before_its_snapshot_is_restored() {
    let mut persisted = PersistentState::joining();
    persisted.hard_state.term = 3;
    persisted.snapshot = snapshot(at(2, 4), b"state");
    persisted.entries = empty_entries(&[at(2, 5)]);
    let mut raft = Raft::new(Options::new(1, 1), &persisted, 0).unwrap();
    raft.restore_commit(0, at(2, 5));
    let restore = raft_log::Action::Restore(persisted.snapshot);
    assert_eq!(Vec::from_iter(raft.actions()), [restore]);
    raft.applied(0, 4);
    let apply = raft_log::Action::Apply(persisted.entries.into());
    assert_eq!(Vec::from_iter(raft.actions()), [apply]);
}

#[test]
fn membership_limits_are_exact() {
    use MembershipError::{NoVoter, TooMany, WitnessWithoutVote};
    for (voters, learners, witnesses, expected) in [
        (0..127, 0..0, 0..0, Ok(())),
        (0..128, 0..0, 0..0, Err(TooMany)),
        (0..100, 100..128, 0..0, Err(TooMany)),
        (0..3, 0..0, 0..128, Err(TooMany)),
        (0..4, 0..0, 0..2, Ok(())),
        (0..5, 0..0, 0..3, Err(NoVoter)),
        (0..3, 3..4, 3..4, Err(WitnessWithoutVote(3))),
    ] {
        let mut membership = Membership::of(voters);
        membership.learners.extend(learners);
        membership.witnesses.extend(witnesses);
        assert_eq!(membership.validate(), expected);
    }
}

#[test]
fn malformed_messages_are_rejected() {
    use StepError::{Chunk, ContradictsCommitted, Entries, FromSelf, NeverSent, SecondLeader};
    const INDEX_MAX: u64 = 1 << 62;
    let after = |prev, next| Body::Append {
        prev,
        commit: 0,
        entries: empty_entries(&[next]).into(),
    };
    let part = |last, size, offset| chunk(&snapshot(last, &vec![0; size]), offset, &[0; 2]);
    for (body, expected) in [
        (after(at(1, 2), at(2, 3)), Ok(())),
        (after(at(1, 2), at(1, 4)), Err(Entries)),
        (after(at(2, 3), at(1, 4)), Err(Entries)),
        (after(at(1, 2), at(3, 3)), Err(Entries)),
        (after(at(1, INDEX_MAX - 1), at(1, INDEX_MAX)), Ok(())),
        (after(at(1, INDEX_MAX), at(1, INDEX_MAX + 1)), Err(Entries)),
        (part(at(2, INDEX_MAX), 8, 6), Ok(())),
        (part(at(2, INDEX_MAX + 1), 8, 6), Err(Chunk)),
        (part(at(2, 5), 8, 7), Err(Chunk)),
        (part(at(2, 5), 9, 0), Err(Chunk)),
        (part(at(3, 5), 8, 0), Err(Chunk)),
        (part(at(2, 2), 8, 0), Err(ContradictsCommitted(2))),
    ] {
        let mut raft = follower(|options| options.snapshot_bytes = 8);
        reply(&mut raft, 2, append(1..=2, 2));
        let message = Message { term: 2, body };
        assert_eq!(raft.receive(0, 2, message.clone()), expected, "{message:?}");
        assert_eq!(raft.receive(0, 3, message), Err(SecondLeader(3)));
    }
    for (from, body, error) in [
        (1, Body::TimeoutNow, FromSelf),
        (2, Body::Appended { index: 2 }, NeverSent(2)),
        (2, append(2..=2, 0), SecondLeader(2)),
    ] {
        assert_eq!(
            leader(|_| {}).receive(0, from, Message { term: 1, body }),
            Err(error)
        );
    }
}

#[test]
fn overloaded_leader_rejects_requests_until_quorum_answers() {
    let mut raft = leader(|options| (options.uncommitted_bytes, options.reads) = (50, 3));
    propose(&mut raft, 2);
    for index in 2..5 {
        assert_eq!(raft.propose(0, vec![[0].into()]), Ok(index + 2..index + 3));
        assert_eq!(raft.propose(0, vec![]), Err(ProposeError::Overloaded));
        reply(&mut raft, 2, Body::Appended { index });
    }
    for id in 0..3 {
        raft.read(0, id, ReadMode::Quorum).unwrap();
    }
    assert_eq!(
        raft.read(0, 3, ReadMode::Quorum),
        Err(ReadError::Overloaded)
    );
    reply(&mut raft, 2, Body::HeartbeatAck { round: 2 });
    assert_eq!(raft.read(0, 3, ReadMode::Quorum), Ok(()));
}

#[test]
fn membership_changes_do_not_overlap() {
    let (mut raft, mut target) = (leader(|_| {}), Membership::of([1, 2, 3]));
    target.learners.insert(4);
    assert_eq!(raft.change_membership(0, &target), Ok(2));
    assert_eq!(
        raft.change_membership(0, &target),
        Err(ProposeError::ChangePending)
    );
    reply(&mut raft, 2, Body::Appended { index: 2 });
    assert_eq!(raft.change_membership(0, &target), Ok(3));
}

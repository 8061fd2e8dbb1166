//! Situations that random runs hardly ever reach, played step by step. Each script returns whether
//! the rule holds.

use std::sync::Arc;

use raft_log::{
    Action, Body, Entry, Membership, Message, Options, Payload, PersistentState, Position, Raft,
    ReadMode, StateRole,
};

/// Adjusts the options of a server; the mutation tests use it to break a rule.
pub(crate) type With<'a> = &'a dyn Fn(Options) -> Options;

/// Carries out everything that a server requests of its disk; returns the messages that it sends.
pub(crate) fn settle(raft: &mut Raft, now: u64) -> Vec<(u64, Message)> {
    let mut sent = Vec::new();
    loop {
        let actions: Vec<_> = raft.actions().collect();
        if actions.is_empty() {
            return sent;
        }
        for action in actions {
            match action {
                Action::Send { to, message } => sent.push((to, message)),
                Action::Write(write) => raft.stored(now, write.ticket),
                _ => {}
            }
        }
    }
}

pub(crate) fn server(with: With<'_>, lease: bool) -> Raft {
    let options = Options {
        lease_drift_percent: lease.then_some(10),
        ..Options::new(1, 1)
    };
    Raft::new(
        with(options),
        &PersistentState::bootstrap(Membership::of([1, 2, 3])),
        0,
    )
    .unwrap()
}

pub(crate) fn entries(term: u64, indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    let entry = |index| Entry {
        at: Position { term, index },
        payload: Payload::Command(Arc::from([0])),
    };
    indexes.map(entry).collect()
}

pub(crate) fn hear(raft: &mut Raft, now: u64, from: u64, term: u64, body: Body) -> Vec<Message> {
    raft.receive(now, from, Message { term, body }).unwrap();
    settle(raft, now)
        .into_iter()
        .map(|(_, message)| message)
        .collect()
}

/// A follower, whose log ends with entries that the new leader lacks, learns where the logs agree,
/// and that more is committed.
fn with_stale_tail(with: With<'_>) -> (Raft, Vec<Message>) {
    let mut raft = server(with, false);
    let append = Body::Append {
        prev: Position::default(),
        commit: 0,
        entries: entries(1, 1..=5).into(),
    };
    hear(&mut raft, 1, 2, 1, append);
    let prev = Position { term: 1, index: 3 };
    let probe = Body::Append {
        prev,
        commit: 5,
        entries: Vec::new().into(),
    };
    let answers = hear(&mut raft, 2, 3, 2, probe);
    (raft, answers)
}

pub(crate) fn a_follower_commits_only_what_it_has_matched(with: With<'_>) -> bool {
    with_stale_tail(with).0.commit() == 3
}

pub(crate) fn a_follower_acknowledges_only_what_it_has_matched(with: With<'_>) -> bool {
    let body = Body::Appended { index: 3 };
    with_stale_tail(with).1 == [Message { term: 2, body }]
}

/// The leader may rely on the heartbeat that this server acknowledged before it stopped.
pub(crate) fn a_restarted_server_does_not_vote_while_a_lease_may_last(with: With<'_>) -> bool {
    let mut boot = PersistentState::bootstrap(Membership::of([1, 2, 3]));
    boot.hard_state.term = 1;
    let options = Options {
        lease_drift_percent: Some(10),
        ..Options::new(1, 1)
    };
    let mut raft = Raft::new(with(options), &boot, 0).unwrap();
    let request = || Body::RequestVote {
        pre: false,
        last: Position { term: 1, index: 9 },
        transfer: false,
    };
    let early = hear(&mut raft, 1, 2, 2, request());
    let granted = |messages: &[Message]| {
        messages
            .iter()
            .any(|message| matches!(message.body, Body::Vote { granted: true, .. }))
    };
    let late = hear(&mut raft, 150, 2, 2, request());
    !granted(&early) && granted(&late)
}

/// A leader of servers 1 to 3 whose followers are up to date.
fn leader(with: With<'_>, lease: bool) -> Raft {
    let mut raft = server(with, lease);
    raft.campaign(200);
    settle(&mut raft, 200);
    let vote = |pre| Body::Vote { pre, granted: true };
    hear(&mut raft, 200, 2, 1, vote(true));
    hear(&mut raft, 200, 2, 1, vote(false));
    assert_eq!(raft.role(), StateRole::Leader);
    for follower in [2, 3] {
        hear(&mut raft, 200, follower, 1, Body::Appended { index: 1 });
        hear(&mut raft, 200, follower, 1, Body::HeartbeatAck { round: 1 });
    }
    raft
}

/// The target of the transfer votes regardless of the lease.
pub(crate) fn a_transfer_ends_the_lease(with: With<'_>) -> bool {
    let mut raft = leader(with, true);
    let reads = |raft: &mut Raft, id| {
        raft.read(201, id, ReadMode::Lease).unwrap();
        raft.actions()
            .any(|action| matches!(action, Action::ReadReady { .. }))
    };
    let before = reads(&mut raft, 1);
    raft.transfer(201, 2).unwrap();
    settle(&mut raft, 201);
    before && !reads(&mut raft, 2)
}

/// Figure 8: an entry of an earlier term can be overwritten even if a majority has it.
pub(crate) fn an_old_entry_is_committed_only_with_a_new_one(with: With<'_>) -> bool {
    let mut raft = server(with, false);
    let append = Body::Append {
        prev: Position::default(),
        commit: 0,
        entries: entries(1, 1..=3).into(),
    };
    hear(&mut raft, 1, 2, 1, append);
    raft.campaign(500);
    settle(&mut raft, 500);
    let vote = |pre| Body::Vote { pre, granted: true };
    hear(&mut raft, 500, 2, 2, vote(true));
    hear(&mut raft, 500, 2, 2, vote(false));
    hear(&mut raft, 500, 2, 2, Body::Appended { index: 3 });
    let early = raft.commit();
    hear(&mut raft, 500, 2, 2, Body::Appended { index: 4 });
    early == 0 && raft.commit() == 4
}

/// The vote for an abandoned election arrives during the next one.
pub(crate) fn a_candidate_counts_only_votes_of_its_term(with: With<'_>) -> bool {
    let mut raft = server(with, false);
    let vote = |pre| Body::Vote { pre, granted: true };
    for (term, now) in [(1, 500), (2, 1_000)] {
        raft.campaign(now);
        settle(&mut raft, now);
        hear(&mut raft, now, 2, term, vote(true));
    }
    assert_eq!(raft.term(), 2);
    hear(&mut raft, 1_000, 3, 1, vote(false));
    raft.role() == StateRole::Candidate
}

/// Three entries of term 1, seven of term 2.
pub(crate) fn ten_entries() -> Vec<Entry> {
    let (mut all, later) = (entries(1, 1..=3), entries(2, 4..=10));
    all.extend(later);
    all
}

/// A follower whose disk has lost the fourth of these entries.
pub(crate) fn with_a_gap(with: With<'_>) -> Raft {
    let all = ten_entries();
    let mut boot = PersistentState::bootstrap(Membership::of([1, 2, 3]));
    boot.hard_state.term = 2;
    boot.hard_state.floor = all[9].at;
    boot.entries = all[..3].to_vec();
    boot.beyond = all[4..]
        .iter()
        .map(|entry| (entry.at.index, (2, Some(entry.clone()))))
        .collect();
    boot.beyond.insert(4, (2, None));
    Raft::new(with(Options::new(1, 1)), &boot, 0).unwrap()
}

/// The entries after the lost one must not be appended after a different entry.
pub(crate) fn a_log_does_not_go_on_behind_another_entry(with: With<'_>) -> bool {
    let mut raft = with_a_gap(with);
    let append = Body::Append {
        prev: Position { term: 1, index: 3 },
        commit: 0,
        entries: entries(1, 4..=4).into(),
    };
    hear(&mut raft, 1, 2, 3, append);
    raft.log().last() == Position { term: 1, index: 4 }
}

//! Measures how much data a leader sends to transfer a snapshot over a link with latency.

use std::collections::VecDeque;
use std::sync::Arc;

use raft_log::{
    Action, Body, Membership, Message, Options, PersistentState, Position, Raft, ReadMode,
    Snapshot, StateRole,
};

/// The election timeout in microseconds, as in `examples/raft-kv`.
const ELECTION_TIMEOUT: u64 = 300_000;
/// One gigabit per second.
const BYTES_PER_MICROSECOND: u64 = 125;
const SNAPSHOT_BYTES: usize = 64 << 20;

/// One direction of a link: messages arrive in order.
#[derive(Default)]
struct Link {
    free_at: u64,
    bytes: u64,
    in_flight: VecDeque<(u64, Message)>,
}

impl Link {
    fn send(&mut self, now: u64, message: Message) {
        let bytes = match &message.body {
            Body::Chunk { bytes, .. } => 100 + u64::try_from(bytes.len()).unwrap(),
            _ => 100,
        };
        self.bytes += bytes;
        self.free_at = self.free_at.max(now) + bytes / BYTES_PER_MICROSECOND;
        self.in_flight.push_back((self.free_at + 50, message));
    }

    fn pop_arrived(&mut self, now: u64) -> Option<Message> {
        let (at, _) = self.in_flight.front()?;
        if *at > now {
            return None;
        }
        self.in_flight.pop_front().map(|(_, message)| message)
    }
}

fn server(id: u64, persisted: &PersistentState) -> Raft {
    let options = Options {
        election_timeout: ELECTION_TIMEOUT,
        heartbeat_interval: ELECTION_TIMEOUT / 5,
        ..Options::new(id, id)
    };
    Raft::new(options, persisted, 0).unwrap()
}

/// Executes all of a server's actions. Writes complete immediately, and messages for server `to`
/// are sent over `link`.
fn process_actions(raft: &mut Raft, now: u64, to: u64, link: &mut Link) {
    loop {
        let actions: Vec<_> = raft.actions().collect();
        if actions.is_empty() {
            return;
        }
        for action in actions {
            match action {
                Action::Send { to: id, message } if id == to => link.send(now, message),
                Action::Write(write) => raft.stored(now, write.ticket),
                Action::Restore(snapshot) => raft.applied(now, snapshot.last().index),
                Action::Apply(entries) => raft.applied(now, entries.last().unwrap().at.index),
                _ => {}
            }
        }
    }
}

/// Heartbeats and reads continue during the transfer, and must not cause any chunk to be resent.
#[test]
fn snapshot_chunks_are_sent_once() {
    let members = Membership::of([1, 2]);
    let mut persisted = PersistentState::bootstrap(members.clone());
    let last = Position { term: 1, index: 9 };
    let state: Arc<[u8]> = vec![7; SNAPSHOT_BYTES].into();
    persisted.hard_state.term = 1;
    persisted.snapshot = Snapshot::new(last, Arc::new(members.clone()), state);
    let mut leader = server(1, &persisted);
    let mut follower = server(2, &PersistentState::bootstrap(members));
    let (mut to_follower, mut to_leader) = (Link::default(), Link::default());
    leader.campaign(0);
    let mut reads = 0;
    let done = (0..20_000_000).step_by(50).find(|&now| {
        if now >= leader.next_deadline() {
            leader.tick(now);
        }
        while let Some(message) = to_leader.pop_arrived(now) {
            leader.receive(now, 2, message).unwrap();
        }
        if leader.role() == StateRole::Leader && now % 1_000 == 0 {
            reads += 1;
            leader.read(now, reads, ReadMode::Quorum).unwrap();
        }
        process_actions(&mut leader, now, 2, &mut to_follower);
        while let Some(message) = to_follower.pop_arrived(now) {
            follower.receive(now, 1, message).unwrap();
        }
        process_actions(&mut follower, now, 1, &mut to_leader);
        follower.log().last().index > last.index
    });
    let size = u64::try_from(SNAPSHOT_BYTES).unwrap();
    assert!(done.is_some(), "{} bytes and no end", to_follower.bytes);
    // Allow 1% of overhead for heartbeats and other small messages.
    assert!(
        to_follower.bytes < size + size / 100,
        "{} bytes",
        to_follower.bytes
    );
    let transfer_time = size / BYTES_PER_MICROSECOND;
    assert!(
        done < Some(transfer_time + transfer_time / 4),
        "{done:?} us"
    );
}

#[test]
fn follower_behind_the_archive_gets_the_snapshot_without_disk_reads() {
    let empty = PersistentState::bootstrap(Membership::of([1, 2]));
    let (mut persisted, last) = (empty.clone(), Position { term: 1, index: 90 });
    persisted.snapshot = Snapshot::new(last, empty.snapshot.membership().clone(), Arc::from([7]));
    persisted.hard_state.term = 1;
    let (mut leader, mut follower) = (server(1, &persisted), server(2, &empty));
    let (mut to_follower, mut to_leader) = (Link::default(), Link::default());
    leader.set_archive(50);
    leader.campaign(0);
    for now in (0..5_000).step_by(50) {
        while let Some(message) = to_leader.pop_arrived(now) {
            leader.receive(now, 2, message).unwrap();
        }
        process_actions(&mut leader, now, 2, &mut to_follower);
        assert_eq!(leader.entry_request(), None);
        while let Some(message) = to_follower.pop_arrived(now) {
            follower.receive(now, 1, message).unwrap();
        }
        process_actions(&mut follower, now, 1, &mut to_leader);
    }
    assert_eq!(follower.log().snapshot().last(), last);
}

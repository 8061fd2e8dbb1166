//! How much a leader sends to bring a follower up to date with a snapshot, over a link with
//! latency.

use std::collections::VecDeque;
use std::sync::Arc;

use raft_log::{
    Action, Body, Membership, Message, Options, PersistentState, Position, Raft, ReadMode,
    Snapshot, StateRole,
};

/// The election timeout in microseconds, as in `crates/raft-kv`.
const ELECTION_TIMEOUT: u64 = 300_000;
/// One gigabit per second.
const BYTES_PER_MICROSECOND: u64 = 125;
const SNAPSHOT_BYTES: usize = 64 << 20;

/// One direction of a link: messages arrive in order.
#[derive(Default)]
struct Line {
    free_at: u64,
    bytes: u64,
    on_its_way: VecDeque<(u64, Message)>,
}

impl Line {
    fn send(&mut self, now: u64, message: Message) {
        let bytes = match &message.body {
            Body::Chunk { bytes, .. } => 100 + u64::try_from(bytes.len()).unwrap(),
            _ => 100,
        };
        self.bytes += bytes;
        self.free_at = self.free_at.max(now) + bytes / BYTES_PER_MICROSECOND;
        self.on_its_way.push_back((self.free_at + 50, message));
    }

    fn arrived(&mut self, now: u64) -> Option<Message> {
        let (at, _) = self.on_its_way.front()?;
        if *at > now {
            return None;
        }
        self.on_its_way.pop_front().map(|(_, message)| message)
    }
}

fn server(id: u64, boot: &PersistentState) -> Raft {
    let options = Options {
        election_timeout: ELECTION_TIMEOUT,
        heartbeat_interval: ELECTION_TIMEOUT / 5,
        ..Options::new(id, id)
    };
    Raft::new(options, boot, 0).unwrap()
}

/// Carries out everything that a server requests, with a disk that finishes at once; messages go to
/// `line`.
fn settle(raft: &mut Raft, now: u64, to: u64, line: &mut Line) {
    loop {
        let actions: Vec<_> = raft.actions().collect();
        if actions.is_empty() {
            return;
        }
        for action in actions {
            match action {
                Action::Send { to: id, message } if id == to => line.send(now, message),
                Action::Write(write) => raft.stored(now, write.ticket),
                Action::Restore(snapshot) => raft.applied(now, snapshot.last().index),
                Action::Apply(entries) => raft.applied(now, entries.last().unwrap().at.index),
                _ => {}
            }
        }
    }
}

/// Heartbeats, reads and their answers continue in the meantime, and must not cause a chunk to be
/// sent again.
#[test]
fn snapshot_chunks_are_sent_once() {
    let members = Membership::of([1, 2]);
    let mut boot = PersistentState::bootstrap(members.clone());
    let last = Position { term: 1, index: 9 };
    let state: Arc<[u8]> = vec![7; SNAPSHOT_BYTES].into();
    boot.hard_state.term = 1;
    boot.snapshot = Snapshot::new(last, Arc::new(members.clone()), state);
    boot.applied = 9;
    let mut leader = server(1, &boot);
    let mut follower = server(2, &PersistentState::bootstrap(members));
    let (mut there, mut back) = (Line::default(), Line::default());
    leader.campaign(0);
    let mut reads = 0;
    let done = (0..20_000_000).step_by(50).find(|&now| {
        if now >= leader.next_deadline() {
            leader.tick(now);
        }
        while let Some(message) = back.arrived(now) {
            leader.receive(now, 2, message).unwrap();
        }
        if leader.role() == StateRole::Leader && now % 1_000 == 0 {
            reads += 1;
            leader.read(now, reads, ReadMode::Quorum).unwrap();
        }
        settle(&mut leader, now, 2, &mut there);
        while let Some(message) = there.arrived(now) {
            follower.receive(now, 1, message).unwrap();
        }
        settle(&mut follower, now, 1, &mut back);
        follower.log().last().index > last.index
    });
    let size = u64::try_from(SNAPSHOT_BYTES).unwrap();
    assert!(done.is_some(), "{} bytes and no end", there.bytes);
    // Heartbeats and similar messages are 1 % of the traffic.
    assert!(there.bytes < size + size / 100, "{} bytes", there.bytes);
    let line_time = size / BYTES_PER_MICROSECOND;
    assert!(done < Some(line_time + line_time / 4), "{done:?} us");
}

#[test]
fn follower_behind_the_archive_gets_the_snapshot_without_disk_reads() {
    let empty = PersistentState::bootstrap(Membership::of([1, 2]));
    let (mut boot, last) = (empty.clone(), Position { term: 1, index: 90 });
    boot.snapshot = Snapshot::new(last, empty.snapshot.membership().clone(), Arc::from([7]));
    (boot.hard_state.term, boot.applied) = (1, last.index);
    let (mut leader, mut follower) = (server(1, &boot), server(2, &empty));
    let (mut there, mut back) = (Line::default(), Line::default());
    leader.set_archive(50);
    leader.campaign(0);
    for now in (0..5_000).step_by(50) {
        while let Some(message) = back.arrived(now) {
            leader.receive(now, 2, message).unwrap();
        }
        settle(&mut leader, now, 2, &mut there);
        assert_eq!(leader.entry_request(), None);
        while let Some(message) = there.arrived(now) {
            follower.receive(now, 1, message).unwrap();
        }
        settle(&mut follower, now, 1, &mut back);
    }
    assert_eq!(follower.log().snapshot().last(), last);
}

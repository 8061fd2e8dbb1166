//! Exam questions about the logs of several servers: who can win the next election, and are such
//! logs possible at all?

mod history;
mod question;

pub use history::{Answer, Happened, Leaders};
pub use question::{Question, QuestionError, Server};

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::{
    Action, Body, Entry, HardState, Membership, NodeId, Options, Payload, PersistentState,
    Position, Raft, Term,
};

impl Question {
    /// The servers that vote for `candidate` if it stands for election now: each is a real server
    /// of this crate with such a log. Those that are down do not answer, and cannot stand.
    #[must_use]
    pub fn votes_for(&self, candidate: usize) -> Vec<usize> {
        let servers = self.servers();
        if !servers[candidate].up {
            return Vec::new();
        }
        let term = servers.iter().flat_map(|server| &server.log).max();
        let term = term.copied().unwrap_or(0);
        let mut all: Vec<_> = (0..servers.len())
            .map(|place| self.boot(place, term))
            .collect();
        let ids: Vec<_> = all.iter().map(Raft::id).collect();
        all[candidate].campaign(0);
        let mut votes = Vec::from([candidate]);
        for (to, asked) in requests(&mut all[candidate]) {
            let Some(place) = ids
                .iter()
                .position(|id| *id == to)
                .filter(|to| servers[*to].up)
            else {
                continue;
            };
            // The request was created by a server of this crate.
            let heard = all[place].receive(0, ids[candidate], asked);
            let granted = heard.is_ok()
                && requests(&mut all[place])
                    .iter()
                    .any(|(_, answer)| matches!(answer.body, Body::Vote { granted: true, .. }));
            votes.extend(granted.then_some(place));
        }
        votes.sort_unstable();
        votes
    }

    /// Whether this number of votes elects a leader.
    #[must_use]
    pub fn is_majority(&self, votes: usize) -> bool {
        votes > self.servers().len() / 2
    }

    fn boot(&self, place: usize, term: Term) -> Raft {
        let servers = self.servers();
        let id = |place: usize| place as NodeId + 1;
        let entry = |(index, term): (u64, &Term)| Entry {
            at: Position { term: *term, index },
            payload: Payload::Command(Arc::from([])),
        };
        let boot = PersistentState {
            hard_state: HardState {
                term,
                ..HardState::default()
            },
            entries: (1..).zip(&servers[place].log).map(entry).collect(),
            ..PersistentState::bootstrap(Membership::of((0..servers.len()).map(id)))
        };
        let options = Options {
            pre_vote: false,
            check_quorum: false,
            ..Options::new(id(place), 0)
        };
        Raft::new(options, &boot, 0).expect("a question's logs never go back")
    }
}

/// The messages of a server after its disk has completed all writes.
fn requests(raft: &mut Raft) -> Vec<(NodeId, crate::Message)> {
    let mut sent = Vec::new();
    loop {
        let actions: Vec<_> = raft.actions().collect();
        if actions.is_empty() {
            return sent;
        }
        for action in actions {
            match action {
                Action::Send { to, message } => sent.push((to, message)),
                Action::Write(write) => raft.stored(0, write.ticket),
                _ => {}
            }
        }
    }
}

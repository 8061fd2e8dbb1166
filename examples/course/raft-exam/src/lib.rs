//! Exam questions about the logs of several servers: who can win the next election, and are such
//! logs possible at all?
//!
//! ```
//! use raft_exam::Question;
//!
//! let question = Question::parse("S1: 1 1 3\nS2: 1 1 3\nS3: 1 1 2 2")?;
//! assert_eq!(question.votes_for(0), [0, 1, 2]);
//! assert_eq!(question.votes_for(2), [2]); // the longest log, but an older last term
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
#![forbid(unsafe_code)]

mod history;
mod question;

pub use history::{Answer, LeaderRule, TermHistory};
pub use question::{Question, QuestionError, Server};

use std::sync::Arc;

use raft_log::{
    Action, Body, Entry, HardState, Membership, Message, NodeId, Options, Payload, PersistentState,
    Position, Raft, Term,
};

impl Question {
    /// Returns the indexes of the servers that would vote for `candidate`, by running an election
    /// among [`Raft`] instances with these logs. Servers that are down neither vote nor campaign.
    ///
    /// # Panics
    ///
    /// If `candidate` is not an index into [`servers`](Self::servers).
    #[must_use]
    pub fn votes_for(&self, candidate: usize) -> Vec<usize> {
        let servers = self.servers();
        if !servers[candidate].up {
            return Vec::new();
        }
        let term = servers.iter().flat_map(|server| &server.log).max();
        let term = term.copied().unwrap_or(0);
        let mut nodes: Vec<_> = (0..servers.len())
            .map(|server_index| self.start_server(server_index, term))
            .collect();
        let ids: Vec<_> = nodes.iter().map(Raft::id).collect();
        nodes[candidate].campaign(0);
        let mut votes = Vec::from([candidate]);
        for (to, request) in drain_messages(&mut nodes[candidate]) {
            let Some(server_index) = ids
                .iter()
                .position(|id| *id == to)
                .filter(|to| servers[*to].up)
            else {
                continue;
            };
            // The request comes from a `Raft` instance, so it is expected to be valid.
            let result = nodes[server_index].receive(0, ids[candidate], request);
            let granted = result.is_ok()
                && drain_messages(&mut nodes[server_index])
                    .iter()
                    .any(|(_, answer)| matches!(answer.body, Body::Vote { granted: true, .. }));
            votes.extend(granted.then_some(server_index));
        }
        votes.sort_unstable();
        votes
    }

    /// Returns whether this number of votes elects a leader.
    #[must_use]
    pub fn is_majority(&self, votes: usize) -> bool {
        votes > self.servers().len() / 2
    }

    fn start_server(&self, server_index: usize, term: Term) -> Raft {
        let servers = self.servers();
        let id = |server_index: usize| server_index as NodeId + 1;
        let entry = |(index, term): (u64, &Term)| Entry {
            at: Position { term: *term, index },
            payload: Payload::Command(Arc::from([])),
        };
        let state = PersistentState {
            hard_state: HardState {
                term,
                ..HardState::default()
            },
            entries: (1..).zip(&servers[server_index].log).map(entry).collect(),
            ..PersistentState::bootstrap(Membership::of((0..servers.len()).map(id)))
        };
        let options = Options {
            pre_vote: false,
            check_quorum: false,
            ..Options::new(id(server_index), 0)
        };
        Raft::new(options, &state, 0).expect("a question's logs never go back")
    }
}

/// Completes all pending writes, and returns the messages that the server sends.
fn drain_messages(raft: &mut Raft) -> Vec<(NodeId, Message)> {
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

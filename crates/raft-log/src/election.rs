//! Terms, votes and timeouts (section 5.2; Ongaro 2014, sections 3.4 and 9.6).

use alloc::boxed::Box;

use crate::error::StepError;
use crate::leader::Leader;
use crate::membership::VoteResult;
use crate::raft::Raft;
use crate::role::{Role, Votes};
use crate::rules::{Ballot, Rules};
use crate::{Action, Body, Entry, HardState, Message, NodeId, Payload, Position, Term};

impl Raft {
    /// Processes a message: first its term, then its contents.
    pub(crate) fn step(&mut self, from: NodeId, message: Message) -> Result<(), StepError> {
        let is_stale = self
            .options
            .rules()
            .is_stale(&message, self.hard_state.term);
        let Message { term, body } = message;
        if self.is_disruptive_vote_request(&body) {
            return Ok(());
        }
        if is_stale {
            self.reject_stale_term(from, &body);
            return Ok(());
        }
        // Pre-vote requests and grants carry a term that has not begun, so they must not raise this
        // server's term (Ongaro 2014, section 9.6).
        let is_future_term = matches!(
            body,
            Body::RequestVote { pre: true, .. }
                | Body::Vote {
                    pre: true,
                    granted: true
                }
        );
        if term > self.hard_state.term && !is_future_term {
            self.become_follower(term, None);
        }
        match body {
            Body::RequestVote { pre, last, .. } => self.handle_vote_request(from, term, pre, last),
            Body::Vote { pre, granted } => self.handle_vote_response(from, term, pre, granted),
            Body::Append { .. }
            | Body::Committed { .. }
            | Body::Heartbeat { .. }
            | Body::Chunk { .. } => {
                self.record_leader_contact(from)?;
                self.step_follower(from, body)?;
            }
            Body::TimeoutNow => self.handle_timeout_now(),
            Body::Appended { .. }
            | Body::Regained { .. }
            | Body::Rejected { .. }
            | Body::HeartbeatAck { .. }
            | Body::ChunkAck { .. } => {
                self.step_leader(from, &body)?;
            }
        }
        Ok(())
    }

    /// Returns whether to ignore a vote request because the leader is still active. Such a request
    /// comes from a partitioned or removed server, and would disrupt the cluster (Ongaro 2014,
    /// section 4.2.3).
    fn is_disruptive_vote_request(&self, body: &Body) -> bool {
        matches!(
            body,
            Body::RequestVote {
                transfer: false,
                ..
            }
        ) && self.has_active_leader()
    }

    pub(crate) fn has_active_leader(&self) -> bool {
        let recent = |last_leader_contact| {
            self.now
                < self
                    .options
                    .election_timeout
                    .saturating_add(last_leader_contact)
        };
        self.options.check_quorum
            && (matches!(self.role, Role::Leader(_))
                || self.last_leader_contact.is_some_and(recent))
    }

    /// Notifies a leader or candidate of an earlier term that its term has ended.
    fn reject_stale_term(&mut self, from: NodeId, body: &Body) {
        let response = match body {
            Body::Append { prev, .. } => Body::Rejected {
                prev: prev.index,
                hint: Position::default(),
                lost: false,
            },
            Body::Committed { .. } | Body::Heartbeat { .. } | Body::Chunk { .. } => {
                // Heartbeat rounds start at 1, so acknowledging round 0 tells the sender the new
                // term without confirming any read.
                Body::HeartbeatAck { round: 0 }
            }
            Body::RequestVote { pre, .. } => Body::Vote {
                pre: *pre,
                granted: false,
            },
            _ => return,
        };
        self.send_when_durable(from, self.hard_state.term, response);
    }

    /// Becomes a follower in `term`. If this server was the leader, its pending reads fail.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        if term != self.hard_state.term {
            self.change_hard_state(HardState {
                term,
                voted_for: None,
                ..self.hard_state
            });
        }
        self.leader = leader;
        if let Role::Leader(leader) = core::mem::replace(&mut self.role, Role::Follower) {
            for id in leader.reads.ids() {
                self.pending_actions.push(Action::ReadFailed { id });
            }
            self.restart_election_timer();
        }
    }

    fn record_leader_contact(&mut self, from: NodeId) -> Result<(), StepError> {
        // Election Safety: a term has at most one leader (figure 3).
        if matches!(self.role, Role::Leader(_)) || self.leader.is_some_and(|leader| leader != from)
        {
            return Err(StepError::SecondLeader(from));
        }
        self.become_follower(self.hard_state.term, Some(from));
        self.last_leader_contact = Some(self.now);
        self.reset_election_backoff();
        self.restart_election_timer();
        Ok(())
    }

    pub(crate) fn handle_election_timeout(&mut self) {
        self.restart_election_timer();
        if self.may_campaign() {
            self.leader = None;
            self.start_campaign(self.options.pre_vote, false);
        }
    }

    /// Returns whether this server may stand for election. It must be a voter, and must still have
    /// every entry that it has acknowledged.
    ///
    /// A removed voter may also stand until its removal is known to be committed. It may be the
    /// only server that has the membership entry, so it must remain able to replicate that entry
    /// (Ongaro 2014, section 4.2.2).
    pub(crate) fn may_campaign(&self) -> bool {
        let id = self.options.id;
        let rules = self.options.rules();
        let is_log_complete = rules.is_log_complete(&self.log, self.hard_state.floor);
        let change_index = self.log.membership_index();
        let uncommitted = change_index > self.commit;
        let was_eligible = uncommitted && self.log.membership_at(change_index - 1).may_lead(id);
        is_log_complete && (self.log.membership().may_lead(id) || was_eligible)
    }

    /// Requests votes from all voters. If `pre` is set, this is a pre-vote, which only asks whether
    /// they would grant their votes.
    pub(crate) fn start_campaign(&mut self, pre: bool, transfer: bool) {
        let Some(term) = self.hard_state.term.checked_add(1) else {
            return;
        };
        self.leader = None;
        if pre {
            self.role = Role::PreCandidate(Votes::new());
        } else {
            let voted_for = Some(self.options.id);
            self.change_hard_state(HardState {
                term,
                voted_for,
                ..self.hard_state
            });
            self.role = Role::Candidate(Votes::new());
        }
        let rules = self.options.rules();
        let last = rules.candidate_position(&self.log, self.commit);
        for id in self.log.membership().clone().members() {
            // The candidate's own vote counts only once it is durable. Otherwise it could win,
            // crash, and vote for another server in the same term.
            let body = if id == self.options.id {
                Body::Vote { pre, granted: true }
            } else {
                Body::RequestVote {
                    pre,
                    last,
                    transfer,
                }
            };
            self.send_when_durable(id, term, body);
        }
    }

    /// Counts the candidate's own vote after it has become durable.
    pub(crate) fn handle_own_vote(&mut self, message: &Message) {
        if let Body::Vote { pre, granted } = message.body {
            self.handle_vote_response(self.options.id, message.term, pre, granted);
        }
    }

    fn handle_vote_request(&mut self, from: NodeId, term: Term, pre: bool, last: Position) {
        let rules = self.options.rules();
        let can_vote = if pre {
            term > self.hard_state.term
        } else {
            rules.is_vote_available(self.hard_state.voted_for, from)
        };
        let granted =
            can_vote && rules.is_up_to_date(last, &self.log, self.hard_state.floor, self.commit);
        // A granted pre-vote echoes the proposed term, so that the candidate can match it to its
        // request. A rejection carries the voter's term, which may be newer.
        let response_term = if pre && granted {
            term
        } else {
            self.hard_state.term
        };
        if granted && !pre {
            self.change_hard_state(HardState {
                voted_for: Some(from),
                ..self.hard_state
            });
            self.restart_election_timer();
        }
        self.send_when_durable(from, response_term, Body::Vote { pre, granted });
    }

    fn handle_vote_response(&mut self, from: NodeId, term: Term, pre: bool, granted: bool) {
        let (rules, ballot) = (self.options.rules(), Ballot { term, pre, granted });
        if !rules.counts_ballot(ballot, self.role.kind(), self.hard_state.term) {
            return;
        }
        let (Role::PreCandidate(votes) | Role::Candidate(votes)) = &mut self.role else {
            return;
        };
        votes.insert(from, granted);
        match rules.tally(self.log.membership(), votes) {
            VoteResult::Won => self.handle_election_won(pre),
            VoteResult::Lost => self.become_follower(self.hard_state.term, None),
            VoteResult::Open => {}
        }
    }

    fn handle_election_won(&mut self, pre: bool) {
        if pre {
            self.start_campaign(false, false);
        } else {
            self.become_leader();
        }
    }

    /// Becomes the leader, and appends an entry of the new term so that earlier entries can commit.
    fn become_leader(&mut self) {
        let last = self.log.last().index;
        let mut leader = Leader::new(last + 1, self.now, self.options.election_timeout);
        let mut others = self.log.membership().members();
        others.remove(&self.options.id);
        // Assume that the followers are up to date; rejections move `next` back (section 5.3).
        leader.followers.set(others, last + 1);
        self.leader = Some(self.options.id);
        self.reset_election_backoff();
        self.role = Role::Leader(Box::new(leader));
        if let Some(payload) = self.options.rules().first_payload(&self.log) {
            self.append_as_leader(payload);
        }
        self.tick_leader();
        self.replicate_to_all();
    }

    /// Appends an entry of this term.
    pub(crate) fn append_as_leader(&mut self, payload: Payload) -> Position {
        let at = Position {
            term: self.hard_state.term,
            index: self.log.last().index + 1,
        };
        let entry = Entry { at, payload };
        if let Role::Leader(leader) = &mut self.role {
            leader.uncommitted_bytes += entry.size();
        }
        self.append(entry);
        at
    }
}

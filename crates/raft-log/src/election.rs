//! Terms, votes and timeouts (section 5.2; Ongaro 2014, sections 3.4 and 9.6).

use alloc::boxed::Box;

use crate::leader::Leader;
use crate::membership::Tally;
use crate::mutation::broken;
use crate::raft::Raft;
use crate::role::{Role, Votes};
use crate::{Action, Body, Entry, HardState, Message, NodeId, Payload, Position, StepError, Term};

impl Raft {
    /// Processes a message: first its term, then its contents.
    pub(crate) fn step(&mut self, from: NodeId, message: Message) -> Result<(), StepError> {
        let Message { term, body } = message;
        if self.ignores(&body) {
            return Ok(());
        }
        if term < self.hard.term && !self.accepts_old_term(&body) {
            self.answer_old_term(from, &body);
            return Ok(());
        }
        let asks_only = matches!(
            body,
            Body::RequestVote { pre: true, .. }
                | Body::Vote {
                    pre: true,
                    granted: true
                }
        );
        if term > self.hard.term && !asks_only {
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

    /// Requests for votes while a leader is active come from a server that is cut off from it, or
    /// no longer a member.
    fn ignores(&self, body: &Body) -> bool {
        matches!(
            body,
            Body::RequestVote {
                transfer: false,
                ..
            }
        ) && self.has_active_leader()
    }

    pub(crate) fn has_active_leader(&self) -> bool {
        let recent = |contact| self.now < self.options.election_timeout.saturating_add(contact);
        self.options.check_quorum
            && (matches!(self.role, Role::Leader(_)) || self.contact.is_some_and(recent))
    }

    #[cfg_attr(
        not(feature = "mutation"),
        expect(clippy::unused_self, reason = "only planted bugs look")
    )]
    fn accepts_old_term(&self, body: &Body) -> bool {
        match body {
            Body::Vote { .. } => broken!(self.options, CountOldVotes),
            _ => broken!(self.options, ObeyOldTerm),
        }
    }

    /// Notifies a leader or candidate of an earlier term that its term has ended.
    fn answer_old_term(&mut self, from: NodeId, body: &Body) {
        let answer = match body {
            Body::Append { prev, .. } => Body::Rejected {
                prev: prev.index,
                hint: Position::default(),
                lost: false,
            },
            Body::Committed { .. } | Body::Heartbeat { .. } | Body::Chunk { .. } => {
                Body::HeartbeatAck { round: 0 }
            }
            Body::RequestVote { pre, .. } => Body::Vote {
                pre: *pre,
                granted: false,
            },
            _ => return,
        };
        self.send_when_durable(from, self.hard.term, answer);
    }

    /// Becomes a follower, in a new term or of a leader that was found.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        if term != self.hard.term {
            self.change_hard_state(HardState {
                term,
                voted_for: None,
                ..self.hard
            });
        }
        self.leader = leader;
        if let Role::Leader(leader) = core::mem::replace(&mut self.role, Role::Follower) {
            for id in leader.reads.ids() {
                self.out.push(Action::ReadFailed { id });
            }
            self.restart_election_timer();
        }
    }

    fn record_leader_contact(&mut self, from: NodeId) -> Result<(), StepError> {
        if matches!(self.role, Role::Leader(_)) || self.leader.is_some_and(|leader| leader != from)
        {
            return Err(StepError::SecondLeader(from));
        }
        self.become_follower(self.hard.term, Some(from));
        self.contact = Some(self.now);
        self.election_is_over();
        self.restart_election_timer();
        Ok(())
    }

    pub(crate) fn election_timeout(&mut self) {
        self.restart_election_timer();
        if self.may_campaign() {
            self.leader = None;
            self.start_campaign(self.options.pre_vote, false);
        }
    }

    /// Whether this server may be elected: it must be a voter with all the entries that it has ever
    /// acknowledged. If the entry that removes its vote may not be committed, no other server may
    /// have it, so this one must still be able to replicate it (Ongaro 2014, section 4.2.2).
    pub(crate) fn may_campaign(&self) -> bool {
        let id = self.options.id;
        let whole = self.log.last() >= self.hard.floor || broken!(self.options, ForgetFloor);
        let begins = self.log.membership_index();
        let uncommitted = begins > self.commit;
        let before = uncommitted && self.log.membership_at(begins - 1).may_lead(id);
        whole && (self.log.membership().may_lead(id) || before)
    }

    /// Asks all voters for their vote, or with `pre` whether they would give it.
    pub(crate) fn start_campaign(&mut self, pre: bool, transfer: bool) {
        let Some(term) = self.hard.term.checked_add(1) else {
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
                ..self.hard
            });
            self.role = Role::Candidate(Votes::new());
        }
        let last = if broken!(self.options, VoteForAnyLog) {
            Position {
                term: 0,
                index: self.commit,
            }
        } else {
            self.log.last()
        };
        for id in self.log.membership().clone().members() {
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

    /// Processes the candidate's own vote, once that is on disk.
    pub(crate) fn handle_own_vote(&mut self, message: &Message) {
        if let Body::Vote { pre, granted } = message.body {
            self.handle_vote_response(self.options.id, message.term, pre, granted);
        }
    }

    fn handle_vote_request(&mut self, from: NodeId, term: Term, pre: bool, last: Position) {
        let free = match self.hard.voted_for {
            None => true,
            Some(id) => id == from || broken!(self.options, VoteTwice),
        };
        let may = if pre { term > self.hard.term } else { free };
        let granted = may && self.is_up_to_date(last);
        let answered_in = if pre && granted { term } else { self.hard.term };
        if granted && !pre {
            self.change_hard_state(HardState {
                voted_for: Some(from),
                ..self.hard
            });
            self.restart_election_timer();
        }
        self.send_when_durable(from, answered_in, Body::Vote { pre, granted });
    }

    /// The election restriction of section 5.4.1, taking into account entries that this server has
    /// acknowledged and lost.
    fn is_up_to_date(&self, last: Position) -> bool {
        if broken!(self.options, VoteForLongestLog) {
            return last.index >= self.log.last().index.max(self.hard.floor.index);
        }
        if broken!(self.options, VoteForAnyLog) {
            return last.index >= self.commit;
        }
        if broken!(self.options, ForgetFloor) {
            return last >= self.log.last();
        }
        last >= self.log.last().max(self.hard.floor)
    }

    fn handle_vote_response(&mut self, from: NodeId, term: Term, pre: bool, granted: bool) {
        let asked = if pre {
            self.hard.term.checked_add(1)
        } else {
            Some(self.hard.term)
        };
        let current = Some(term) == asked || (!granted && term == self.hard.term);
        let current = current || self.counts_any_vote();
        let votes = match &mut self.role {
            Role::PreCandidate(votes) if pre => votes,
            Role::Candidate(votes) if !pre || broken!(self.options, CountPreVotes) => votes,
            _ => return,
        };
        if !current {
            return;
        }
        votes.insert(from, granted || broken!(self.options, CountRejection));
        if broken!(self.options, ElectWithoutMajority) && votes.values().any(|vote| *vote) {
            return self.win(pre);
        }
        match self.log.membership().tally(|id| votes.get(&id).copied()) {
            Tally::Won => self.win(pre),
            Tally::Lost => self.become_follower(self.hard.term, None),
            Tally::Open => {}
        }
    }

    #[cfg_attr(
        not(feature = "mutation"),
        expect(clippy::unused_self, reason = "only planted bugs look")
    )]
    fn counts_any_vote(&self) -> bool {
        let old = broken!(self.options, CountOldVotes);
        old || broken!(self.options, CountPreVotes)
    }

    fn win(&mut self, pre: bool) {
        if pre {
            self.start_campaign(false, false);
        } else {
            self.become_leader();
        }
    }

    /// Becomes leader, and appends an entry that commits all before it.
    fn become_leader(&mut self) {
        let last = self.log.last().index;
        let mut leader = Leader::new(last + 1, self.now, self.options.election_timeout);
        let mut others = self.log.membership().members();
        others.remove(&self.options.id);
        leader.followers.set(others, last + 1);
        self.leader = Some(self.options.id);
        self.election_is_over();
        self.role = Role::Leader(Box::new(leader));
        if !broken!(self.options, NoEmptyEntry) {
            self.append_own(self.first_payload());
        }
        self.tick_leader();
        self.replicate_to_all();
    }

    /// The payload of a leader's first entry. It may hold the initial members, which servers that
    /// join later read from the log.
    fn first_payload(&self) -> Payload {
        if self.log.membership_index() == 0 {
            Payload::Membership(self.log.membership().clone())
        } else {
            Payload::Empty
        }
    }

    /// Appends an entry of this term.
    pub(crate) fn append_own(&mut self, payload: Payload) -> Position {
        let at = Position {
            term: self.hard.term,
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

//! The state of etcd's servers, as far as the output of a script shows it.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Index, NodeId, StateRole, Term};

use super::script::{Step, number};

/// The state of one etcd server. A field is `None` if the script's output does not show it.
#[derive(Clone, Debug, Default)]
pub(crate) struct EtcdState {
    pub(crate) term: Option<Term>,
    pub(crate) voted_for: Option<Option<NodeId>>,
    pub(crate) commit: Option<Index>,
    pub(crate) role: Option<StateRole>,
    pub(crate) leader: Option<Option<NodeId>>,
    pub(crate) log: BTreeMap<Index, (Term, EtcdPayload)>,
    pub(crate) members: Option<Members>,
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EtcdPayload {
    Change,
    Command(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Members {
    pub(crate) voters: BTreeSet<NodeId>,
    pub(crate) joint: bool,
    /// The learners, including servers that become learners at the end of a joint membership.
    pub(crate) learners: BTreeSet<NodeId>,
}

/// All of etcd's servers.
#[derive(Debug, Default)]
pub(crate) struct Reference {
    pub(crate) servers: BTreeMap<NodeId, EtcdState>,
    /// All entries seen so far. They are used to reconstruct the log that a snapshot covers.
    seen: BTreeMap<Index, (Term, EtcdPayload)>,
}

impl Reference {
    /// Updates the state from a step's output.
    pub(crate) fn parse_output(&mut self, step: &Step) {
        let acts = [
            "stabilize",
            "process-ready",
            "deliver-msgs",
            "process-append-thread",
        ];
        if acts.contains(&step.command.as_str()) && step.expected == "ok" {
            self.servers
                .values_mut()
                .for_each(|etcd| *etcd = EtcdState::default());
        }
        if step.command == "raft-state" {
            return self.parse_states(&step.expected);
        }
        let mut id = step
            .numbers()
            .first()
            .copied()
            .filter(|_| step.command != "add-nodes");
        let mut entries = step.command == "raft-log";
        for line in step.expected.lines().map(str::trim) {
            let mut words = line.split(' ');
            match (words.next().unwrap_or_default(), words.next()) {
                (">", Some(of)) => (id, entries) = (Some(number(of)), false),
                ("INFO", Some(of)) => self.parse_log_line(of, line),
                ("Entries:", None) => entries = true,
                ("Snapshot", Some(at)) => self.parse_snapshot(id, at),
                (word, _) if word.starts_with("Lead:") || word.starts_with("State:") => {
                    self.server_mut(id).parse_role(line);
                }
                ("HardState", _) => self.server_mut(id).parse_hard_state(line),
                (at, Some(_)) if entries && entry(at, line).is_some() => {
                    let (index, entry) = entry(at, line).expect("an entry");
                    self.seen.insert(index, entry.clone());
                    let log = &mut self.server_mut(id).log;
                    log.split_off(&index);
                    log.insert(index, entry);
                }
                _ => entries = false,
            }
        }
    }

    /// Parses lines such as `1: StateLeader (Voter) Term:1 Lead:1`.
    fn parse_states(&mut self, states: &str) {
        for line in states.lines() {
            let (id, state) = line.split_once(": ").expect("a server");
            let etcd = self.server_mut(Some(number(id)));
            etcd.parse_role(&format!("State:{state}"));
            etcd.term = field_value(line, "Term:").map(number);
        }
    }

    fn server_mut(&mut self, id: Option<NodeId>) -> &mut EtcdState {
        let id = id.expect("the output says of whom");
        self.servers.entry(id).or_default()
    }

    /// Parses one of etcd's log messages. Messages that do not start with a server ID are ignored.
    fn parse_log_line(&mut self, id: &str, line: &str) {
        let Ok(id) = id.parse() else { return };
        let server = self.servers.entry(id).or_default();
        if let Some((_, members)) = line.split_once("switched to configuration ") {
            server.members = Some(Members::read(members));
        }
        let role = [
            ("became follower at term ", StateRole::Follower),
            ("became candidate at term ", StateRole::Candidate),
            ("became pre-candidate at term ", StateRole::PreCandidate),
            ("became leader at term ", StateRole::Leader),
        ];
        for (text, role) in role {
            if let Some((_, term)) = line.split_once(text) {
                let term = number(term);
                if server.term != Some(term) {
                    server.voted_for = None;
                }
                (server.role, server.term) = (Some(role), Some(term));
                if role != StateRole::Follower {
                    server.leader = Some((role == StateRole::Leader).then_some(id));
                }
            }
        }
    }

    fn parse_snapshot(&mut self, id: Option<NodeId>, at: &str) {
        let last = number(at.strip_prefix("Index:").expect("a snapshot's index"));
        let covered = self.seen.range(..=last);
        let covered = covered.map(|(index, entry)| (*index, entry.clone()));
        let covered: BTreeMap<_, _> = covered.collect();
        self.server_mut(id).log = covered;
    }
}

impl EtcdState {
    /// Returns whether the server knows that it was removed.
    pub(crate) fn is_removed(&self, id: NodeId) -> bool {
        let members = self.members.as_ref();
        members
            .is_some_and(|members| !members.voters.contains(&id) && !members.learners.contains(&id))
    }

    /// Parses `Lead:1 State:StateLeader`; either part may be missing.
    fn parse_role(&mut self, line: &str) {
        if let Some(leader) = field_value(line, "Lead:") {
            self.leader = Some(Some(number(leader)).filter(|id| *id != 0));
        }
        self.role = match field_value(line, "State:") {
            Some("StateFollower") => Some(StateRole::Follower),
            Some("StateCandidate") => Some(StateRole::Candidate),
            Some("StatePreCandidate") => Some(StateRole::PreCandidate),
            Some("StateLeader") => Some(StateRole::Leader),
            Some(other) => panic!("unknown state {other}"),
            None => self.role,
        };
    }

    fn parse_hard_state(&mut self, line: &str) {
        self.term = field_value(line, "Term:").map(number);
        self.voted_for = Some(field_value(line, "Vote:").map(number));
        self.commit = field_value(line, "Commit:").map(number);
    }
}

impl Members {
    /// Parses `voters=(1 2)&&(1) learners=(3) learners_next=(4) autoleave`.
    fn read(text: &str) -> Self {
        let mut members = Self::default();
        for part in text.split_inclusive(')') {
            let (name, ids) = part.split_once('(').unwrap_or((part, ""));
            let ids = ids.trim_end_matches(')').split_whitespace().map(number);
            match name.trim() {
                "voters=" => members.voters.extend(ids),
                "&&" => members.joint = true,
                "learners=" | "learners_next=" => members.learners.extend(ids),
                "" | "autoleave" => {}
                other => panic!("unknown part of a configuration: {other}"),
            }
        }
        members
    }
}

fn field_value<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ').find_map(|word| word.strip_prefix(name))
}

/// Parses an entry such as `1/4 EntryNormal "foo"`.
fn entry(at: &str, line: &str) -> Option<(Index, (Term, EtcdPayload))> {
    let (term, index) = at.split_once('/')?;
    let (term, index) = (term.parse().ok()?, index.parse().ok()?);
    let payload = line.strip_prefix(at)?.trim_start();
    let payload = match payload.strip_prefix("EntryNormal \"") {
        Some(command) => EtcdPayload::Command(command.trim_end_matches('"').to_owned()),
        None if payload.starts_with("EntryConfChange") => EtcdPayload::Change,
        None => panic!("unknown entry {line}"),
    };
    Some((index, (term, payload)))
}

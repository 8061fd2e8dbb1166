//! Decides whether a set of logs is possible, by searching for a history that produces them.
//!
//! The search handles one term at a time. Once a later term has begun, an old leader can affect
//! only servers that have not seen that term, so its actions might as well have happened earlier.
//!
//! The search ignores entries that appear in none of the final logs, because they could only have
//! prevented a server from granting a vote. The exception is the entry that a leader appends when
//! it is elected.

use std::collections::BTreeSet;
use std::fmt;

use raft_log::Term;

use crate::Question;

/// Whether the logs are possible.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The logs are possible, as the given history shows.
    Yes(Vec<TermHistory>),
    /// The logs are impossible for the given reason.
    No(String),
    /// The search would take too long.
    Unknown,
}

/// Whether leaders append an entry when they are elected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LeaderRule {
    /// A new leader appends an entry, as in section 8 of the paper and in this crate. Most exams
    /// assume this without saying it.
    AddAnEntry,
    /// A leader may append no entry, and still replicate its log.
    MayAddNothing,
}

/// The events of a term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TermHistory {
    /// The term in which these events happened.
    pub term: Term,
    /// The elected leader.
    pub leader: String,
    /// The other servers that voted for the leader.
    pub voters: Vec<String>,
    /// Number of entries that the leader appended in this term.
    pub added: usize,
    /// The name and the new log of each server whose log changed.
    pub logs: Vec<(String, Vec<Term>)>,
}

impl fmt::Display for TermHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            term,
            leader,
            voters,
            added,
            logs,
        } = self;
        write!(f, "term {term}: {leader} is elected")?;
        if !voters.is_empty() {
            write!(f, " by {}", voters.join(", "))?;
        }
        write!(f, " and adds {added}")?;
        for (name, log) in logs {
            let log: Vec<_> = log.iter().map(ToString::to_string).collect();
            write!(f, "; {name} has {}", log.join(" "))?;
        }
        Ok(())
    }
}

type Log = Vec<Term>;

/// The log of each server.
type Logs = Vec<Log>;

struct Search<'a> {
    question: &'a Question,
    rule: LeaderRule,
    /// For each term, the leader's log at the end of the term, and the length of that log at the
    /// election. `None` if no final log has an entry from the term.
    leaders: Vec<Option<(Log, usize)>>,
    /// The logs from which a server can still reach its final log. Indexed by the number of
    /// completed terms, and then by server.
    viable_logs: Vec<Vec<BTreeSet<Log>>>,
    seen: BTreeSet<(usize, Logs)>,
    steps: usize,
}

impl Question {
    /// Returns whether correct servers can have these logs, all at the same time.
    #[must_use]
    pub fn can_happen(&self, rule: LeaderRule) -> Answer {
        let mut terms = self.servers().iter().flat_map(|server| &server.log);
        if terms.any(|term| *term > TERMS_MAX) {
            return Answer::Unknown;
        }
        let leaders = match self.leaders(rule) {
            Ok(leaders) => leaders,
            Err(reason) => return Answer::No(reason),
        };
        let viable_logs = self.viable_logs(&leaders, rule);
        let mut search = Search {
            question: self,
            rule,
            leaders,
            viable_logs,
            seen: BTreeSet::new(),
            steps: 0,
        };
        let begin = self.servers().iter().map(|_| Log::new()).collect();
        let mut history = Vec::new();
        match search.search_from(0, &begin, &mut history) {
            Some(true) => {
                history.reverse();
                Answer::Yes(history)
            }
            Some(false) => Answer::No(
                "no order of elections leads there: some leader would have needed a majority whose logs were not ahead of its own".into(),
            ),
            None => Answer::Unknown,
        }
    }

    /// Reconstructs the log of each term's leader. This is possible because all entries of a term
    /// come from the same leader.
    fn leaders(&self, rule: LeaderRule) -> Result<Vec<Option<(Log, usize)>>, String> {
        let logs = || {
            self.servers()
                .iter()
                .map(|server| (&server.name, &server.log))
        };
        let last = logs().flat_map(|(_, log)| log).max().copied().unwrap_or(0);
        // There may have been later terms whose leaders replicated entries but appended none. If
        // every leader appends an entry, there are no such terms, because the last leader would
        // still have its entry.
        let empty_terms = if rule == LeaderRule::AddAnEntry {
            0
        } else {
            EXTRA_TERMS
        };
        let terms: BTreeSet<Term> = logs().flat_map(|(_, log)| log).copied().collect();
        let mut leaders = Vec::new();
        for term in 1..=last + empty_terms {
            let mut longest_seen: Option<(&String, &[Term], usize)> = None;
            for (name, log) in logs().filter(|_| terms.contains(&term)) {
                let Some(first) = log.iter().position(|other| *other == term) else {
                    continue;
                };
                let end = log.iter().take_while(|other| **other <= term).count();
                let log = &log[..end];
                let Some((other, longest, begin)) = longest_seen else {
                    longest_seen = Some((name, log, first));
                    continue;
                };
                if begin != first || longest[..first] != log[..first] {
                    return Err(format!(
                        "the leader of term {term} had one log, but its entries follow other ones in {other} than in {name}"
                    ));
                }
                if log.len() > longest.len() {
                    longest_seen = Some((name, log, first));
                }
            }
            leaders.push(longest_seen.map(|(_, log, first)| (log.to_vec(), first)));
        }
        Ok(leaders)
    }

    /// Computes the logs from which each server can still reach its final log, working backwards
    /// from the last term. A leader that appended no entry may have had any log.
    fn viable_logs(
        &self,
        leaders: &[Option<(Log, usize)>],
        rule: LeaderRule,
    ) -> Vec<Vec<BTreeSet<Log>>> {
        let servers = self.servers();
        let prefixes = |log: &Log| {
            (0..=log.len())
                .map(|end| log[..end].to_vec())
                .collect::<Vec<_>>()
        };
        let mut all: BTreeSet<Log> = BTreeSet::new();
        all.extend(servers.iter().flat_map(|server| prefixes(&server.log)));
        if rule == LeaderRule::AddAnEntry {
            // Also allow for entries that a leader appended but that appear in no final log.
            let empty_terms = (1..).zip(leaders).filter(|(_, leader)| leader.is_none());
            let empty_terms: Vec<Term> = empty_terms.map(|(term, _)| term).collect();
            let more = all
                .iter()
                .flat_map(|log| empty_terms.iter().map(|term| with_entry(log, *term)));
            let more: Vec<Log> = more.filter(|log| log.is_sorted()).collect();
            all.extend(more);
        }
        let own = |server: &super::Server| BTreeSet::from([server.log.clone()]);
        let mut viable_logs = Vec::from([servers.iter().map(own).collect::<Vec<_>>()]);
        for (term, leader) in (1..).zip(leaders).collect::<Vec<_>>().into_iter().rev() {
            let after = &viable_logs[viable_logs.len() - 1];
            let before = after.iter().map(|after| {
                let via_election = |log: &Log| match leader {
                    Some((leader, first)) => log[..] == leader[..*first] && after.contains(leader),
                    None => after.contains(&with_entry(log, term)),
                };
                let via_replication = |log: &Log| match leader {
                    Some((leader, _)) => {
                        replication_results(log, leader).any(|log| after.contains(&log))
                    }
                    None => all.iter().any(|leader| {
                        replication_results(log, leader).any(|log| after.contains(&log))
                    }),
                };
                let is_viable =
                    |log: &&Log| after.contains(*log) || via_election(log) || via_replication(log);
                all.iter().filter(is_viable).cloned().collect()
            });
            let before = before.collect();
            viable_logs.push(before);
        }
        viable_logs.reverse();
        viable_logs
    }
}

fn with_entry(log: &Log, term: Term) -> Log {
    [&log[..], &[term]].concat()
}

/// Returns the logs that a follower can have after receiving entries from `leader`. These are the
/// prefixes of the leader's log that extend beyond the part that both logs share.
fn replication_results<'a>(log: &Log, leader: &'a Log) -> impl Iterator<Item = Log> + use<'a> {
    let common_prefix = log
        .iter()
        .zip(leader)
        .take_while(|(own, other)| own == other)
        .count();
    (common_prefix + 1..=leader.len()).map(|end| leader[..end].to_vec())
}

/// Returns the sort key for "more up-to-date" (section 5.4.1): the last term, then the log's
/// length.
fn up_to_date_key(log: &Log) -> (Option<Term>, usize) {
    (log.last().copied(), log.len())
}

impl Search<'_> {
    /// Returns whether the final logs can be reached from `logs`, the state after `terms` terms, or
    /// `None` if the search exceeds its step limit. On success, pushes the remaining terms onto
    /// `history` in reverse order.
    fn search_from(
        &mut self,
        terms: usize,
        logs: &Logs,
        history: &mut Vec<TermHistory>,
    ) -> Option<bool> {
        let servers = self.question.servers();
        if logs
            .iter()
            .zip(servers)
            .all(|(log, server)| *log == server.log)
        {
            let rest = self.leaders[terms..].iter().flatten().next();
            if rest.is_none() {
                return Some(true);
            }
        }
        if terms == self.leaders.len() || !self.seen.insert((terms, logs.clone())) {
            return Some(false);
        }
        self.steps += 1;
        if self.steps > STEPS_MAX {
            return None;
        }
        let leader_log = self.leaders[terms].clone();
        if leader_log.is_none() && self.search_from(terms + 1, logs, history)? {
            return Some(true);
        }
        for leader in 0..logs.len() {
            let own = &logs[leader];
            let log = match &leader_log {
                Some((log, first)) if own[..] == log[..*first] => log.clone(),
                Some(_) => continue,
                None if self.rule == LeaderRule::AddAnEntry => with_entry(own, terms as Term + 1),
                None => own.clone(),
            };
            let voters = logs
                .iter()
                .filter(|log| up_to_date_key(log) <= up_to_date_key(own))
                .count();
            if !self.question.is_majority(voters)
                || !self.viable_logs[terms + 1][leader].contains(&log)
            {
                continue;
            }
            let mut after = logs.clone();
            after[leader].clone_from(&log);
            if self.search_follower_logs(terms, (leader, logs), 0, &mut after, history)? {
                return Some(true);
            }
        }
        Some(false)
    }

    /// Tries every way in which the followers from `index` on can receive part of the leader's log,
    /// including receiving nothing.
    fn search_follower_logs(
        &mut self,
        terms: usize,
        (leader, before): (usize, &Logs),
        index: usize,
        after: &mut Logs,
        history: &mut Vec<TermHistory>,
    ) -> Option<bool> {
        if index == before.len() {
            let found = self.search_from(terms + 1, after, history)?;
            if found {
                history.push(self.describe(terms, leader, before, after));
            }
            return Some(found);
        }
        if index == leader {
            return self.search_follower_logs(terms, (leader, before), index + 1, after, history);
        }
        let log = after[leader].clone();
        let choices = [before[index].clone()]
            .into_iter()
            .chain(replication_results(&before[index], &log));
        let choices: Vec<_> = choices
            .filter(|log| self.viable_logs[terms + 1][index].contains(log))
            .collect();
        for choice in choices {
            after[index] = choice;
            if self.search_follower_logs(terms, (leader, before), index + 1, after, history)? {
                return Some(true);
            }
        }
        Some(false)
    }

    fn describe(&self, terms: usize, leader: usize, before: &Logs, after: &Logs) -> TermHistory {
        let name = |index: usize| self.question.servers()[index].name.clone();
        let votes = |index: &usize| {
            *index != leader && up_to_date_key(&before[*index]) <= up_to_date_key(&before[leader])
        };
        let needed = before.len() / 2;
        let changed = |index: &usize| before[*index] != after[*index];
        TermHistory {
            term: terms as Term + 1,
            leader: name(leader),
            voters: (0..before.len())
                .filter(votes)
                .take(needed)
                .map(name)
                .collect(),
            added: after[leader].len() - before[leader].len(),
            logs: (0..before.len())
                .filter(changed)
                .map(|index| (name(index), after[index].clone()))
                .collect(),
        }
    }
}

/// Number of additional terms without entries that the search tries after the last term in any log.
const EXTRA_TERMS: Term = 2;
const TERMS_MAX: Term = 64;
const STEPS_MAX: usize = 300_000;

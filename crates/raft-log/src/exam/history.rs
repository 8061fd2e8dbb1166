//! Are these logs possible? Searches for a history that leads to them.
//!
//! Terms can be considered one after the other: actions of a leader after a later term has begun
//! only reach servers that do not know of that term, so they might as well have happened before.
//! Except for the entry that a leader appends at its election, entries that are in no log need not
//! be considered: they could only have prevented their server from voting.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use super::Question;
use crate::Term;

/// Whether the logs are possible.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The logs are possible; holds an example history.
    Yes(Vec<Happened>),
    /// The logs are impossible; holds the reason.
    No(String),
    /// The search would take too long.
    Unknown,
}

/// Whether leaders append an entry when they are elected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Leaders {
    /// A new leader appends an entry, as in section 8 of the paper and in this crate. Most exams
    /// assume this without saying it.
    AddAnEntry,
    /// A leader may append no entry, and still replicate its log.
    MayAddNothing,
}

/// The events of a term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Happened {
    /// The term in which these events happened.
    pub term: Term,
    /// The elected leader.
    pub leader: String,
    /// The other servers that voted for the leader.
    pub voters: Vec<String>,
    /// Number of entries that the leader appended in this term.
    pub added: usize,
    /// The logs that changed, in their new state.
    pub logs: Vec<(String, Vec<Term>)>,
}

impl fmt::Display for Happened {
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
    rule: Leaders,
    /// The log of each term's leader at the end of its term, and its length at the election. `None`
    /// if it appended no entry.
    leaders: Vec<Option<(Log, usize)>>,
    /// The logs from which each server can still reach its final one, by the number of completed
    /// terms.
    useful: Vec<Vec<BTreeSet<Log>>>,
    seen: BTreeSet<(usize, Logs)>,
    steps: usize,
}

impl Question {
    /// Whether correct servers can have these logs, all at the same time.
    #[must_use]
    pub fn can_happen(&self, rule: Leaders) -> Answer {
        let leaders = match self.leaders(rule) {
            Ok(leaders) => leaders,
            Err(why) => return Answer::No(why),
        };
        let useful = self.useful(&leaders, rule);
        let mut search = Search {
            question: self,
            rule,
            leaders,
            useful,
            seen: BTreeSet::new(),
            steps: 0,
        };
        let begin = self.servers().iter().map(|_| Log::new()).collect();
        let mut happened = Vec::new();
        match search.search_from(0, &begin, &mut happened) {
            Some(true) => {
                happened.reverse();
                Answer::Yes(happened)
            }
            Some(false) => Answer::No(
                "no order of elections leads there: some leader would have needed a majority whose logs were not ahead of its own".into(),
            ),
            None => Answer::Unknown,
        }
    }

    /// The log of each term's leader: all entries of a term come from one leader.
    fn leaders(&self, rule: Leaders) -> Result<Vec<Option<(Log, usize)>>, String> {
        let logs = || {
            self.servers()
                .iter()
                .map(|server| (&server.name, &server.log))
        };
        let last = logs().flat_map(|(_, log)| log).max().copied().unwrap_or(0);
        // Terms without entries matter, too, but only a few after all others need to be considered.
        // If leaders append an entry there are none, as no later leader could have removed it.
        let silent = if rule == Leaders::AddAnEntry {
            0
        } else {
            SILENT
        };
        let terms: BTreeSet<Term> = logs().flat_map(|(_, log)| log).copied().collect();
        if last > TERMS_MAX {
            return Err(format!(
                "there are terms above {TERMS_MAX}, which is too far to look"
            ));
        }
        let mut leaders = Vec::new();
        for term in 1..=last + silent {
            let mut known: Option<(&String, &[Term], usize)> = None;
            for (name, log) in logs().filter(|_| terms.contains(&term)) {
                let Some(first) = log.iter().position(|other| *other == term) else {
                    continue;
                };
                let end = log.iter().take_while(|other| **other <= term).count();
                let log = &log[..end];
                let Some((other, longest, begin)) = known else {
                    known = Some((name, log, first));
                    continue;
                };
                if begin != first || longest[..first] != log[..first] {
                    return Err(format!(
                        "the leader of term {term} had one log, but its entries follow other ones in {other} than in {name}"
                    ));
                }
                if log.len() > longest.len() {
                    known = Some((name, log, first));
                }
            }
            leaders.push(known.map(|(_, log, first)| (log.to_vec(), first)));
        }
        Ok(leaders)
    }

    /// Computes, backwards from the last term, the logs from which each server can still reach its
    /// final one. For leaders that appended no entry, any log is possible.
    fn useful(&self, leaders: &[Option<(Log, usize)>], rule: Leaders) -> Vec<Vec<BTreeSet<Log>>> {
        let servers = self.servers();
        let prefixes = |log: &Log| {
            (0..=log.len())
                .map(|end| log[..end].to_vec())
                .collect::<Vec<_>>()
        };
        let mut all: BTreeSet<Log> = BTreeSet::new();
        all.extend(servers.iter().flat_map(|server| prefixes(&server.log)));
        if rule == Leaders::AddAnEntry {
            // Entries that leaders appended and that are in no log now.
            let silent = (1..).zip(leaders).filter(|(_, leader)| leader.is_none());
            let silent: Vec<Term> = silent.map(|(term, _)| term).collect();
            let more = all
                .iter()
                .flat_map(|log| silent.iter().map(|term| added(log, *term)));
            let more: Vec<Log> = more.filter(|log| log.is_sorted()).collect();
            all.extend(more);
        }
        let own = |server: &super::Server| BTreeSet::from([server.log.clone()]);
        let mut useful = Vec::from([servers.iter().map(own).collect::<Vec<_>>()]);
        for (term, leader) in (1..).zip(leaders).collect::<Vec<_>>().into_iter().rev() {
            let after = &useful[useful.len() - 1];
            let before = after.iter().map(|after| {
                let leads = |log: &Log| match leader {
                    Some((leader, first)) => log[..] == leader[..*first] && after.contains(leader),
                    None => after.contains(&added(log, term)),
                };
                let gets = |log: &Log| match leader {
                    Some((leader, _)) => received(log, leader).any(|log| after.contains(&log)),
                    None => all
                        .iter()
                        .any(|leader| received(log, leader).any(|log| after.contains(&log))),
                };
                let can = |log: &&Log| after.contains(*log) || leads(log) || gets(log);
                all.iter().filter(can).cloned().collect()
            });
            let before = before.collect();
            useful.push(before);
        }
        useful.reverse();
        useful
    }
}

fn added(log: &Log, term: Term) -> Log {
    [&log[..], &[term]].concat()
}

/// The logs that a follower can have after replication from `leader`: only longer prefixes of the
/// leader's log.
fn received<'a>(log: &Log, leader: &'a Log) -> impl Iterator<Item = Log> + use<'a> {
    let same = log
        .iter()
        .zip(leader)
        .take_while(|(own, other)| own == other)
        .count();
    (same + 1..=leader.len()).map(|end| leader[..end].to_vec())
}

/// The sort key for "more up-to-date" (section 5.4.1): the last term, then the log's length.
fn is_more_up_to_date(log: &Log) -> (Option<Term>, usize) {
    (log.last().copied(), log.len())
}

impl Search<'_> {
    /// Whether the final logs can be reached from here, after this number of terms. The history is
    /// collected from the end.
    fn search_from(
        &mut self,
        terms: usize,
        logs: &Logs,
        happened: &mut Vec<Happened>,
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
        let left = self.leaders[terms].clone();
        if left.is_none() && self.search_from(terms + 1, logs, happened)? {
            return Some(true);
        }
        for leader in 0..logs.len() {
            let own = &logs[leader];
            let log = match &left {
                Some((log, first)) if own[..] == log[..*first] => log.clone(),
                Some(_) => continue,
                None if self.rule == Leaders::AddAnEntry => added(own, terms as Term + 1),
                None => own.clone(),
            };
            let voters = logs
                .iter()
                .filter(|log| is_more_up_to_date(log) <= is_more_up_to_date(own))
                .count();
            if !self.question.is_majority(voters) || !self.useful[terms + 1][leader].contains(&log)
            {
                continue;
            }
            let mut after = logs.clone();
            after[leader].clone_from(&log);
            if self.followers(terms, (leader, logs), 0, &mut after, happened)? {
                return Some(true);
            }
        }
        Some(false)
    }

    /// Lets each follower in turn receive a part of the leader's log, or nothing.
    fn followers(
        &mut self,
        terms: usize,
        (leader, before): (usize, &Logs),
        place: usize,
        after: &mut Logs,
        happened: &mut Vec<Happened>,
    ) -> Option<bool> {
        if place == before.len() {
            let found = self.search_from(terms + 1, after, happened)?;
            if found {
                happened.push(self.describe(terms, leader, before, after));
            }
            return Some(found);
        }
        if place == leader {
            return self.followers(terms, (leader, before), place + 1, after, happened);
        }
        let log = after[leader].clone();
        let choices = [before[place].clone()]
            .into_iter()
            .chain(received(&before[place], &log));
        let choices: Vec<_> = choices
            .filter(|log| self.useful[terms + 1][place].contains(log))
            .collect();
        for choice in choices {
            after[place] = choice;
            if self.followers(terms, (leader, before), place + 1, after, happened)? {
                return Some(true);
            }
        }
        Some(false)
    }

    fn describe(&self, terms: usize, leader: usize, before: &Logs, after: &Logs) -> Happened {
        let name = |place: usize| self.question.servers()[place].name.clone();
        let votes = |place: &usize| {
            *place != leader
                && is_more_up_to_date(&before[*place]) <= is_more_up_to_date(&before[leader])
        };
        let needed = before.len() / 2;
        let changed = |place: &usize| before[*place] != after[*place];
        Happened {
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
                .map(|place| (name(place), after[place].clone()))
                .collect(),
        }
    }
}

/// Number of elections without entries to consider, after all others.
const SILENT: Term = 2;
const TERMS_MAX: Term = 64;
const STEPS_MAX: usize = 300_000;

//! `raft-exam logs.txt` answers an exam question about the logs of several servers: are they
//! possible, and who can win the next election?
#![forbid(unsafe_code)]

use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;
use std::{fs, io};

use anyhow::{Context, Result, anyhow};
use clap::Parser;
use example_support::program;
use raft_exam::{Answer, LeaderRule, Question, TermHistory};

const QUESTION: &str = "Each line is the log of one server:
    S1: 1 1 1 3
    S2: 1 1 1 3
    S3: 1 1 1 2 2    x
Numbers are the terms of entries; a server with an x is down. Entries with the same index and term
hold the same command. Exits with 1 if there cannot be such logs.";

/// Answers an exam question about the logs of some servers.
#[derive(Parser)]
#[command(name = "raft-exam", after_help = QUESTION)]
struct Args {
    /// The file with the logs [default: what is typed].
    file: Option<PathBuf>,
}

fn main() -> ExitCode {
    program::run_check("raft-exam", |args: Args| {
        let text = match args.file {
            Some(file) => fs::read_to_string(&file).with_context(|| file.display().to_string())?,
            None => io::read_to_string(io::stdin())?,
        };
        let question = Question::parse(&text).map_err(|error| anyhow!("{error}\n\n{QUESTION}"))?;
        print_answer(&question)
    })
}

fn print_answer(question: &Question) -> Result<ExitCode> {
    let answer = question.can_happen(LeaderRule::AddAnEntry);
    // If the logs are impossible, there is no election to predict.
    if let Answer::No(reason) = answer {
        let reason = too_few_votes(question).unwrap_or(reason);
        writeln!(stdout(), "there cannot be such logs: {reason}")?;
        return Ok(ExitCode::FAILURE);
    }
    print_winners(question)?;
    if let Answer::Yes(history) = answer {
        writeln!(stdout(), "there can be such logs:")?;
        print_history(&history)?;
        return Ok(ExitCode::SUCCESS);
    }
    writeln!(
        stdout(),
        "whether there can be such logs would take too long to find out"
    )?;
    Ok(ExitCode::from(3))
}

/// Returns an explanation if the leader of the last term cannot have won a majority.
///
/// A server cannot have voted for that leader if the server's log has no entry from the last term
/// and is more up to date than the leader's log was at the election.
fn too_few_votes(question: &Question) -> Option<String> {
    let servers = question.servers();
    let term = *servers.iter().flat_map(|server| &server.log).max()?;
    let leader = servers.iter().find(|server| server.log.contains(&term))?;
    let before = leader.log.iter().take_while(|other| **other < term).count();
    let log = &leader.log[..before];
    let is_ahead = |other: &[u64]| (other.last(), other.len()) > (log.last(), log.len());
    let rejecting: Vec<_> = servers
        .iter()
        .filter(|server| !server.log.contains(&term) && is_ahead(&server.log))
        .map(|server| &server.name[..])
        .collect();
    if question.is_majority(servers.len() - rejecting.len()) {
        return None;
    }
    let leader_log = match log {
        [] => "no entries".to_owned(),
        log => format_terms(log),
    };
    Some(format!(
        "the leader of term {term} had {leader_log} when it was elected; the logs of {} are more up to date, so it had no majority",
        rejecting.join(", ")
    ))
}

fn format_terms(log: &[u64]) -> String {
    let log: Vec<_> = log.iter().map(ToString::to_string).collect();
    log.join(" ")
}

/// Draws each log as a row of boxes, with one column per log index.
struct LogTable {
    entries: usize,
    digits: usize,
}

impl LogTable {
    fn of(question: &Question) -> Self {
        let logs = question.servers().iter().map(|server| &server.log);
        let entries = logs.clone().map(Vec::len).max().unwrap_or(0);
        let terms = logs.flatten().map(ToString::to_string);
        let digits = terms.chain([entries.to_string()]).map(|text| text.len());
        Self {
            entries,
            digits: digits.max().unwrap_or(1),
        }
    }

    fn indexes(&self) -> String {
        let digits = self.digits;
        let cells = (1..=self.entries).map(|index| format!(" {index:digits$} "));
        cells.collect::<String>() + "  index; a box has the term of its entry"
    }

    fn row(&self, log: &[u64]) -> String {
        let (digits, width) = (self.digits, self.entries * (self.digits + 2));
        let boxes: String = log.iter().map(|term| format!("[{term:digits$}]")).collect();
        format!("{boxes:width$}")
    }
}

/// Prints the servers that can win the next election, and the entries that survive no matter which
/// server wins.
fn print_winners(question: &Question) -> io::Result<()> {
    let servers = question.servers();
    let width = servers
        .iter()
        .map(|server| server.name.chars().count())
        .max();
    let width = width.unwrap_or(0);
    let logs = LogTable::of(question);
    writeln!(stdout(), "{:width$} {}", "", logs.indexes())?;
    let mut winners = Vec::new();
    for (index, server) in servers.iter().enumerate() {
        let votes = question.votes_for(index);
        let wins = question.is_majority(votes.len());
        winners.extend(wins.then_some(index));
        let voters: Vec<_> = votes
            .iter()
            .map(|voter| &servers[*voter].name[..])
            .collect();
        let verdict = match (server.up, wins) {
            (false, _) => "is down".to_owned(),
            (true, true) => format!("can win: votes of {}", voters.join(", ")),
            (true, false) => format!("cannot win: only votes of {}", voters.join(", ")),
        };
        writeln!(
            stdout(),
            "{:width$} {}  {verdict}",
            server.name,
            logs.row(&server.log)
        )?;
    }
    // Every possible winner has all committed entries.
    let mut logs = winners.iter().map(|winner| &servers[*winner].log);
    if let Some(first) = logs.next() {
        let same = |other: &Vec<u64>| first.iter().zip(other).take_while(|(a, b)| a == b).count();
        let common_prefix = logs.map(same).min().unwrap_or(first.len());
        writeln!(
            stdout(),
            "whoever wins, the first {common_prefix} entries stay; nothing after them can have been committed"
        )?;
    } else {
        writeln!(stdout(), "nobody can win while so many are down")?;
    }
    Ok(())
}

fn print_history(history: &[TermHistory]) -> io::Result<()> {
    for events in history {
        writeln!(stdout(), "  {events}")?;
    }
    Ok(())
}

//! `raft-exam logs.txt` answers an exam question about the logs of several servers: are they
//! possible, and who can win the next election?

#[macro_use]
mod stdout;

use std::io::Read;
use std::process::ExitCode;
use std::{env, fs, io};

use raft_log::exam::{Answer, Happened, Leaders, Question};

const USAGE: &str = "usage: raft-exam [FILE]

Reads the logs of some servers, a line each, from a file or what is typed:
    S1: 1 1 1 3
    S2: 1 1 1 3
    S3: 1 1 1 2 2    x
Numbers are the terms of entries; a server with an x is down. Entries with the same index and term
hold the same command. Exits with 1 if there cannot be such logs.";

fn main() -> ExitCode {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    let text = match &arguments[..] {
        [] => {
            let mut text = String::new();
            io::stdin().read_to_string(&mut text).map(|_| text)
        }
        [file] if !file.to_string_lossy().starts_with('-') => fs::read_to_string(file),
        _ => {
            println!("{USAGE}");
            let help = arguments
                .iter()
                .any(|argument| argument == "--help" || argument == "-h");
            return ExitCode::from(if help { 0 } else { 2 });
        }
    };
    let question = text
        .map_err(|error| error.to_string())
        .and_then(|text| Question::parse(&text).map_err(|error| error.to_string()));
    match question {
        Ok(question) => answer(&question),
        Err(error) => {
            eprintln!("raft-exam: {error}\n\n{USAGE}");
            ExitCode::from(2)
        }
    }
}

fn answer(question: &Question) -> ExitCode {
    let answer = question.can_happen(Leaders::AddAnEntry);
    // An election among impossible logs has no answer.
    if let Answer::No(why) = answer {
        let why = too_few_votes(question).unwrap_or(why);
        println!("there cannot be such logs: {why}");
        return ExitCode::FAILURE;
    }
    winners(question);
    if let Answer::Yes(happened) = answer {
        println!("there can be such logs:");
        print_history(&happened);
        return ExitCode::SUCCESS;
    }
    println!("whether there can be such logs would take too long to find out");
    ExitCode::from(3)
}

/// Why the leader of the last term cannot have been elected, if its log at that time was behind
/// those of too many servers. A voter accepts entries only from this leader afterwards, so a log
/// that has none of its entries, and is ahead of its log, is not that of a voter.
fn too_few_votes(question: &Question) -> Option<String> {
    let servers = question.servers();
    let term = *servers.iter().flat_map(|server| &server.log).max()?;
    let leader = servers.iter().find(|server| server.log.contains(&term))?;
    let before = leader.log.iter().take_while(|other| **other < term).count();
    let log = &leader.log[..before];
    let is_ahead = |other: &[u64]| (other.last(), other.len()) > (log.last(), log.len());
    let against: Vec<_> = servers
        .iter()
        .filter(|server| !server.log.contains(&term) && is_ahead(&server.log))
        .map(|server| &server.name[..])
        .collect();
    if question.is_majority(servers.len() - against.len()) {
        return None;
    }
    let had = match log {
        [] => "no entries".to_owned(),
        log => terms(log),
    };
    Some(format!(
        "the leader of term {term} had {had} when it was elected; the logs of {} are more up to date, so it had no majority",
        against.join(", ")
    ))
}

fn terms(log: &[u64]) -> String {
    let log: Vec<_> = log.iter().map(ToString::to_string).collect();
    log.join(" ")
}

/// Draws logs as rows of boxes, one for each entry, with equal indexes in one column.
struct Boxes {
    entries: usize,
    digits: usize,
}

impl Boxes {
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

/// Prints the servers that can win the next election, and the entries that survive in any case.
fn winners(question: &Question) {
    let servers = question.servers();
    let width = servers
        .iter()
        .map(|server| server.name.chars().count())
        .max();
    let width = width.unwrap_or(0);
    let logs = Boxes::of(question);
    println!("{:width$} {}", "", logs.indexes());
    let mut winners = Vec::new();
    for (place, server) in servers.iter().enumerate() {
        let votes = question.votes_for(place);
        let wins = question.is_majority(votes.len());
        winners.extend(wins.then_some(place));
        let voters: Vec<_> = votes
            .iter()
            .map(|voter| &servers[*voter].name[..])
            .collect();
        let says = match (server.up, wins) {
            (false, _) => "is down".to_owned(),
            (true, true) => format!("can win: votes of {}", voters.join(", ")),
            (true, false) => format!("cannot win: only votes of {}", voters.join(", ")),
        };
        println!("{:width$} {}  {says}", server.name, logs.row(&server.log));
    }
    // Every possible winner has all committed entries.
    let mut logs = winners.iter().map(|winner| &servers[*winner].log);
    if let Some(first) = logs.next() {
        let same = |other: &Vec<u64>| first.iter().zip(other).take_while(|(a, b)| a == b).count();
        let kept = logs.map(same).min().unwrap_or(first.len());
        println!(
            "whoever wins, the first {kept} entries stay; nothing after them can have been committed"
        );
    } else {
        println!("nobody can win while so many are down");
    }
}

fn print_history(happened: &[Happened]) {
    for one in happened {
        println!("  {one}");
    }
}

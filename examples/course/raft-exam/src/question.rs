//! Parses the logs of an exam question, in several common notations.

use raft_log::Term;

/// The logs of several servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question(Vec<Server>);

/// One server of a question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The server's name, such as `S1`.
    pub name: String,
    /// The terms of the server's log entries.
    pub log: Vec<Term>,
    /// Whether the server is running.
    pub up: bool,
}

/// The reason why a question is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuestionError {
    /// There are too few or too many servers.
    #[error("there are logs of {0} servers; the number must be 1 to {SERVERS_MAX}")]
    Servers(usize),
    /// A log is too long.
    #[error("{0} has more than {ENTRIES_MAX} entries")]
    Long(String),
    /// Two servers have the same name.
    #[error("two servers are called {0}")]
    Twice(String),
    /// A log contains term 0, or its terms decrease.
    #[error(
        "the log of {0} is invalid: terms are numbers from 1 on, and no entry has an earlier one than the entry before it"
    )]
    Terms(String),
}

impl Question {
    /// Creates a question about the logs of these servers.
    ///
    /// # Errors
    ///
    /// If there are no servers or too many, two servers have the same name, or a log is invalid.
    pub fn new(servers: Vec<Server>) -> Result<Self, QuestionError> {
        if !(1..=SERVERS_MAX).contains(&servers.len()) {
            return Err(QuestionError::Servers(servers.len()));
        }
        for (index, server) in servers.iter().enumerate() {
            if server.log.len() > ENTRIES_MAX {
                return Err(QuestionError::Long(server.name.clone()));
            }
            if servers[..index]
                .iter()
                .any(|other| other.name == server.name)
            {
                return Err(QuestionError::Twice(server.name.clone()));
            }
            if server.log.first() == Some(&0) || !server.log.is_sorted() {
                return Err(QuestionError::Terms(server.name.clone()));
            }
        }
        Ok(Self(servers))
    }

    /// Parses a text that has one line per server.
    ///
    /// A line holds an optional name and the terms of the server's entries, separated by spaces or
    /// punctuation, as in `S1: 1 1 1 3`, `s_2 [1|1|2]` or `a) 1,1,4`. `1113` means four entries.
    /// `x`, `down` or `crash` marks a server that is not running. Text after `#`, `//`, `<-` or an
    /// arrow is a comment.
    ///
    /// # Errors
    ///
    /// Like [`new`](Self::new).
    pub fn parse(text: &str) -> Result<Self, QuestionError> {
        let mut servers: Vec<Server> = Vec::new();
        for line in text.trim_start_matches('\u{feff}').lines() {
            let comment_markers = ["#", "//", "<-", "\u{2190}", "\\leftarrow"];
            let end = comment_markers
                .iter()
                .filter_map(|mark| line.find(mark))
                .min();
            let line = &line[..end.unwrap_or(line.len())];
            if line.chars().any(char::is_alphanumeric) {
                servers.push(parse_server(line, servers.len() + 1));
            }
        }
        Self::new(servers)
    }

    /// Returns the servers of the question.
    #[must_use]
    pub fn servers(&self) -> &[Server] {
        &self.0
    }
}

fn parse_server(line: &str, number: usize) -> Server {
    let is_separator = |letter: char| letter.is_whitespace() || "|[](){},;:=".contains(letter);
    let words: Vec<_> = line
        .split(is_separator)
        .filter(|word| !word.is_empty())
        .collect();
    let is_number = |word: &str| word.bytes().all(|byte| byte.is_ascii_digit());
    let is_down = |word: &&&str| {
        let word = word.to_lowercase();
        ["x", "\u{d7}", "\u{2717}"].contains(&&*word)
            || ["down", "crash", "dead"]
                .iter()
                .any(|down| word.starts_with(down))
    };
    // In `1: 1 1 2`, the first number is the server's name.
    let numbered = line.trim_start().split_once([':', ')']);
    let numbered = numbered
        .map(|(name, _)| name.trim())
        .filter(|name| is_number(name));
    let name = numbered.or_else(|| words.first().copied().filter(|word| !is_number(word)));
    let named = usize::from(name.is_some());
    let own = words.iter().skip(named);
    let numbers: Vec<_> = own
        .clone()
        .copied()
        .filter(|word| is_number(word))
        .collect();
    let log = match numbers[..] {
        [one] if one.len() > 2 => one.bytes().map(|digit| Term::from(digit - b'0')).collect(),
        // A number that is too large for a term becomes 0, which `Question::new` rejects.
        _ => numbers
            .iter()
            .map(|term| term.parse().unwrap_or(0))
            .collect(),
    };
    Server {
        name: name.map_or_else(|| format!("S{number}"), ToOwned::to_owned),
        log,
        up: own.filter(is_down).count() == 0,
    }
}

const SERVERS_MAX: usize = 9;
const ENTRIES_MAX: usize = 32;

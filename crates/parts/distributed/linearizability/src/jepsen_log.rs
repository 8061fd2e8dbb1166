//! The lines in which Jepsen prints its operations: process, type, function and value, then perhaps
//! an error.
//!
//! - `jepsen.log` of 2014: `INFO  jepsen.util - 4<tab>:invoke<tab>:cas<tab>[2 4]`
//! - later ones: `2026-01-02 03:04:05,006{GMT}<tab>INFO<tab>[jepsen worker 4] jepsen.util:
//!   4<tab>:invoke<tab>:cas<tab>[2 4]`
//! - `history.txt`: `4<tab>:invoke<tab>:cas<tab>[2 4]`

use crate::edn::{Edn, Value, read_line};
use crate::events::Event;
use crate::read_error::ReadError;

/// Extracts the client operations from a log, skipping nemesis events and other lines.
pub(crate) fn read_log(text: &str) -> Result<Vec<Event<'_>>, ReadError> {
    let mut events = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let Some(printed) = operation_text(line) else {
            continue;
        };
        let column = line[..line.len() - printed.len()].chars().count() + 1;
        let values = read_line(printed, number + 1, column, FIELDS.len())?;
        let fields = FIELDS.iter().zip(values);
        let fields = fields.map(|(name, value)| (keyword_at_position(name, &value), value));
        events.push(Event {
            edn: Edn {
                line: number + 1,
                column,
                text: printed,
                value: Value::Map(fields.collect()),
            },
            fail_is_response: line[..column - 1].ends_with("jepsen.util - "),
            tie_group: None,
        });
    }
    Ok(events)
}

/// Whether `text` is a log rather than EDN or JSON. A leading `[` is ambiguous, since it may start
/// a timestamp.
pub(crate) fn is_log(text: &str) -> bool {
    match text.trim_start().chars().next() {
        Some('[') => text.lines().any(|line| operation_text(line).is_some()),
        Some(first) => !"{(;#\"".contains(first),
        None => false,
    }
}

/// If `line` logs an operation, returns the part of the line that starts at the process number.
fn operation_text(line: &str) -> Option<&str> {
    let printed = match line.rfind("jepsen.") {
        Some(logger) => {
            let after = line[logger..].split_once(char::is_whitespace)?.1;
            after.trim_start_matches(['-', ' ', '\t'])
        }
        None => line.trim_start(),
    };
    let rest = printed.trim_start_matches(|digit: char| digit.is_ascii_digit());
    let is_operation = rest.len() < printed.len()
        && rest.starts_with(char::is_whitespace)
        && rest.trim_start().starts_with(':');
    is_operation.then_some(printed)
}

fn keyword_at_position<'t>(name: &'static str, value: &Edn<'t>) -> Edn<'t> {
    Edn {
        value: Value::Keyword(name),
        ..value.clone()
    }
}

const FIELDS: [&str; 4] = ["process", "type", "f", "value"];

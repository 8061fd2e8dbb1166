//! Parses the operations that clients print, and checks the history for linearizability.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use linearizability::{
    Budget, History, Operation, Outcome, Register, RegisterInput, RegisterOutput, Response, check,
    cycle_in_words,
};

use crate::error::{ParseError, Result};

/// The history of all clients' operations.
///
/// Before a request, a client prints `:invoke write KEY VALUE`, `:invoke read KEY` or `:invoke cas
/// KEY OLD NEW`. Afterwards it prints `:ok` (with the value of a read, or `nil`), `:fail` if the
/// operation had no effect, or `:info` if its outcome is unknown. Several clients on one node
/// prefix their lines with a client ID.
#[derive(Debug, Default)]
pub(crate) struct ClientHistory {
    /// The index of each client's pending operation, by node and client ID.
    pending: BTreeMap<(usize, u64), usize>,
    operations: Vec<RecordedOperation>,
}

#[derive(Debug)]
struct RecordedOperation {
    key: String,
    operation: Operation<Input, Output>,
    had_no_effect: bool,
}

type Input = RegisterInput<String>;
type Output = RegisterOutput<String>;

/// The result of the linearizability check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The history is linearizable.
    Linearizable {
        /// The number of operations checked.
        operations: usize,
    },
    /// The history is not linearizable.
    NotLinearizable {
        /// The operations whose responses contradict each other.
        operations: Vec<ClientOperation>,
        /// The cycle of ordering constraints that proves the violation, in words.
        why: Option<String>,
    },
    /// The checker gave up, for this reason.
    Unknown(String),
}

/// A client's operation with its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientOperation {
    /// The client's node.
    pub node: usize,
    /// The time of the invocation, in nanoseconds since the start of the run.
    pub from: u64,
    /// The time of the response; equal to `from` if there was none.
    pub to: u64,
    /// The request and the response, in words.
    pub text: String,
}

impl ClientHistory {
    /// Parses a line that `node` printed at time `at`. Returns whether it is a client's event.
    pub(crate) fn parse_line(
        &mut self,
        node: usize,
        at: u64,
        line: &str,
    ) -> Result<bool, ParseError> {
        let mut words = line.split_whitespace().peekable();
        let number = words.next_if(|word| word.parse::<u64>().is_ok());
        let number = number.and_then(|word| word.parse().ok()).unwrap_or(0);
        let Some(event) = words.next().and_then(|word| word.strip_prefix(':')) else {
            return Ok(false);
        };
        let words: Vec<_> = words.map(str::to_owned).collect();
        let client = (node, number);
        if event == "invoke" {
            if self.pending.contains_key(&client) {
                return Err(ParseError::new(
                    "the client has no answer yet to what it asked before",
                ));
            }
            let usage = "say what: `write KEY VALUE`, `read KEY` or `cas KEY OLD NEW`, each a word";
            let (key, input) = parse_request(&words).ok_or_else(|| ParseError::new(usage))?;
            self.pending.insert(client, self.operations.len());
            self.operations.push(RecordedOperation {
                key,
                operation: Operation {
                    process: number << 8 | node as u64,
                    input,
                    invoked: at,
                    response: None,
                },
                had_no_effect: false,
            });
            return Ok(true);
        }
        if !["ok", "fail", "info"].contains(&event) {
            return Ok(false);
        }
        let index = self.pending.remove(&client);
        let index = index.ok_or_else(|| ParseError::new("the client has asked for nothing"))?;
        let request = &mut self.operations[index];
        match event {
            "ok" => {
                let output = parse_response(&request.operation.input, &words)?;
                let returned = at;
                request.operation.response = Some(Response { output, returned });
            }
            "fail" => request.had_no_effect = true,
            _ => {}
        }
        Ok(true)
    }

    /// The time of the latest response on each node that has invoked an operation.
    pub(crate) fn last_responses(&self) -> BTreeMap<usize, Option<u64>> {
        let mut last = BTreeMap::new();
        for RecordedOperation { operation, .. } in &self.operations {
            let node = process_node_index(operation.process);
            let last = last.entry(node).or_default();
            *last = operation.returned().max(*last);
        }
        last
    }

    /// Abandons the pending operations of a killed node: their outcome stays unknown.
    pub(crate) fn abandon_pending(&mut self, node: usize) {
        self.pending.retain(|(other, _), _| *other != node);
    }

    /// All operations, except those that had no effect.
    pub(crate) fn operations(&self) -> Vec<ClientOperation> {
        let requests = self
            .operations
            .iter()
            .filter(|request| !request.had_no_effect);
        requests
            .map(|request| ClientOperation::from_operation(&request.key, &request.operation))
            .collect()
    }

    /// Checks each key as a separate register. Returns `None` for an empty history.
    pub(crate) fn evaluate(self) -> Result<Option<Verdict>> {
        let mut by_key: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for request in self.operations {
            if !request.had_no_effect {
                by_key
                    .entry(request.key)
                    .or_default()
                    .push(request.operation);
            }
        }
        let operations = by_key.values().map(Vec::len).sum();
        let mut verdict = (operations > 0).then_some(Verdict::Linearizable { operations });
        for (key, operations) in by_key {
            let history = History::new(operations)?;
            match check(&Register::default(), &history, Budget::default()) {
                Outcome::Linearizable(_) => {}
                Outcome::NotLinearizable(found) => {
                    let all = history.operations();
                    let of = |index: usize| ClientOperation::from_operation(&key, &all[index]);
                    let indices = found.answered.iter().copied();
                    let mut operations: Vec<_> = indices.map(of).collect();
                    operations.sort_by_key(|answer| (answer.to, answer.from));
                    let cycle = found.cycle(&Register::default(), &history);
                    let why = cycle.map(|cycle| {
                        cycle_in_words(&cycle, |index| format!("\"{}\"", of(index).text))
                    });
                    return Ok(Some(Verdict::NotLinearizable { operations, why }));
                }
                Outcome::Unknown(reason) => verdict = Some(Verdict::Unknown(reason.to_string())),
            }
        }
        Ok(verdict)
    }
}

fn process_node_index(process: u64) -> usize {
    usize::try_from(process & 0xff).expect("a machine's number")
}

fn parse_request(words: &[String]) -> Option<(String, Input)> {
    let input = match words {
        [verb, _] if verb == "read" => RegisterInput::Read,
        [verb, _, value] if verb == "write" => RegisterInput::Write(value.clone()),
        [verb, _, expected, new] if verb == "cas" => RegisterInput::CompareAndSet {
            expected: expected.clone(),
            new: new.clone(),
        },
        _ => return None,
    };
    Some((words[1].clone(), input))
}

fn parse_response(input: &Input, words: &[String]) -> Result<Output, ParseError> {
    Ok(match (input, words) {
        (RegisterInput::Read, [value]) => {
            RegisterOutput::Value((value != "nil").then(|| value.clone()))
        }
        (RegisterInput::Read, _) => {
            return Err(ParseError::new(
                "say what was read, as in `:ok 5`, or `:ok nil`",
            ));
        }
        (RegisterInput::Write(_), _) => RegisterOutput::Written,
        (RegisterInput::CompareAndSet { .. }, words) => {
            RegisterOutput::Swapped(!words.iter().any(|word| word == "false"))
        }
    })
}

impl ClientOperation {
    fn from_operation(key: &str, operation: &Operation<Input, Output>) -> Self {
        let request = match &operation.input {
            RegisterInput::Read => format!("read {key}"),
            RegisterInput::Write(value) => format!("wrote {value} to {key}"),
            RegisterInput::CompareAndSet { expected, new } => {
                format!("set {key} to {new} if it is {expected}")
            }
        };
        let answer = match operation.output() {
            Some(RegisterOutput::Value(value)) => value.as_deref().unwrap_or("nothing"),
            Some(RegisterOutput::Written) => "done",
            Some(RegisterOutput::Swapped(true)) => "it is",
            Some(RegisterOutput::Swapped(false)) => "it is not",
            None => "no answer",
        };
        Self {
            node: process_node_index(operation.process),
            from: operation.invoked,
            to: operation.returned().unwrap_or(operation.invoked),
            text: format!("{request}: {answer}"),
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Linearizable { operations } => write!(
                f,
                "linearizable: one copy of the data could have given all answers to {operations} operations"
            ),
            Self::NotLinearizable { operations, .. } if operations.len() == 1 => f.write_str(
                "not linearizable: an answer that one copy of the data cannot have given",
            ),
            Self::NotLinearizable { operations, .. } => write!(
                f,
                "not linearizable: {} answers contradict each other",
                operations.len()
            ),
            Self::Unknown(reason) => {
                write!(f, "nobody knows whether it is linearizable: {reason}")
            }
        }
    }
}

impl fmt::Display for ClientOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = |time| Duration::from_nanos(time).as_secs_f64();
        let (from, to) = (seconds(self.from), seconds(self.to));
        write!(f, "{from:7.3} to {to:7.3} n{}  {}", self.node, self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_client_lines(lines: &[(usize, u64, &str)]) -> Option<Verdict> {
        let mut clients = ClientHistory::default();
        for &(node, at, line) in lines {
            assert!(clients.parse_line(node, at, line).unwrap(), "{line}");
        }
        clients.evaluate().unwrap()
    }

    #[test]
    fn stale_read_is_reported_with_its_node() {
        let mut lines = vec![
            (0, 1, ":invoke write x 1"),
            (0, 2, ":ok"),
            (1, 3, ":invoke read x"),
            (1, 4, ":ok 1"),
            (0, 5, "3 :invoke write y 1"),
            (0, 5, "3 :info"),
        ];
        assert_eq!(
            check_client_lines(&lines),
            Some(Verdict::Linearizable { operations: 3 })
        );
        lines.extend([(1, 5, ":invoke read x"), (1, 6, ":ok nil")]);
        let Some(Verdict::NotLinearizable { operations, why }) = check_client_lines(&lines) else {
            panic!("a stale read");
        };
        let operations: Vec<_> = operations.iter().map(ClientOperation::to_string).collect();
        assert_eq!(operations.len(), 2, "{operations:?}");
        assert!(
            operations[1].ends_with("n1  read x: nothing"),
            "{operations:?}"
        );
        assert!(why.is_some_and(|why| why.contains("read what was replaced by")));
        assert_eq!(check_client_lines(&[]), None);
    }

    #[test]
    fn failed_operations_and_other_output_are_ignored() {
        let lines = [
            (0, 1, ":invoke write x 1"),
            (0, 2, ":fail"),
            (0, 3, ":invoke cas x 1 2"),
            (0, 4, ":ok false"),
        ];
        assert_eq!(
            check_client_lines(&lines),
            Some(Verdict::Linearizable { operations: 1 })
        );
        let mut clients = ClientHistory::default();
        for line in ["", "hello", ": ", ":wq", "3 apples"] {
            assert!(!clients.parse_line(0, 1, line).unwrap(), "{line}");
        }
        for line in [":ok", ":invoke", ":invoke write x"] {
            assert!(clients.parse_line(0, 1, line).is_err(), "{line}");
        }
        clients.parse_line(0, 1, ":invoke read x").unwrap();
        assert!(clients.parse_line(0, 2, ":ok").is_err());
        clients.parse_line(0, 3, ":invoke read x").unwrap();
        clients.abandon_pending(0);
        clients.parse_line(0, 4, ":invoke read x").unwrap();
    }
}

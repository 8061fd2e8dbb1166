//! Parses the output of `raft-kv clients`: `0 :invoke write KEY VALUE`, then `0 :ok`.
//!
//! A single client may omit its number. A request is `read KEY`, `write KEY VALUE` or
//! `cas KEY OLD NEW`. A response is `:fail`, `:info` or `:ok`; the last is followed by the value
//! read, or by `false` for a failed comparison.

use std::borrow::Cow;
use std::collections::HashMap;

use crate::edn::{Edn, Value};
use crate::events::Event;
use crate::read_error::ReadError;

/// A line, split into words that borrow from its text.
struct Line<'t> {
    number: usize,
    text: &'t str,
    words: Vec<&'t str>,
}

/// A client's open request, which the response line does not repeat.
#[derive(Clone)]
struct OpenRequest<'t> {
    function: Edn<'t>,
    key: Edn<'t>,
    values: Vec<Edn<'t>>,
}

/// Whether `text` is in this format. Jepsen's logs differ by a colon before the function name.
pub(crate) fn is_client_log(text: &str) -> bool {
    let mut lines = text.lines().map(|line| line.split_whitespace());
    lines.any(|mut words| {
        let first = words.next();
        let kind = match first {
            Some(number) if is_number(number) => words.next(),
            first => first,
        };
        kind == Some(":invoke")
            && words
                .next()
                .is_some_and(|request| FUNCTIONS.contains(&request))
    })
}

const FUNCTIONS: [&str; 3] = ["read", "write", "cas"];

fn is_number(word: &str) -> bool {
    word.bytes().all(|digit| digit.is_ascii_digit())
}

/// Converts the lines to register events with `:value [key value]`. Skips unrelated lines.
pub(crate) fn read(text: &str) -> Result<Vec<Event<'_>>, ReadError> {
    let (mut events, mut open) = (Vec::new(), HashMap::new());
    for (number, text) in text.lines().enumerate() {
        let words: Vec<_> = text.split_whitespace().collect();
        let number = number + 1;
        let mut line = Line {
            number,
            text,
            words,
        };
        let client = match line.words.first() {
            Some(first) if is_number(first) => line.words.remove(0),
            _ => "0",
        };
        let Some(kind) = line.words.first().copied() else {
            continue;
        };
        let event = match kind {
            ":invoke" => {
                let request = line.request()?;
                open.insert(client, request.clone());
                line.event(client, "invoke", &request, request.values.clone())
            }
            ":ok" | ":fail" | ":info" => {
                let none = "an :invoke of this client before";
                let request = open
                    .remove(client)
                    .ok_or_else(|| line.expected_error(none))?;
                line.completion_event(client, &kind[1..], &request)?
            }
            _ => continue,
        };
        events.push(event);
    }
    Ok(events)
}

impl<'t> Line<'t> {
    fn edn(&self, text: &'t str, value: Value<'t>) -> Edn<'t> {
        let before = text.as_ptr().addr().wrapping_sub(self.text.as_ptr().addr());
        let before = self.text.get(..before).unwrap_or_default();
        Edn {
            line: self.number,
            column: before.chars().count() + 1,
            text,
            value,
        }
    }

    fn expected_error(&self, what: &'static str) -> ReadError {
        self.edn(self.text, Value::Word).expected(what)
    }

    /// Converts a word to a value: `nil` stays `nil`, and every other word becomes a string.
    fn value(&self, word: &'t str) -> Edn<'t> {
        let value = match word {
            "nil" => Value::Nil,
            _ => Value::Text(Cow::Borrowed(word)),
        };
        self.edn(word, value)
    }

    fn request(&self) -> Result<OpenRequest<'t>, ReadError> {
        match self.words[1..] {
            [function @ "read", key] => Ok((function, key, vec![])),
            [function @ "write", key, value] => Ok((function, key, vec![value])),
            [function @ "cas", key, old, new] => Ok((function, key, vec![old, new])),
            _ => Err(self.expected_error("`read KEY`, `write KEY VALUE` or `cas KEY OLD NEW`")),
        }
        .map(|(function, key, values)| OpenRequest {
            function: self.edn(function, Value::Keyword(function)),
            key: self.edn(key, Value::Text(Cow::Borrowed(key))),
            values: values.into_iter().map(|word| self.value(word)).collect(),
        })
    }

    fn completion_event(
        &self,
        client: &'t str,
        kind: &'t str,
        request: &OpenRequest<'t>,
    ) -> Result<Event<'t>, ReadError> {
        let reads = request.function.name() == Some("read");
        Ok(match (kind, &self.words[1..]) {
            ("ok", [value]) if reads => self.event(client, kind, request, vec![self.value(value)]),
            ("ok", _) if reads => {
                return Err(self.expected_error("the value that was read, or nil"));
            }
            ("ok", ["false", ..]) => self.event(client, "fail", request, request.values.clone()),
            _ => self.event(client, kind, request, request.values.clone()),
        })
    }

    fn event(
        &self,
        client: &'t str,
        kind: &'t str,
        request: &OpenRequest<'t>,
        mut values: Vec<Edn<'t>>,
    ) -> Event<'t> {
        let value = match values.len() {
            0 => self.edn(self.text, Value::Nil),
            1 => values.remove(0),
            _ => self.edn(self.text, Value::Vector(values)),
        };
        let process = client.parse().map_or(Value::Word, Value::Integer);
        let keyed = Value::Vector(vec![request.key.clone(), value]);
        let fields = [
            ("process", self.edn(client, process)),
            ("type", self.edn(self.text, Value::Keyword(kind))),
            ("f", request.function.clone()),
            ("value", self.edn(self.text, keyed)),
        ];
        let fields = fields.map(|(name, value)| (self.edn(name, Value::Keyword(name)), value));
        Event {
            edn: self.edn(self.text, Value::Map(fields.into())),
            // `:ok false` is a real response, whereas `:fail` means that the operation never ran.
            fail_is_response: kind == "fail" && self.words.first() == Some(&":ok"),
            tie_group: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Budget, NIL, Outcome, Register, check, nullable_registers};

    fn check_each_register(text: &str) -> Vec<(String, usize, bool)> {
        let register = Register {
            initial: Some(NIL.to_owned()),
        };
        let histories = nullable_registers(text).unwrap().into_iter();
        let judged = histories.map(|(key, history)| {
            let outcome = check(&register, &history, Budget::default());
            let is_linearizable = matches!(outcome, Outcome::Linearizable(_));
            (key, history.operations().len(), is_linearizable)
        });
        judged.collect()
    }

    #[test]
    fn client_lines_parse_as_register_histories() {
        let text = "0 :invoke write k 0.0\n1 :invoke read k\n1 :ok nil\nserver 1 leads\n0 :ok\n1 :invoke cas k 0.0 1.1\n1 :ok\n\
                    0 :invoke cas k 0.0 0.2\n0 :ok false\n0 :invoke read k\n0 :ok 1.1\n1 :invoke write other 1.3\n1 :info\n";
        let (k, other) = ("k".to_owned(), "other".to_owned());
        assert_eq!(
            check_each_register(text),
            [(k.clone(), 5, true), (other, 1, true)]
        );
        let stale = text.replace(":ok 1.1", ":ok 0.0");
        assert_eq!(check_each_register(&stale)[0], (k, 5, false));
    }

    #[test]
    fn invalid_client_line_reports_line_number() {
        for (text, line) in [
            ("0 :invoke write k\n", 1),
            ("0 :invoke write k 1\n1 :ok\n", 2),
            ("0 :invoke read k\n0 :ok\n", 2),
        ] {
            assert_eq!(nullable_registers(text).unwrap_err().line, line, "{text}");
        }
    }
}

//! Extracts client events from a history in any supported format.

use std::collections::HashMap;

use crate::client_lines;
use crate::edn::{Edn, Value, read_each};
use crate::jepsen_log::{is_log, read_log};
use crate::order::sort_events;
use crate::read_error::{ReadError, ReadProblem};
use crate::{EventError, History, Recorder};

/// An invocation or a completion.
#[derive(Clone, Debug)]
pub(crate) struct Event<'t> {
    /// The event's fields, as a map.
    pub(crate) edn: Edn<'t>,
    /// Whether `:fail` on a compare-and-set means a mismatch, as in Jepsen's 2014 logs. Otherwise
    /// it means that the operation did not take effect.
    pub(crate) fail_is_response: bool,
    /// Events in the same group are simultaneous.
    pub(crate) tie_group: Option<usize>,
}

/// The events of clients in EDN, in JSON or in a log of Jepsen.
///
/// Events may be top-level values or elements of one vector. Non-client events are skipped.
pub(crate) fn events(text: &str) -> Result<Vec<Event<'_>>, ReadError> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut is_history = false;
    let events = if client_lines::is_client_log(text) {
        client_lines::read(text)?
    } else if is_log(text) {
        read_log(text)?
    } else {
        let mut events = Vec::new();
        let mut add = |edn| {
            if is_client(&edn)? {
                events.push(Event {
                    edn,
                    fail_is_response: false,
                    tie_group: None,
                });
            }
            Ok(())
        };
        read_each(text, |value| {
            // A history without client events is valid, and trivially linearizable.
            is_history = true;
            match value.is_vector() {
                true => value.for_each_item(|event| add(event.clone())),
                false => add(value),
            }
        })?;
        events
    };
    if events.is_empty() && !is_history {
        return Err(ReadError {
            line: 1,
            column: 1,
            problem: ReadProblem::Expected(
                "operations of clients, as EDN or JSON maps or as lines of Jepsen's log; there are none",
            ),
        });
    }
    sort_events(events)
}

fn is_client(event: &Edn<'_>) -> Result<bool, ReadError> {
    let process = required_field(event, "process")?;
    if let Value::Integer(..0) = process.value {
        return Err(process.expected("a process number that is not negative"));
    }
    let is_client = parse_process_number(event).is_some();
    let invokes = event.field("type").and_then(Edn::name) == Some("invoke");
    if !is_client && invokes && process.name() != Some("nemesis") {
        return Err(process.expected("a number, as clients have: only a nemesis has a name"));
    }
    Ok(is_client)
}

/// The client's process number. Accepts `"0"` and `0.0`, as spreadsheets export it.
pub(crate) fn parse_process_number(event: &Edn<'_>) -> Option<u64> {
    let process = event.field("process")?;
    let text = match &process.value {
        Value::Integer(number) => return u64::try_from(*number).ok(),
        Value::Word => process.text,
        Value::Text(text) => text,
        _ => return None,
    };
    let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
    let is_whole = part.bytes().all(|digit| digit == b'0');
    whole.parse().ok().filter(|_| is_whole)
}

/// Feeds an event to its object's recorder.
pub(crate) fn record<I, O>(
    recorder: &mut Recorder<I, O>,
    event: &Event<'_>,
    reader: &mut impl Reader<Input = I, Output = O>,
) -> Result<(), ReadError> {
    let edn = &event.edn;
    let Some(process) = parse_process_number(edn) else {
        let number = required_field(edn, "process")?;
        return Err(number.expected("a process number that fits 64 bits"));
    };
    recorder.set_tie_group(event.tie_group);
    if is_transaction(edn) {
        return Err(
            edn.expected("one operation on one register or key: transactions are not supported")
        );
    }
    let kind = required_field(edn, "type")?;
    let done = match kind.name() {
        Some("invoke") => recorder.invoke(process, reader.input(edn)?),
        Some("ok") => {
            let idle = ReadProblem::Event(EventError::Idle { process });
            let request = recorder.waiting(process).ok_or_else(|| edn.error(idle))?;
            let wrong = ReadProblem::WrongAnswer { process };
            let answer = reader
                .output(request, edn)?
                .ok_or_else(|| edn.error(wrong))?;
            recorder.respond(process, answer)
        }
        Some("fail") => {
            let request = recorder.waiting(process).filter(|_| event.fail_is_response);
            match request.and_then(|request| reader.failure_output(request, edn)) {
                Some(answer) => recorder.respond(process, answer),
                None => recorder.fail(process),
            }
        }
        Some("info") => recorder.abandon(process),
        _ => return Err(kind.expected(":invoke, :ok, :fail or :info")),
    };
    done.map_err(|error| edn.error(ReadProblem::Event(error)))
}

/// Whether an event is an Elle-style transaction: `:value [[:append 8 1] [:r 9 nil]]`.
fn is_transaction(event: &Edn<'_>) -> bool {
    if let Some(function) = event.field("f") {
        return matches!(function.name(), Some("txn" | "transaction"));
    }
    let operation = event.field("value").and_then(first_item);
    let function = operation.as_ref().and_then(first_item);
    function.is_some_and(|function| function.name().is_some())
}

fn first_item<'t>(vector: &Edn<'t>) -> Option<Edn<'t>> {
    let mut first = None;
    let keep_first = |item: &Edn<'t>| {
        first.get_or_insert_with(|| item.clone());
        Ok(())
    };
    vector.for_each_item(keep_first).ok()?;
    first
}

/// Reads events of one kind of object.
pub(crate) trait Reader {
    type Input;
    type Output;

    fn input(&mut self, event: &Edn<'_>) -> Result<Self::Input, ReadError>;

    /// The output in `event`; `None` if it does not match the request.
    fn output(
        &mut self,
        request: &Self::Input,
        event: &Edn<'_>,
    ) -> Result<Option<Self::Output>, ReadError>;

    /// The output that a `:fail` event represents, if any.
    fn failure_output(&self, request: &Self::Input, event: &Edn<'_>) -> Option<Self::Output> {
        let _ = (request, event);
        None
    }
}

/// Parses `text` as the history of a single object.
pub(crate) fn parse_history<R: Reader>(
    text: &str,
    mut reader: R,
) -> Result<History<R::Input, R::Output>, ReadError> {
    let mut recorder = Recorder::default();
    for event in events(text)? {
        record(&mut recorder, &event, &mut reader)?;
    }
    Ok(recorder.finish())
}

pub(crate) fn required_field<'e, 't>(
    event: &'e Edn<'t>,
    name: &'static str,
) -> Result<&'e Edn<'t>, ReadError> {
    event.field(name).ok_or_else(|| {
        event.expected(match name {
            "process" => "a map with :process",
            "type" => "a map with :type",
            "f" => "a map with :f",
            "key" => "a map with :key",
            _ => "a map with :value",
        })
    })
}

/// Interns non-integer values as integers.
///
/// IDs count up from `i64::MIN`, so real integers in that reserved range are rejected.
#[derive(Debug, Default)]
pub(crate) struct ValueInterner {
    by_text: HashMap<String, i64>,
}

impl ValueInterner {
    pub(crate) fn intern_value(&mut self, value: &Edn<'_>) -> Result<i64, ReadError> {
        if let Value::Integer(integer) = value.value {
            let is_free = integer >= i64::MIN + RESERVED;
            return is_free
                .then_some(integer)
                .ok_or_else(|| value.error(ReadProblem::IntegerTooLarge));
        }
        let text = canonical_text(value)?;
        let next = i64::try_from(self.by_text.len()).unwrap_or(RESERVED);
        if next == RESERVED {
            return Err(value.expected("fewer non-integer values"));
        }
        Ok(i64::MIN + *self.by_text.entry(text).or_insert(next))
    }
}

/// A value's canonical text. Fails for `nil`, and for maps and sets, whose text is not canonical.
pub(crate) fn canonical_text(value: &Edn<'_>) -> Result<String, ReadError> {
    match &value.value {
        Value::Nil | Value::Map(_) | Value::Set => {
            Err(value.expected("a number, a string, a keyword or a vector of them"))
        }
        Value::Integer(number) => Ok(number.to_string()),
        Value::Vector(_) | Value::LongVector(_) => {
            let mut text = String::from("[");
            value.for_each_item(|item| {
                if text.len() > 1 {
                    text.push(' ');
                }
                text += &canonical_text(item)?;
                Ok(())
            })?;
            Ok(text + "]")
        }
        _ => Ok(value.text.to_owned()),
    }
}

const RESERVED: i64 = 1 << 32;

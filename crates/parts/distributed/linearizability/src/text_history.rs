//! Parses register and key-value histories from text.

use std::collections::{BTreeMap, HashMap};

use crate::edn::{Edn, Value};
use crate::events::{
    Reader, ValueInterner, canonical_text, events, parse_history, parse_process_number, record,
    required_field,
};
use crate::read_error::ReadError;
use crate::{
    History, KeyValueInput, KeyValueOutput, KeyValueRequest, Recorder, RegisterInput,
    RegisterOutput,
};

/// A history of a register of integers.
pub type RegisterHistory = History<RegisterInput<i64>, RegisterOutput<i64>>;

/// A register history whose values are kept as source text.
pub type TextRegisterHistory = History<RegisterInput<String>, RegisterOutput<String>>;

/// A history of a string key-value store.
pub type KeyValueHistory = History<KeyValueInput, KeyValueOutput>;

/// Reads events such as `{:process 0, :type :invoke, :f :append, :key "7", :value "x"}`, with
/// `:get`, `:put` and `:append`.
///
/// Events are top-level values or elements of one vector, in EDN or JSON
/// (`{"process": 0, "type": "invoke", ...}`). `:fail` marks an operation that never took effect,
/// and `:info` one that may do so at any later time. Unknown fields and events of non-numeric
/// processes such as `:nemesis` are skipped. A `nil` value is a missing key, which reads as the
/// empty string.
///
/// # Errors
///
/// On a syntax error, an impossible event sequence, or text that contains no history. Time and
/// memory are linear in the input.
pub fn key_value_history(text: &str) -> Result<KeyValueHistory, ReadError> {
    parse_history(text, KeyValues)
}

/// Reads events of one register, such as `{:process 0, :type :invoke, :f :cas, :value [1 2]}`, with
/// `:read`, `:write` and `:cas`.
///
/// The other rules are those of [`key_value_history`]. Jepsen's `history.edn`, `history.txt` and
/// `jepsen.log` are all accepted. Values that are not integers, such as `"a"` and `:a`, become
/// numbers that count up from the smallest of 64 bits; [`text_register_history`] keeps them as they
/// are.
///
/// # Errors
///
/// As [`key_value_history`].
pub fn register_history(text: &str) -> Result<RegisterHistory, ReadError> {
    let mut numbers = ValueInterner::default();
    parse_history(
        text,
        Registers::with_value_parser(|value: &Edn<'_>| numbers.intern_value(value)),
    )
}

/// Like [`register_history`], but keeps each value as its source text, for display.
///
/// # Errors
///
/// As [`key_value_history`].
pub fn text_register_history(text: &str) -> Result<TextRegisterHistory, ReadError> {
    parse_history(text, Registers::with_value_parser(canonical_text))
}

/// The representation of `nil` in [`nullable_register_history`].
pub const NIL: &str = "nil";

/// Like [`text_register_history`], but treats `nil` as an ordinary value, [`NIL`].
///
/// This allows a compare-and-set of `[nil 1]`, which creates the value. Model an initially empty
/// register by setting its `initial` to `NIL`.
///
/// # Errors
///
/// As [`key_value_history`].
pub fn nullable_register_history(text: &str) -> Result<TextRegisterHistory, ReadError> {
    parse_history(text, Registers::nullable(canonical_text_or_nil))
}

/// Like [`independent_registers`], but represents values as [`nullable_register_history`] does.
///
/// # Errors
///
/// As [`key_value_history`].
pub fn nullable_registers(text: &str) -> Result<BTreeMap<String, TextRegisterHistory>, ReadError> {
    histories_by_key(text, Registers::nullable(canonical_text_or_nil))
}

pub(crate) fn canonical_text_or_nil(value: &Edn<'_>) -> Result<String, ReadError> {
    match value.value {
        Value::Nil => Ok(NIL.to_owned()),
        _ => canonical_text(value),
    }
}

/// Reads the log of one register from any version of Jepsen. This is the same as
/// [`register_history`].
///
/// In 2014 logs, `:fail` on a `:cas` means that the comparison failed. In later logs and in
/// `history.edn`, it means that the operation did not take effect.
///
/// # Errors
///
/// As [`key_value_history`].
pub fn jepsen_log(text: &str) -> Result<RegisterHistory, ReadError> {
    register_history(text)
}

/// Reads events of many registers, as Jepsen's `independent` makes them: each `:value` is `[key
/// value]`.
///
/// `{:process 0, :type :invoke, :f :cas, :value [17 [1 2]]}` addresses register 17. Keys are
/// integers, strings or keywords, and become text; where `1` and `"1"` are both there, the later
/// one keeps its quotes. Each register's history is checked by itself; linearizability is local
/// (Herlihy and Wing 1990, section 3.2). The other rules are those of [`register_history`].
///
/// # Errors
///
/// As [`key_value_history`].
pub fn independent_registers(text: &str) -> Result<BTreeMap<String, RegisterHistory>, ReadError> {
    let mut numbers = ValueInterner::default();
    histories_by_key(
        text,
        Registers::with_value_parser(|value: &Edn<'_>| numbers.intern_value(value)),
    )
}

pub(crate) type ByKey<I, O> = BTreeMap<String, History<I, O>>;

/// Splits keyed events into one history per key.
pub(crate) fn histories_by_key<R: Reader>(
    text: &str,
    mut reader: R,
) -> Result<ByKey<R::Input, R::Output>, ReadError> {
    let (mut recorders, mut names) = (BTreeMap::new(), KeyNames::default());
    // Each client's last key, since `:fail` and `:info` events may omit `:value`.
    let mut request: HashMap<u64, String> = HashMap::new();
    for mut event in events(text)? {
        let (process, value) = (parse_process_number(&event.edn), event.edn.field("value"));
        let key = match value.map(|value| (value, &value.value)) {
            Some((_, Value::Vector(items))) if items.len() == 2 => {
                let (key, value) = (names.name_for_key(&items[0])?, items[1].clone());
                event.edn = event.edn.with_field("value", value);
                key
            }
            None | Some((_, Value::Nil)) if !requires_key(&event.edn) => {
                let before = process.and_then(|process| request.get(&process));
                before.cloned().ok_or_else(|| event.edn.expected(PAIR))?
            }
            Some((value, _)) => return Err(value.expected(PAIR)),
            None => return Err(event.edn.expected(PAIR)),
        };
        if let Some(process) = process {
            request.insert(process, key.clone());
        }
        let recorder: &mut Recorder<_, _> = recorders.entry(key).or_default();
        record(recorder, &event, &mut reader)?;
    }
    let finished = |(key, recorder): (String, Recorder<_, _>)| (key, recorder.finish());
    Ok(recorders.into_iter().map(finished).collect())
}

const PAIR: &str = "a key and a value in brackets";

/// Whether the event must carry its own key, because its type is neither `:fail` nor `:info`.
fn requires_key(event: &Edn<'_>) -> bool {
    !matches!(
        event.field("type").and_then(Edn::name),
        Some("fail" | "info")
    )
}

/// Assigns display names to keys. Quotes and colons are stripped unless the name is taken, since
/// `"1"`, `:1` and `1` are distinct keys.
#[derive(Default)]
struct KeyNames {
    /// Maps each display name to the source text of the key that uses it.
    written: HashMap<String, String>,
}

impl KeyNames {
    fn name_for_key(&mut self, key: &Edn<'_>) -> Result<String, ReadError> {
        let written = canonical_text(key)?;
        let name = unquoted_text(key).unwrap_or_else(|_| written.clone());
        match self.written.get(&name) {
            Some(known) if *known != written => return Ok(written),
            Some(_) => {}
            None => {
                self.written.insert(name.clone(), written);
            }
        }
        Ok(name)
    }
}

/// A key or a string as text without its quotes or its colon.
fn unquoted_text(edn: &Edn<'_>) -> Result<String, ReadError> {
    match (&edn.value, edn.name()) {
        (_, Some(name)) => Ok(name.to_owned()),
        (Value::Integer(number), _) => Ok(number.to_string()),
        _ => Err(edn.expected("an integer, a string or a keyword")),
    }
}

struct KeyValues;

impl KeyValues {
    fn string_value(event: &Edn<'_>) -> Result<String, ReadError> {
        let value = required_field(event, "value")?;
        if value.value == Value::Nil {
            return Ok(String::new());
        }
        unquoted_text(value)
    }
}

impl Reader for KeyValues {
    type Input = KeyValueInput;
    type Output = KeyValueOutput;

    fn input(&mut self, event: &Edn<'_>) -> Result<KeyValueInput, ReadError> {
        let key = unquoted_text(required_field(event, "key")?)?;
        let function = required_field(event, "f")?;
        let request = match function.name() {
            Some("get") => KeyValueRequest::Get,
            Some("put") => KeyValueRequest::Put(Self::string_value(event)?),
            Some("append") => KeyValueRequest::Append(Self::string_value(event)?),
            _ => return Err(function.expected(":get, :put or :append")),
        };
        Ok(KeyValueInput { key, request })
    }

    fn output(
        &mut self,
        request: &KeyValueInput,
        event: &Edn<'_>,
    ) -> Result<Option<KeyValueOutput>, ReadError> {
        if unquoted_text(required_field(event, "key")?)? != request.key {
            return Ok(None);
        }
        match (&request.request, required_field(event, "f")?.name()) {
            (KeyValueRequest::Get, Some("get")) => {
                Ok(Some(KeyValueOutput::Value(Self::string_value(event)?)))
            }
            (KeyValueRequest::Put(_), Some("put"))
            | (KeyValueRequest::Append(_), Some("append")) => Ok(Some(KeyValueOutput::Done)),
            _ => Ok(None),
        }
    }
}

/// Detects `[key nil]` and `[nil nil]`, which mark a keyed or versioned read rather than a plain
/// one.
fn is_pair_with_nil(value: &Edn<'_>) -> bool {
    matches!(&value.value, Value::Vector(items) if items.len() == 2 && items[1].value == Value::Nil)
}

const ONE_REGISTER: &str = "values of one register: [key value] belongs to several, which are read as `registers`, and [version value] to a \
                            register with versions";

/// A [`Reader`] for register events, which parses their values with the function `F`.
pub(crate) struct Registers<F> {
    value: F,
    /// Whether `nil` is an ordinary value.
    is_nullable: bool,
}

impl<F> Registers<F> {
    fn with_value_parser(value: F) -> Self {
        let is_nullable = false;
        Self { value, is_nullable }
    }

    pub(crate) fn nullable(value: F) -> Self {
        let is_nullable = true;
        Self { value, is_nullable }
    }
}

impl<V, F: FnMut(&Edn<'_>) -> Result<V, ReadError>> Registers<F> {
    fn parse_value_pair(&mut self, edn: &Edn<'_>) -> Result<(V, V), ReadError> {
        match &edn.value {
            Value::Vector(items) if items.len() == 2 => {
                Ok(((self.value)(&items[0])?, (self.value)(&items[1])?))
            }
            _ => Err(edn.expected("two values in brackets")),
        }
    }
}

impl<V, F: FnMut(&Edn<'_>) -> Result<V, ReadError>> Reader for Registers<F> {
    type Input = RegisterInput<V>;
    type Output = RegisterOutput<V>;

    fn input(&mut self, event: &Edn<'_>) -> Result<RegisterInput<V>, ReadError> {
        let function = required_field(event, "f")?;
        match function.name() {
            Some("read") => match event.field("value") {
                Some(value) if is_pair_with_nil(value) => Err(value.expected(ONE_REGISTER)),
                _ => Ok(RegisterInput::Read),
            },
            Some("write") => {
                (self.value)(required_field(event, "value")?).map(RegisterInput::Write)
            }
            Some("cas") => {
                let (expected, new) = self.parse_value_pair(required_field(event, "value")?)?;
                Ok(RegisterInput::CompareAndSet { expected, new })
            }
            _ => Err(function.expected(":read, :write or :cas")),
        }
    }

    fn output(
        &mut self,
        request: &RegisterInput<V>,
        event: &Edn<'_>,
    ) -> Result<Option<RegisterOutput<V>>, ReadError> {
        Ok(match (request, required_field(event, "f")?.name()) {
            (RegisterInput::Read, Some("read")) => {
                let value = required_field(event, "value")?;
                let is_value = self.is_nullable || value.value != Value::Nil;
                let held = is_value.then(|| (self.value)(value));
                Some(RegisterOutput::Value(held.transpose()?))
            }
            (RegisterInput::Write(_), Some("write")) => Some(RegisterOutput::Written),
            (RegisterInput::CompareAndSet { .. }, Some("cas")) => {
                Some(RegisterOutput::Swapped(true))
            }
            _ => None,
        })
    }

    fn failure_output(
        &self,
        request: &RegisterInput<V>,
        event: &Edn<'_>,
    ) -> Option<RegisterOutput<V>> {
        // Treat `:fail` as a failed comparison only if the event has its value pair. Otherwise the
        // event reports an error.
        let is_pair =
            |value: &Edn<'_>| matches!(&value.value, Value::Vector(items) if items.len() == 2);
        let is_answer = matches!(request, RegisterInput::CompareAndSet { .. })
            && event.field("value").is_some_and(is_pair);
        is_answer.then_some(RegisterOutput::Swapped(false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EventError;
    use crate::read_error::ReadProblem;

    #[test]
    fn jepsen_register_events_are_read() {
        let history = register_history(
            "[{:type :invoke, :f :cas, :value [1 2], :process 0, :time 12, :index 0}
              {:type :info, :f :start, :process :nemesis}
              {:type :invoke, :f :read, :value nil, :process 1}
              {:type :ok, :f :read, :value 2, :process 1}
              {:type :info, :f :cas, :value [1 2], :process 0}]",
        )
        .unwrap();
        let [cas, read] = history.operations() else {
            panic!("{history:?}")
        };
        assert_eq!(
            cas.input,
            RegisterInput::CompareAndSet {
                expected: 1,
                new: 2
            }
        );
        assert_eq!(cas.response, None);
        assert_eq!(read.output(), Some(&RegisterOutput::Value(Some(2))));
    }

    #[test]
    fn independent_registers_are_split_by_key() {
        let histories = independent_registers(
            "{:type :invoke, :f :write, :value [8 3], :process 0}
             {:type :invoke, :f :read, :value [9 nil], :process 1}
             {:type :info, :f :kill, :value nil, :process :nemesis}
             {:type :ok, :f :read, :value [9 nil], :process 1}
             {:type :invoke, :f :cas, :value [8 [3 4]], :process 1}
             {:type :fail, :f :cas, :value [8 [3 4]], :process 1}
             {:type :info, :f :write, :value [8 3], :process 0}",
        )
        .unwrap();
        let keys: Vec<_> = histories.keys().collect();
        assert_eq!(keys, ["8", "9"]);
        let [write] = histories["8"].operations() else {
            panic!("a failed operation never happened: {histories:?}")
        };
        assert_eq!(
            (&write.input, &write.response),
            (&RegisterInput::Write(3), &None)
        );
        let [read] = histories["9"].operations() else {
            panic!("{histories:?}")
        };
        assert_eq!(read.output(), Some(&RegisterOutput::Value(None)));
    }

    #[test]
    fn response_for_wrong_key_is_rejected() {
        let error = independent_registers(
            "{:type :invoke, :f :read, :value [1 nil], :process 0}
             {:type :ok, :f :read, :value [2 5], :process 0}",
        )
        .unwrap_err();
        let idle = ReadProblem::Event(EventError::Idle { process: 0 });
        assert_eq!((error.line, error.problem), (2, idle));
        let flat = independent_registers("{:type :invoke, :f :read, :value 7, :process 0}");
        let expected = ReadProblem::Expected("a key and a value in brackets");
        assert_eq!(flat.unwrap_err().problem, expected);
    }

    #[test]
    fn keys_keep_their_type_and_info_may_omit_key() {
        let ask = |process: u8, key: &str| {
            format!(
                "{{:process {process}, :type :invoke, :f :write, :value [{key} 1]}} {{:process {process}, :type :info, :f :write, :value nil}}\n"
            )
        };
        let keys = ["1", "\"1\"", ":k", "[:k 1]", "1"];
        let text: String = (0..)
            .zip(keys)
            .map(|(process, key)| ask(process, key))
            .collect();
        let histories = nullable_registers(&text).unwrap();
        let counts = histories
            .iter()
            .map(|(key, history)| (key.as_str(), history.operations().len()));
        let counts: Vec<_> = counts.collect();
        assert_eq!(counts, [("\"1\"", 1), ("1", 2), ("[:k 1]", 1), ("k", 1)]);
    }

    #[test]
    fn single_register_parser_rejects_keyed_reads() {
        for value in ["[0 nil]", "[nil nil]"] {
            let text = format!("{{:process 0, :type :invoke, :f :read, :value {value}}}");
            let error = nullable_register_history(&text).unwrap_err();
            assert!(error.to_string().contains("read as `registers`"), "{error}");
        }
    }

    #[test]
    fn errors_name_line_and_column() {
        let error = |text| key_value_history(text).unwrap_err();
        let get = "{:process 0 :type :invoke :f :get :key \"a\" :value nil}\n";
        let wrong = format!("{get}{{:process 0 :type :ok :f :get :key \"b\" :value \"\"}}");
        assert_eq!(
            error(&wrong),
            ReadError {
                line: 2,
                column: 1,
                problem: ReadProblem::WrongAnswer { process: 0 }
            }
        );
        assert_eq!(
            error("{:process 0 :type :invoke :f :pop :key \"a\"}"),
            ReadError {
                line: 1,
                column: 30,
                problem: ReadProblem::Expected(":get, :put or :append")
            }
        );
    }

    fn register(history: &TextRegisterHistory) -> bool {
        let initial = Some(NIL.to_owned());
        let outcome = crate::check(
            &crate::Register { initial },
            history,
            crate::Budget::default(),
        );
        matches!(outcome, crate::Outcome::Linearizable(_))
    }

    /// The events of two clients, one client after the other.
    fn concatenated_client_events(
        write: [(&str, i32); 2],
        read: [(&str, i32); 2],
        value: &str,
    ) -> String {
        let line = |process, f, (kind, time): (&str, i32), value| {
            format!("{{:process {process} :type :{kind} :f :{f} :value {value} :time {time}}}\n")
        };
        let read = [
            line(1, "read", read[0], "nil"),
            line(1, "read", read[1], value),
        ];
        [
            read.concat(),
            write.map(|event| line(0, "write", event, "1")).concat(),
        ]
        .concat()
    }

    #[test]
    fn concatenated_logs_are_sorted_by_time() {
        let judge = |write: [i32; 2], read: [i32; 2], value| {
            let text = concatenated_client_events(
                [("invoke", write[0]), ("ok", write[1])],
                [("invoke", read[0]), ("ok", read[1])],
                value,
            );
            register(&nullable_register_history(&text).unwrap())
        };
        assert!(!judge([10, 20], [70, 80], "nil"));
        assert!(judge([10, 20], [70, 80], "1"));
        assert!(judge([10, 20], [5, 8], "nil"));
        // An operation invoked just as another returns is concurrent with it.
        assert!(judge([10, 20], [20, 30], "nil"));
        assert!(!judge([10, 20], [21, 30], "nil"));
    }

    /// Both clients return and invoke at time 20, so the order across clients is unknown.
    #[test]
    fn simultaneous_events_are_unordered() {
        let event = |process: i32, kind: &str, f: &str, value: &str, time: i32| {
            format!("{{:process {process} :type :{kind} :f :{f} :value {value} :time {time}}}")
        };
        let client = |process: i32, written: &str, read: &str, goes_on: i32| {
            [
                event(process, "invoke", "write", written, 10),
                event(process, "ok", "write", written, goes_on),
                event(process, "invoke", "read", "nil", goes_on),
                event(process, "ok", "read", read, 30),
            ]
            .concat()
        };
        let judge = |reads: [&str; 2], goes_on| {
            let second = client(1, "2", reads[1], goes_on);
            let text = [client(0, "1", reads[0], 20), second].concat();
            register(&nullable_register_history(&text).unwrap())
        };
        assert!(judge(["1", "2"], 20));
        assert!(!judge(["2", "1"], 21));
        assert!(!judge(["1", "nil"], 21));
    }

    #[test]
    fn ordering_falls_back_to_index_or_fails() {
        let event = |number: usize, kind: &str, more: &str| {
            format!("{{:process {number} :type :{kind} :f :write :value 1 {more}}}\n")
        };
        let of = |more: [&str; 4]| {
            let [a, b, c, d] = more;
            let text = [
                event(0, "invoke", a),
                event(0, "ok", b),
                event(1, "invoke", c),
                event(1, "ok", d),
            ];
            register_history(&text.concat())
        };
        let first = |history: RegisterHistory| history.operations()[0].process;
        let sorted = of([":index 2", ":index 3", ":index 0", ":index 1"]).unwrap();
        assert_eq!(first(sorted), 1);
        assert_eq!(first(of([""; 4]).unwrap()), 0);
        // Increasing times keep the text order.
        let whole = of([":time 1", ":time 2", ":time 3", ":time 4"]).unwrap();
        assert_eq!(first(whole), 0);
        for (more, why) in [
            (
                [":index 0", ":index 1", ":index 0", ":index 1"],
                ":index restarts",
            ),
            ([":time 5", "", ":time 1", ":time 2"], "a :time for each"),
        ] {
            let error = of(more).unwrap_err();
            assert!(
                error.to_string().contains(why) && error.line == 3,
                "{error}"
            );
        }
        let dates = of([
            ":time \"2026-12-01T10:00:07Z\"",
            ":time \"2026-12-01T10:00:08Z\"",
            ":time \"2026-12-01T10:00:01Z\"",
            ":time \"2026-12-01T10:00:02Z\"",
        ]);
        assert_eq!(first(dates.unwrap()), 1);
        assert_eq!(
            first(of([":time 1.25", ":time 1.5", ":time 0.75", ":time 1"]).unwrap()),
            1
        );
    }

    #[test]
    fn cas_from_nil_creates_value() {
        let text = "{:process 0, :type :invoke, :f :cas, :value [nil 1]} {:process 0, :type :ok, :f :cas, :value [nil 1]}
                    {:process 1, :type :invoke, :f :read, :value nil} {:process 1, :type :ok, :f :read, :value ";
        assert!(register(
            &nullable_register_history(&format!("{text}1}}")).unwrap()
        ));
        assert!(!register(
            &nullable_register_history(&format!("{text}nil}}")).unwrap()
        ));
        let keyed = "{:process 0, :type :invoke, :f :cas, :value [7 [nil 1]]} {:process 0, :type :ok, :f :cas, :value [7 [nil 1]]}";
        assert!(register(&nullable_registers(keyed).unwrap()["7"]));
    }

    #[test]
    fn exported_number_formats_are_normalized() {
        let text = |process: &str, one: &str, none: &str| {
            let event = |kind, f, value| {
                format!(
                    "{{\"process\":{process},\"type\":\"{kind}\",\"f\":\"{f}\",\"value\":{value}}}\n"
                )
            };
            [
                event("invoke", "write", one),
                event("ok", "write", one),
                event("invoke", "read", none),
                event("ok", "read", one),
            ]
            .concat()
        };
        let plain = register_history(&text("0", "1", "null")).unwrap();
        assert_eq!(plain.operations().len(), 2);
        for saved in [text("0.0", "1.0", "NaN"), text("\"0\"", "1", "null")] {
            assert_eq!(register_history(&saved).as_ref(), Ok(&plain), "{saved}");
        }
    }

    #[test]
    fn transactions_and_named_clients_are_rejected() {
        for (event, why) in [
            (
                "{:process 0 :type :invoke :f :txn :value [[:append 8 1] [:r 9 nil]]}",
                "transactions",
            ),
            (
                "{:process 0 :type :invoke :value [[:append 8 1] [:r 9 nil]]}",
                "transactions",
            ),
            (
                "{:process \"client-1\" :type :invoke :f :read}",
                "only a nemesis has a name",
            ),
            (
                "{:process nil :type :invoke :f :read}",
                "only a nemesis has a name",
            ),
        ] {
            let said = register_history(event).unwrap_err().to_string();
            assert!(said.contains(why), "{said}");
        }
    }

    /// Parses the same history, which contains a stale read, in every supported format.
    #[test]
    fn all_formats_parse_identically() {
        let events = [
            (0, "invoke", "write", "1"),
            (0, "ok", "write", "1"),
            (0, "invoke", "write", "2"),
            (0, "ok", "write", "2"),
            (1, "invoke", "read", "nil"),
            (1, "ok", "read", "1"),
        ];
        let lines = |line: fn(&str) -> String, separator: &str| -> String {
            let printed = events.map(|(process, kind, function, value)| {
                let operation = [
                    &process.to_string(),
                    &format!(":{kind}"),
                    &format!(":{function}"),
                    value,
                ]
                .map(String::from);
                line(&operation.join(separator)) + "\n"
            });
            printed.concat()
        };
        let maps = |map: fn(i32, &str, &str, &str) -> String| -> String {
            events
                .map(|(process, kind, function, value)| map(process, kind, function, value) + "\n")
                .concat()
        };
        let edn = maps(|p, t, f, v| format!("{{:process {p}, :type :{t}, :f :{f}, :value {v}}}"));
        let expected = register_history(&edn).unwrap();
        assert_eq!(expected.operations().len(), 3);
        let written = [
            format!("\u{feff}{}", edn.replace('\n', "\r\n")),
            format!("[{edn}]"),
            edn.replace(
                "{:process",
                "#jepsen.history.Op{:index 7, :latency 1.5, :process",
            ),
            format!(
                "{{:type :info, :f :start-partition, :value [:isolated {{\"n1\" #{{\"n2\"}}}}], :process :nemesis}}\n{edn}"
            ),
            maps(|p, t, f, v| {
                let v = v.replace("nil", "null");
                format!(
                    "{{\"process\":{p},\"type\":\"{t}\",\"f\":\"{f}\",\"value\":{v},\"error\":[\"timeout\"]}}"
                )
            }),
            lines(|operation| format!("INFO  jepsen.util - {operation}"), "\t"),
            lines(
                |operation| format!("INFO  jepsen.util - {operation}"),
                "   ",
            ),
            lines(
                |operation| {
                    format!(
                        "INFO [2026-01-02 03:04:05,006] jepsen worker 1 - jepsen.util {operation}"
                    )
                },
                "\t",
            ),
            lines(
                |operation| format!("[2026-01-02 03:04:05,006] INFO jepsen.util: {operation}"),
                "\t",
            ),
            lines(
                |operation| {
                    format!(
                        "2026-01-02 03:04:05,006{{GMT}}\tINFO\t[jepsen worker 1] jepsen.print: {operation}"
                    )
                },
                "\t",
            ),
            lines(|operation| format!("{operation}\t:timeout\r"), "\t"),
            format!(
                "INFO  jepsen.core - Everything set up\nINFO  jepsen.util - :nemesis\t:info\t:start\t#<x\n{}",
                lines(|operation| format!("INFO  jepsen.util - {operation}"), "\t")
            ),
        ];
        for text in written {
            assert_eq!(register_history(&text).as_ref(), Ok(&expected), "{text}");
            assert_eq!(jepsen_log(&text).as_ref(), Ok(&expected), "{text}");
        }
    }

    #[test]
    fn empty_history_parses_but_empty_text_fails() {
        for text in [
            "[]",
            "[{:process :nemesis, :type :info, :f :kill, :value nil}]",
        ] {
            assert_eq!(register_history(text).unwrap().operations(), []);
            assert!(register(&nullable_register_history(text).unwrap()));
            assert!(nullable_registers(text).unwrap().is_empty());
        }
        for text in [
            "",
            "\u{feff}\r\n",
            "INFO  jepsen.util - :nemesis\t:info\t:start\tnil",
            "; nothing",
        ] {
            for problem in [
                register_history(text).unwrap_err().problem,
                key_value_history(text).unwrap_err().problem,
                independent_registers(text).unwrap_err().problem,
            ] {
                let ReadProblem::Expected(what) = problem else {
                    panic!("{problem}")
                };
                assert!(what.contains("there are none"), "{text}");
            }
        }
        assert!(register_history("Lorem ipsum").is_err());
    }

    #[test]
    fn non_integer_values_stay_distinct() {
        let text = |first, second| {
            format!(
                "{{:process 0 :type :invoke :f :cas :value [{first} {second}]}} {{:process 1 :type :invoke :f :write :value {first}}}"
            )
        };
        let values = |first, second| {
            let history = register_history(&text(first, second)).unwrap();
            let [cas, write] = history.operations() else {
                panic!("{history:?}")
            };
            let (RegisterInput::CompareAndSet { expected, new }, RegisterInput::Write(again)) =
                (cas.input, write.input)
            else {
                panic!("{history:?}")
            };
            assert_eq!(expected, again);
            (expected, new)
        };
        for (first, second) in [
            ("\"a\"", "\"b\""),
            (":a", "\"a\""),
            ("1.5", "1"),
            ("[1 2]", "[2 1]"),
            ("true", "false"),
        ] {
            let (expected, new) = values(first, second);
            assert_ne!(expected, new, "{first} {second}");
        }
        assert_eq!(values("7", "-8"), (7, -8));
        let kept = text_register_history(&text("\"a\"", ":b")).unwrap();
        assert_eq!(
            kept.operations()[1].input,
            RegisterInput::Write("\"a\"".to_owned())
        );
        // Sets are rejected as values, because Clojure prints their elements in arbitrary order.
        assert!(register_history(&text("#{1 2}", "3")).is_err());
        assert_eq!(
            register_history(&text("-9223372036854775808", "3"))
                .unwrap_err()
                .problem,
            ReadProblem::IntegerTooLarge
        );
    }

    #[test]
    fn failed_cas_counts_as_a_response_only_in_old_jepsen_logs() {
        let of = |logger: &str, failed: &str| {
            let text =
                format!("{logger}4\t:invoke\t:cas\t[1 2]\n{logger}4\t:fail\t:cas\t{failed}\n");
            jepsen_log(&text)
                .unwrap()
                .operations()
                .first()
                .and_then(|one| one.output().copied())
        };
        assert_eq!(
            of("INFO  jepsen.util - ", "[1 2]"),
            Some(RegisterOutput::Swapped(false))
        );
        assert_eq!(of("INFO  jepsen.util - ", ":timed-out"), None);
        assert_eq!(of("INFO [jepsen worker 4] jepsen.util: ", "[1 2]"), None);
    }

    #[test]
    fn a_missing_key_holds_the_empty_string() {
        let history = key_value_history(
            "{:process 0 :type :invoke :f :get :key 7 :value nil} {:process 0 :type :ok :f :get :key 7 :value nil}",
        );
        let output = history.unwrap().operations()[0].output().cloned();
        assert_eq!(output, Some(KeyValueOutput::Value(String::new())));
    }

    #[test]
    fn errors_in_a_log_name_line_and_column() {
        let error = |text: &str| {
            let error = jepsen_log(text).unwrap_err();
            (error.line, error.column, error.problem)
        };
        let ok = "INFO  jepsen.util - 4\t:invoke\t:read\tnil\n";
        let kind = ReadProblem::Expected(":invoke, :ok, :fail or :info");
        assert_eq!(
            error(&format!(
                "noise\n{ok}INFO  jepsen.util - 4\t:gone\t:read\tnil"
            )),
            (3, 23, kind)
        );
        let busy = ReadProblem::Event(EventError::Busy { process: 4 });
        assert_eq!(error(&format!("{ok}{ok}")), (2, 21, busy));
        let wrong = ReadProblem::WrongAnswer { process: 4 };
        assert_eq!(
            error(&format!("{ok}INFO  jepsen.util - 4\t:ok\t:write\t1")),
            (2, 21, wrong)
        );
        assert_eq!(
            error("INFO  jepsen.util - 4\t:invoke\t:cas\t[1]"),
            (1, 36, ReadProblem::Expected("two values in brackets"))
        );
    }
}

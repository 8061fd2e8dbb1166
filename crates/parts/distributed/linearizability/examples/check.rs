//! Checks a history file from Jepsen or another tool: `cargo run -p linearizability --example check
//! -- history.edn`. See [`USAGE`].
#![expect(clippy::print_stderr, reason = "it is a program")]

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Debug;
use std::io::{ErrorKind, Write, stdout};
use std::process::ExitCode;

use linearizability::{
    Budget, Counterexample, Form, History, KeyValue, Link, Model, NIL, Outcome, Register,
    RegisterInput, RegisterOutput, TextRegisterHistory, VersionedRegister, check, cycle_in_words,
    form, key_value_history, nullable_register_history, nullable_registers, timeline, verify,
    versioned_register_history, versioned_registers,
};

const USAGE: &str = "\
usage: check [--initial VALUE] HISTORY [register | registers | key-value] [PAGE.html]

Says whether what clients saw could have come from doing one operation at a time. If not, it names the answers that contradict each other,
and for a register why: the operations of which each must come before the next, and the last before the first.

  register     one register, with :read, :write and :cas
  registers    one for each key, each :value being [key value]
  key-value    strings under keys, with :get, :put and :append
               Unless it is named, the kind is the one that the history shows. Where each value has a version, as in Jepsen's test of etcd,
               versions are checked too.
  PAGE.html    a page that draws the history
  --initial    what a register holds before the first write, as the history writes it; otherwise nil

HISTORY is EDN, JSON, a log of Jepsen, or what `raft-kv clients` prints. Where its times go back, as when the logs of several clients were put one after the other, the
events are put in the order of :time. Transactions are not supported.

Exit codes: 0 linearizable, 1 not, 2 unreadable, 3 undecided within the budget.
";

fn main() -> ExitCode {
    match Request::parse(std::env::args().skip(1)) {
        Err(wrong) => {
            eprint!("check: {wrong}\n\n{USAGE}");
            ExitCode::from(UNREADABLE)
        }
        Ok(None) => print(USAGE.as_bytes(), 0),
        Ok(Some(request)) => {
            let mut answer = Vec::new();
            match request.check_and_report(&mut answer) {
                Ok(code) => print(&answer, code),
                Err(error) => {
                    eprintln!("{}: {error}", request.path);
                    ExitCode::from(UNREADABLE)
                }
            }
        }
    }
}

/// Prints the report and returns `code`. A broken pipe, as with `| head -1`, is not an error.
fn print(answer: &[u8], code: u8) -> ExitCode {
    match stdout().write_all(answer).and_then(|()| stdout().flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            eprintln!("check: cannot write to standard output: {error}");
            ExitCode::from(UNREADABLE)
        }
        _ => ExitCode::from(code),
    }
}

/// The parsed command line.
struct Request {
    path: String,
    kind: Option<String>,
    page: Option<String>,
    initial: Option<String>,
}

impl Request {
    /// Parses the arguments. Returns `None` for `--help`.
    fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Option<Self>, String> {
        let (mut positional, mut initial) = (Vec::new(), None);
        while let Some(argument) = arguments.next() {
            match argument.split_once('=').unwrap_or((&argument, "")) {
                ("--help" | "-h", _) => return Ok(None),
                ("--initial", "") => {
                    initial = Some(arguments.next().ok_or("--initial needs a value")?);
                }
                ("--initial", value) => initial = Some(value.to_owned()),
                (option, _) if option.starts_with("--") => {
                    return Err(format!("there is no option {option}"));
                }
                _ => positional.push(argument),
            }
        }
        let mut positional = positional.into_iter();
        let request = Self {
            path: positional.next().ok_or("no history is named")?,
            kind: positional.next(),
            page: positional.next(),
            initial: initial.map(|value| to_history_syntax(&value)),
        };
        match positional.next() {
            Some(more) => Err(format!("unexpected argument {more:?}")),
            None => Ok(Some(request)),
        }
    }

    /// Checks the history, writes the report to `out`, and returns the exit code.
    fn check_and_report(&self, out: &mut impl Write) -> Result<u8, Box<dyn Error>> {
        let bytes = std::fs::read(&self.path)?;
        let text = plain_lines::decode(&bytes)?;
        let form = self.history_form(text)?;
        let initial = self.initial.clone().or_else(|| Some(NIL.to_owned()));
        let (register, page) = (Register { initial }, self.page.as_deref());
        let versioned = VersionedRegister {
            initial: register.initial.clone(),
        };
        let why =
            |found: &Counterexample, history: &_| explain_counterexample(&register, found, history);
        match form {
            Form::Register => {
                let history = nullable_register_history(text)?;
                check_with_model(&register, &history, page, why, out)
            }
            Form::VersionedRegister => {
                let history = versioned_register_history(text)?;
                check_with_model(&versioned, &history, page, |_, _| None, out)
            }
            Form::Registers => check_each_key(nullable_registers(text)?, out, |history, out| {
                check_with_model(&register, history, None, why, out)
            }),
            Form::VersionedRegisters => {
                check_each_key(versioned_registers(text)?, out, |history, out| {
                    check_with_model(&versioned, history, None, |_, _| None, out)
                })
            }
            Form::KeyValue if self.initial.is_some() => {
                Err("--initial is for registers: keys hold the empty string at first".into())
            }
            Form::KeyValue => {
                let history = key_value_history(text)?;
                check_with_model(&KeyValue, &history, page, |_, _| None, out)
            }
            _ => Err("unsupported kind of history".into()),
        }
    }

    /// The history's kind: as given on the command line, if consistent, or else detected.
    fn history_form(&self, text: &str) -> Result<Form, Box<dyn Error>> {
        let shown = form(text);
        let Some(kind) = &self.kind else {
            return Ok(shown?);
        };
        match (kind.as_str(), shown) {
            ("register", Ok(Form::Registers | Form::VersionedRegisters)) => {
                Err("each :value is [key value]: use registers".into())
            }
            ("register", Ok(Form::VersionedRegister)) => Ok(Form::VersionedRegister),
            ("register", _) => Ok(Form::Register),
            ("registers", Ok(Form::VersionedRegisters)) => Ok(Form::VersionedRegisters),
            ("registers", _) => Ok(Form::Registers),
            ("key-value", _) => Ok(Form::KeyValue),
            (kind, _) => {
                Err(format!("no kind {kind:?}: use register, registers or key-value").into())
            }
        }
    }
}

/// Checks each key's register. A single violation makes the whole history non-linearizable.
fn check_each_key<H, W: Write>(
    histories: BTreeMap<String, H>,
    out: &mut W,
    judge: impl Fn(&H, &mut W) -> Result<u8, Box<dyn Error>>,
) -> Result<u8, Box<dyn Error>> {
    if histories.is_empty() {
        writeln!(out, "linearizable, 0 operations")?;
    }
    let mut codes = Vec::new();
    for (key, history) in histories {
        write!(out, "register {key}: ")?;
        codes.push(judge(&history, out)?);
    }
    let worst = codes.iter().copied().max().unwrap_or(LINEARIZABLE);
    Ok(if codes.contains(&NOT_LINEARIZABLE) {
        NOT_LINEARIZABLE
    } else {
        worst
    })
}

/// Converts an argument to history syntax, restoring the string quotes that the shell removed.
fn to_history_syntax(value: &str) -> String {
    let is_whole = value.starts_with([':', '"', '[']) || ["nil", "true", "false"].contains(&value);
    match value.parse::<f64>() {
        _ if value == "null" => NIL.to_owned(),
        Ok(_) => value.to_owned(),
        Err(_) if is_whole => value.to_owned(),
        Err(_) => format!("{value:?}"),
    }
}

fn check_with_model<M: Model>(
    model: &M,
    history: &History<M::Input, M::Output>,
    page: Option<&str>,
    why: impl Fn(&Counterexample, &History<M::Input, M::Output>) -> Option<String>,
    out: &mut impl Write,
) -> Result<u8, Box<dyn Error>>
where
    M::Input: Clone + Debug,
    M::Output: Clone + Debug,
{
    let operations = history.operations();
    let outcome = check(model, history, Budget::default());
    if let Some(page) = page {
        std::fs::write(page, timeline(history, &outcome))?;
    }
    Ok(match outcome {
        Outcome::Linearizable(witness) => {
            verify(model, history, &witness)?;
            writeln!(out, "linearizable, {} operations", operations.len())?;
            LINEARIZABLE
        }
        Outcome::NotLinearizable(found) => {
            writeln!(out, "not linearizable: these answers contradict each other")?;
            for operation in found.answered.iter().map(|&index| &operations[index]) {
                let (input, output) = (&operation.input, operation.output());
                writeln!(
                    out,
                    "  process {}: {input:?} -> {output:?}",
                    operation.process
                )?;
            }
            if let Some(why) = why(&found, history) {
                write!(out, "{why}")?;
            }
            NOT_LINEARIZABLE
        }
        Outcome::Unknown(reason) => {
            writeln!(
                out,
                "undecided after {} operations: {reason}",
                operations.len()
            )?;
            UNDECIDED
        }
    })
}

/// Explains a register's counterexample, if possible; see [`Counterexample::cycle`].
fn explain_counterexample(
    register: &Register<String>,
    found: &Counterexample,
    history: &TextRegisterHistory,
) -> Option<String> {
    let name = |index: usize| {
        let operation = &history.operations()[index];
        match (&operation.input, operation.output()) {
            (RegisterInput::Write(value), _) => format!("\"write {value}\""),
            (RegisterInput::CompareAndSet { expected, new }, _) => {
                format!("\"set {new} in place of {expected}\"")
            }
            (_, Some(RegisterOutput::Value(Some(value)))) => format!("\"read {value}\""),
            _ => "\"read nothing\"".to_owned(),
        }
    };
    let cycle = found.cycle(register, history)?;
    let sentence = cycle_in_words(&cycle, name);
    Some(format!("{}Why: {sentence}.\n", draw_cycle(&cycle, name)))
}

/// Draws the cycle as ASCII art.
fn draw_cycle(cycle: &[Link], name: impl Fn(usize) -> String) -> String {
    let mut picture = "Each arrow means \"must come before\":\n".to_owned();
    for (place, link) in cycle.iter().enumerate() {
        let left = if place == 0 { "+->" } else { "|  " };
        let (name, because) = (name(link.operation), link.because);
        let end = if place + 1 == cycle.len() {
            "+-----+"
        } else {
            "|     v"
        };
        picture += &format!("  {left} {name}\n  |     | {because}\n  {end}\n");
    }
    picture
}

const LINEARIZABLE: u8 = 0;
const NOT_LINEARIZABLE: u8 = 1;
const UNREADABLE: u8 = 2;
const UNDECIDED: u8 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the exit code and the report, or the error message.
    fn judge_text(text: &str, kind: &[&str]) -> Result<(u8, String), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        let path = file.path().display().to_string();
        let arguments = [path]
            .into_iter()
            .chain(kind.iter().map(ToString::to_string));
        let request = Request::parse(arguments).unwrap().unwrap();
        let mut report = Vec::new();
        let code = request
            .check_and_report(&mut report)
            .map_err(|error| error.to_string())?;
        Ok((code, String::from_utf8(report).unwrap()))
    }

    fn event(process: u8, kind: &str, f: &str, value: &str) -> String {
        format!("{{:process {process}, :type :{kind}, :f :{f}, :value {value}}}\n")
    }

    fn completed_operation_events(process: u8, f: &str, asked: &str, told: &str) -> String {
        event(process, "invoke", f, asked) + &event(process, "ok", f, told)
    }

    /// The format of Maelstrom's `lin-kv` and Jepsen's `independent`.
    #[test]
    fn keyed_registers_are_detected() {
        for keys in [["0", "1"], ["\"a\"", "\"b\""], [":a", ":b"], ["0", "0"]] {
            let [first, second] = keys.map(|key| move |value: &str| format!("[{key} {value}]"));
            let text = [
                completed_operation_events(0, "write", &first("3"), &first("3")),
                completed_operation_events(1, "cas", &first("[3 5]"), &first("[3 5]")),
                event(2, "invoke", "write", &second("4")),
                event(2, "info", "write", &second("4")),
                completed_operation_events(0, "read", &first("nil"), &first("5")),
            ]
            .concat();
            assert_eq!(judge_text(&text, &[]).unwrap().0, LINEARIZABLE, "{text}");
            assert_eq!(judge_text(&text, &["registers"]).unwrap().0, LINEARIZABLE);
            let refused = judge_text(&text, &["register"]).unwrap_err();
            assert!(refused.contains("use registers"), "{refused}");
            let stale = text + &completed_operation_events(0, "read", &first("nil"), &first("3"));
            assert_eq!(judge_text(&stale, &[]).unwrap().0, NOT_LINEARIZABLE);
        }
    }

    #[test]
    fn versioned_registers_are_detected() {
        let text = |version: &str| {
            let read = format!("[0 [{version} 3]]");
            completed_operation_events(0, "write", "[0 [nil 3]]", "[0 [1 3]]")
                + &completed_operation_events(1, "read", "[0 [nil nil]]", &read)
        };
        for kind in [&[][..], &["registers"]] {
            assert_eq!(judge_text(&text("1"), kind).unwrap().0, LINEARIZABLE);
            assert_eq!(judge_text(&text("2"), kind).unwrap().0, NOT_LINEARIZABLE);
        }
    }

    /// The history could be one register of pairs or several registers, so the user must choose.
    #[test]
    fn ambiguous_history_needs_explicit_kind() {
        let text = completed_operation_events(0, "write", "[0 3]", "[0 3]")
            + &completed_operation_events(0, "cas", "[0 [3 4]]", "[0 [3 4]]");
        let refused = judge_text(&text, &[]).unwrap_err();
        assert!(refused.contains("say which"), "{refused}");
        assert_eq!(judge_text(&text, &["registers"]).unwrap().0, LINEARIZABLE);
        // A read whose invocation has no key shows that the pairs are the values of one register.
        let read = text.clone() + &completed_operation_events(0, "read", "nil", "[0 3]");
        let (code, report) = judge_text(&read, &[]).unwrap();
        assert!(
            code == NOT_LINEARIZABLE && !report.contains("register 0"),
            "{report}"
        );
    }

    #[test]
    fn raft_kv_client_output_is_parsed() {
        let text = "0 :invoke write 2 0.0\n0 :ok\n1 :invoke read 2\n1 :ok 0.0\n";
        let (code, report) = judge_text(text, &[]).unwrap();
        assert_eq!(
            (code, report.as_str()),
            (LINEARIZABLE, "register 2: linearizable, 2 operations\n")
        );
        let stale = text.replace(":ok 0.0", ":ok nil");
        assert_eq!(judge_text(&stale, &[]).unwrap().0, NOT_LINEARIZABLE);
    }

    #[test]
    fn nemesis_only_history_is_linearizable() {
        let text = "[{:process :nemesis, :type :info, :f :kill, :value nil}]";
        for kind in [&[][..], &["register"], &["registers"], &["key-value"]] {
            let judged = judge_text(text, kind).unwrap();
            assert_eq!(
                judged,
                (LINEARIZABLE, "linearizable, 0 operations\n".to_owned())
            );
        }
    }

    /// Returns the exit code and the report for a single-register history.
    fn check_register_events(events: &[(u8, &str, &str)]) -> (u8, String) {
        let event = |(process, ask, answer): &(u8, &str, &str)| {
            format!(
                "{{:process {process}, :type :invoke, {ask}}}\n{{:process {process}, :type :ok, {answer}}}\n"
            )
        };
        judge_text(&events.iter().map(event).collect::<String>(), &[]).unwrap()
    }

    #[test]
    fn register_violation_is_explained() {
        let write = (1, ":f :write, :value 1", ":f :write, :value 1");
        let swap = (1, ":f :cas, :value [1 2]", ":f :cas, :value [1 2]");
        let stale = (2, ":f :read, :value nil", ":f :read, :value 1");
        let (code, report) = check_register_events(&[write, swap, stale]);
        let why = "\nWhy: \"set 2 in place of 1\" ended before \"read 1\", which read what was replaced by \"set 2 in place of 1\".\n";
        assert_eq!(code, NOT_LINEARIZABLE);
        assert!(report.ends_with(why), "{report}");
        let picture = r#"
  +-> "set 2 in place of 1"
  |     | ended before
  |     v
  |   "read 1"
  |     | read what was replaced by
  +-----+
"#;
        assert!(report.contains(picture), "{report}");
    }

    #[test]
    fn stale_read_gives_three_operation_cycle() {
        let (code, report) = judge_text(include_str!("stale-read.edn"), &[]).unwrap();
        assert_eq!(code, NOT_LINEARIZABLE);
        assert_eq!(report.matches("  |     | ").count(), 3, "{report}");
        assert!(
            report.contains(r#""read 2" ended before "read 1""#),
            "{report}"
        );
    }

    /// The value read was never written, so there is no cycle to report.
    #[test]
    fn read_of_unwritten_value_is_reported_without_a_cycle() {
        let (code, report) =
            check_register_events(&[(1, ":f :read, :value nil", ":f :read, :value 7")]);
        assert_eq!(code, NOT_LINEARIZABLE);
        assert!(report.contains("process 1: Read"), "{report}");
        assert!(!report.contains("Why"), "{report}");
    }
}

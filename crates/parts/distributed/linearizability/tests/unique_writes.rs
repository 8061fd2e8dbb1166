//! Compares the shortcuts with the full search.

use linearizability::{
    Budget, Engines, History, KeyValue, KeyValueHistory, KeyValueInput, KeyValueOutput,
    KeyValueRequest, Model, Operation, Outcome, Recorder, Register, RegisterInput, RegisterOutput,
    Response, Shortcut, check, check_with, verify,
};
use proptest::prelude::*;

type Input = RegisterInput<usize>;
type Output = RegisterOutput<usize>;

/// Histories of unique writes and reads, plus compare-and-sets if `kinds` exceeds 2.
fn histories(kinds: u8) -> impl Strategy<Value = History<Input, Output>> {
    let operation = (
        0..kinds,
        prop::option::weighted(0.9, 0..8usize),
        0..12u64,
        0..6u64,
        0..6u8,
    );
    prop::collection::vec(operation, 0..=9).prop_map(|operations| {
        let operation = |(index, (kind, seen, invoked, took, fate))| {
            let (input, output) = match kind {
                0 => (Input::Write(index), Output::Written),
                1 => (Input::Read, Output::Value(seen)),
                _ => {
                    let expected = seen.unwrap_or(0);
                    let input = Input::CompareAndSet {
                        expected,
                        new: index,
                    };
                    (input, Output::Swapped(kind % 2 == 0))
                }
            };
            let response = (fate > 0).then_some(Response {
                output,
                returned: invoked + took,
            });
            Operation {
                process: 0,
                input,
                invoked,
                response,
            }
        };
        History::new(operations.into_iter().enumerate().map(operation).collect()).unwrap()
    })
}

const LETTERS: [&str; 9] = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];

/// Sequential operations on one key, with overlapping time intervals. `piece` gives each written
/// value. A read may return a stale or invented string.
fn strings(piece: fn(usize) -> String) -> impl Strategy<Value = KeyValueHistory> {
    let operation = (0..5u8, 0..5u64, 0..5u64, 0..8u8, 0..12u8);
    prop::collection::vec(operation, 0..=9).prop_map(move |operations| {
        let mut string = String::new();
        let mut older = string.clone();
        let operation = |(index, (kind, early, late, fate, lie))| {
            let now = 3 * index as u64 + 5;
            let request = match kind {
                0 => KeyValueRequest::Put(piece(index)),
                1 | 2 => KeyValueRequest::Append(piece(index)),
                _ => KeyValueRequest::Get,
            };
            let output = match &request {
                KeyValueRequest::Get if lie == 0 => KeyValueOutput::Value(older.clone()),
                KeyValueRequest::Get if lie == 1 => KeyValueOutput::Value(format!("{string}?")),
                KeyValueRequest::Get => KeyValueOutput::Value(string.clone()),
                KeyValueRequest::Put(_) | KeyValueRequest::Append(_) => KeyValueOutput::Done,
            };
            // A completed operation always takes effect, and a pending one only sometimes.
            if fate < 7 || lie % 2 == 0 {
                match &request {
                    KeyValueRequest::Get => {}
                    KeyValueRequest::Put(text) => {
                        older = std::mem::replace(&mut string, text.clone());
                    }
                    KeyValueRequest::Append(text) => {
                        older.clone_from(&string);
                        string.push_str(text);
                    }
                }
            }
            Operation {
                process: 0,
                input: KeyValueInput {
                    key: String::new(),
                    request,
                },
                invoked: now - early,
                response: (fate < 7).then_some(Response {
                    output,
                    returned: now + late,
                }),
            }
        };
        History::new(operations.into_iter().enumerate().map(operation).collect()).unwrap()
    })
}

/// Asserts that the shortcut agrees with the search. Returns whether it applied.
fn compare<M: Model>(
    model: &M,
    history: &History<M::Input, M::Output>,
) -> Result<bool, TestCaseError> {
    let part: Vec<_> = history.operations().iter().map(Operation::as_ref).collect();
    let found = model.shortcut(&part);
    match (
        &found,
        check_with(model, history, Budget::default(), Engines::WingGongLowe),
    ) {
        (Shortcut::NotApplicable, _) => return Ok(false),
        (Shortcut::Linearizable(witness), Outcome::Linearizable(_)) => {
            prop_assert_eq!(verify(model, history, witness), Ok(()));
        }
        (Shortcut::NotLinearizable, Outcome::NotLinearizable(_)) => {}
        (_, outcome) => prop_assert!(false, "{:?}, but {:?}", found, outcome),
    }
    Ok(true)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::cases(), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn unique_writes_check_always_decides_read_write_histories(history in histories(2)) {
        prop_assert!(compare(&Register::default(), &history)?);
    }

    #[test]
    fn unique_writes_check_agrees_with_search_on_cas_histories(
        history in histories(4),
        initial in prop::option::of(0..12usize),
    ) {
        let decided = compare(&Register { initial }, &history)?;
        let operations = history.operations();
        let refused = operations.iter().any(|one| one.output() == Some(&Output::Swapped(false)));
        // The shortcut may be undecided if there is a failed compare-and-set, or an initial value,
        // which may be written again.
        prop_assert!(decided || refused || initial.is_some());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::cases(), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn unique_appends_check_always_decides_single_letter_writes(
        history in strings(|index| LETTERS[index].into()),
    ) {
        prop_assert!(compare(&KeyValue, &history)?);
    }

    #[test]
    fn unique_appends_check_agrees_with_search_on_duplicate_appends(
        history in strings(|index| LETTERS[index / 2].into()),
    ) {
        compare(&KeyValue, &history)?;
    }

    #[test]
    fn unique_appends_check_agrees_with_search_on_rewritten_strings(
        history in strings(|index| LETTERS[index % 2].into()),
    ) {
        compare(&KeyValue, &history)?;
    }

    #[test]
    fn unique_appends_check_agrees_with_search_on_ambiguous_appends(
        history in strings(|index| ["a", "b", "aa", "ab", "ba", "bb", "aab", "c", "d"][index].into()),
    ) {
        compare(&KeyValue, &history)?;
    }
}

#[test]
fn repeated_put_allows_repeated_read_of_the_same_string() {
    use KeyValueOutput::{Done, Value};
    use KeyValueRequest::{Append, Get, Put};
    let (a, b) = (|| "a".to_owned(), || "b".to_owned());
    let one_after_another = |asked: Vec<(KeyValueRequest, KeyValueOutput)>| {
        let mut client = Recorder::default();
        for (request, output) in asked {
            let key = String::new();
            client.invoke(0, KeyValueInput { key, request }).unwrap();
            client.respond(0, output).unwrap();
        }
        check(&KeyValue, &client.finish(), Budget::default())
    };
    let again = one_after_another(vec![
        (Put(a()), Done),
        (Get, Value(a())),
        (Put(b()), Done),
        (Put(a()), Done),
        (Get, Value(a())),
    ]);
    assert!(matches!(again, Outcome::Linearizable(_)), "{again:?}");
    // Appending "b" a second time gives "abb", so reading "ab" again is a violation.
    let stale = one_after_another(vec![
        (Put(a()), Done),
        (Append(b()), Done),
        (Get, Value("ab".to_owned())),
        (Append(b()), Done),
        (Get, Value("ab".to_owned())),
    ]);
    assert!(matches!(stale, Outcome::NotLinearizable(_)), "{stale:?}");
}

#[test]
fn unique_writes_check_is_not_applicable_if_a_value_is_written_twice() {
    let write = Operation {
        process: 0,
        input: Input::Write(1),
        invoked: 0,
        response: None,
    };
    let history = History::new(vec![write.clone(), write]).unwrap();
    let part = Vec::from_iter(history.operations().iter().map(Operation::as_ref));
    assert_eq!(Register::default().shortcut(&part), Shortcut::NotApplicable);
}

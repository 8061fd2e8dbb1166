//! Tests of the cycles that explain counterexamples.

use linearizability::{
    Because, Budget, History, Operation, Outcome, Recorder, Register, RegisterInput as Ask,
    RegisterOutput as Answer, Response, check, cycle_in_words,
};
use proptest::prelude::*;

#[test]
fn stale_read_is_explained_by_a_cycle() {
    let mut clients = Recorder::default();
    for (process, ask, answer) in [
        (1, Ask::Write(1), Answer::Written),
        (1, Ask::Write(2), Answer::Written),
        (2, Ask::Read, Answer::Value(Some(2))),
        (3, Ask::Read, Answer::Value(Some(1))),
    ] {
        clients.invoke(process, ask).unwrap();
        clients.respond(process, answer).unwrap();
    }
    let (register, history) = (Register::default(), clients.finish());
    let Outcome::NotLinearizable(found) = check(&register, &history, Budget::default()) else {
        panic!("a stale read");
    };
    let cycle = found.cycle(&register, &history).unwrap();
    let names = ["write 1", "write 2", "read 2", "read 1"];
    assert_eq!(
        cycle_in_words(&cycle, |index| names[index].to_owned()),
        "read 2 ended before read 1, which read what was replaced by write 2, which was read by read 2"
    );
}

/// Histories with unique writes, and reads of any written value or none.
fn histories() -> impl Strategy<Value = History<Ask<usize>, Answer<usize>>> {
    let operation = (
        0..2u8,
        prop::option::weighted(0.9, 0..9usize),
        0..12u64,
        0..6u64,
        0..6u8,
    );
    prop::collection::vec(operation, 2..=9).prop_map(|operations| {
        let writes: Vec<_> = operations.iter().map(|(kind, ..)| *kind == 0).collect();
        let operation = |(index, (kind, seen, invoked, took, fate)): (usize, (u8, _, _, _, _))| {
            let is_written = |value: &usize| writes.get(*value) == Some(&true);
            let (input, output) = match kind {
                0 => (Ask::Write(index), Answer::Written),
                _ => (Ask::Read, Answer::Value(Option::filter(seen, is_written))),
            };
            let returned = invoked + took;
            Operation {
                process: 0,
                input,
                invoked,
                response: (fate > 0).then_some(Response { output, returned }),
            }
        };
        History::new(operations.into_iter().enumerate().map(operation).collect()).unwrap()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::cases(), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_violation_has_valid_cycle(history in histories()) {
        let register = Register::default();
        if let Outcome::NotLinearizable(found) = check(&register, &history, Budget::default()) {
            let cycle = found.cycle(&register, &history);
            let cycle = cycle.expect("all that was read was written");
            let operations = history.operations();
            for (link, next) in cycle.iter().zip(cycle.iter().cycle().skip(1)) {
                let (one, other) = (&operations[link.operation], &operations[next.operation]);
                let wrote = |operation: &Operation<_, _>, value| operation.input == Ask::Write(value);
                let seen = |operation: &Operation<_, _>| match operation.output() {
                    Some(Answer::Value(value)) => *value,
                    _ => None,
                };
                let is_true = match link.because {
                    Because::Ended => one.returned().is_some_and(|ended| ended < other.invoked),
                    Because::Read => seen(other).is_some_and(|value| wrote(one, value)),
                    Because::Replaced => one.input == Ask::Read
                        && matches!(other.input, Ask::Write(value) if seen(one) != Some(value)),
                    Because::Overwritten => {
                        matches!((&one.input, &other.input), (Ask::Write(_), Ask::Write(_)))
                    }
                };
                prop_assert!(is_true, "{:?} in {:?}", link, cycle);
            }
        }
    }
}

//! The online checker agrees with the offline one and uses bounded memory.

use linearizability::{
    Budget, EventError, Online, OnlineError, OnlineLimits, Outcome, Recorder, Register,
    RegisterInput, RegisterOutput, check,
};
use proptest::prelude::*;

type Input = RegisterInput<u8>;
type Output = RegisterOutput<u8>;

/// A client action, ignored if it is illegal in the client's state.
#[derive(Clone, Copy, Debug)]
enum Event {
    Invoke(u64, Input),
    /// Responds as an atomic register would, or wrongly if the flag is set.
    Respond(u64, bool),
    Fail(u64),
    Abandon(u64),
}

fn event() -> impl Strategy<Value = Event> {
    let process = 0..3u64;
    let value = 0..3u8;
    let input = prop_oneof![
        2 => Just(Input::Read),
        1 => value.clone().prop_map(Input::Write),
        1 => (value.clone(), value).prop_map(|(expected, new)| Input::CompareAndSet { expected, new }),
    ];
    prop_oneof![
        8 => (process.clone(), input).prop_map(|(process, input)| Event::Invoke(process, input)),
        8 => (process.clone(), prop::bool::weighted(0.03)).prop_map(|(p, lie)| Event::Respond(p, lie)),
        1 => process.clone().prop_map(Event::Fail),
        1 => process.prop_map(Event::Abandon),
    ]
}

/// Applies `input` to the register, and falsifies the output if `lie` is set.
fn apply_to_register(value: &mut Option<u8>, input: Input, lie: bool) -> Output {
    match input {
        Input::Read if lie => Output::Value(Some(3)),
        Input::Read => Output::Value(*value),
        Input::Write(new) => {
            *value = Some(new);
            Output::Written
        }
        Input::CompareAndSet { expected, new } => {
            let equal = *value == Some(expected);
            if equal {
                *value = Some(new);
            }
            Output::Swapped(equal != lie)
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(test_support::cases(5_000))
    })]

    #[test]
    fn online_and_offline_agree(events in prop::collection::vec(event(), 0..30)) {
        let mut online = Online::new(Register::default(), OnlineLimits::default());
        let mut recorder = Recorder::default();
        let mut value = None;
        let mut violated = false;
        for event in events {
            let (process, result) = match event {
                Event::Invoke(process, input) if recorder.waiting(process).is_none() => {
                    recorder.invoke(process, input).unwrap();
                    (process, online.invoke(process, input))
                }
                Event::Invoke(..) => continue,
                Event::Respond(process, lie) => {
                    let Some(&input) = recorder.waiting(process) else { continue };
                    let output = apply_to_register(&mut value, input, lie);
                    recorder.respond(process, output).unwrap();
                    (process, online.respond(process, output))
                }
                Event::Fail(process) | Event::Abandon(process) if recorder.waiting(process).is_none() => {
                    prop_assert_eq!(
                        online.abandon(process),
                        Err(OnlineError::Event(EventError::Idle { process }))
                    );
                    continue;
                }
                Event::Fail(process) => {
                    recorder.fail(process).unwrap();
                    (process, online.fail(process))
                }
                Event::Abandon(process) => {
                    recorder.abandon(process).unwrap();
                    (process, online.abandon(process))
                }
            };
            prop_assert!(recorder.waiting(process).is_none() || result.is_ok());
            if result.is_err() {
                violated = true;
                prop_assert!(matches!(result, Err(OnlineError::Violation(_))));
                break;
            }
        }
        violated = violated || online.finish().is_err();
        let outcome = check(&Register::default(), &recorder.finish(), Budget::default());
        prop_assert_eq!(violated, matches!(outcome, Outcome::NotLinearizable(_)));
    }
}

#[test]
fn memory_is_bounded_by_open_operations() {
    let mut online = Online::new(Register::default(), OnlineLimits::default());
    online.invoke(9, Input::Write(9)).unwrap();
    online.abandon(9).unwrap();
    for round in 0..100_000u32 {
        let value = u8::try_from(round % 7).unwrap();
        online.invoke(0, Input::Write(value)).unwrap();
        online.invoke(1, Input::Read).unwrap();
        online.respond(0, Output::Written).unwrap();
        online.respond(1, Output::Value(Some(value))).unwrap();
        assert!(online.kept() <= 3);
    }
    // A read may observe the abandoned write late, but that write can take effect only once.
    for (seen, is_explained) in [(9, true), (5, false)] {
        online.invoke(0, Input::Read).unwrap();
        let result = online.respond(0, Output::Value(Some(seen)));
        assert_eq!(result.is_ok(), is_explained, "{seen}");
    }
}

#[test]
fn full_window_rejects_invocation() {
    let limits = OnlineLimits {
        window: 3,
        ..OnlineLimits::default()
    };
    let mut online = Online::new(Register::default(), limits);
    online.invoke(0, Input::Write(0)).unwrap();
    for process in 1..3 {
        online.invoke(process, Input::Read).unwrap();
        online.respond(process, Output::Value(None)).unwrap();
    }
    assert_eq!(online.invoke(3, Input::Read), Err(OnlineError::Window));
}

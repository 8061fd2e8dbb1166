//! Every verdict of the published histories, by each engine, with its certificate checked.

use std::path::{Path, PathBuf};

use linearizability::{
    Budget, Engines, History, Joined, KeyValue, Model, Outcome, Register, check_with, decide,
    jepsen_log, key_value_history, verify,
};

/// The Jepsen logs that porcupine's tests list as linearizable.
const LINEARIZABLE: [usize; 10] = [2, 5, 7, 18, 25, 31, 38, 45, 48, 49];

const KEY_VALUE: [(&str, bool); 4] = [
    ("c01-ok", true),
    ("c01-bad", false),
    ("c10-ok", true),
    ("c50-bad", false),
];

#[test]
fn race_matches_etcd_verdicts() {
    jepsen_etcd(Engines::Race);
}

#[test]
fn wgl_matches_etcd_verdicts() {
    jepsen_etcd(Engines::WingGongLowe);
}

#[test]
fn jit_matches_etcd_verdicts() {
    jepsen_etcd(Engines::JustInTime);
}

fn jepsen_etcd(engines: Engines) {
    for number in 0..test_support::sized(6, 50) {
        let history = jepsen_log(&read(&format!("jepsen-etcd/etcd_{number:03}.log"))).unwrap();
        let linearizable = LINEARIZABLE.contains(&number);
        assert_verdict(
            &format!("etcd_{number:03}"),
            &Register::default(),
            &history,
            engines,
            linearizable,
        );
    }
}

#[test]
fn race_matches_key_value_verdicts() {
    key_value(Engines::Race);
}

#[test]
fn wgl_matches_key_value_verdicts() {
    key_value(Engines::WingGongLowe);
}

#[test]
fn jit_matches_key_value_verdicts() {
    key_value(Engines::JustInTime);
}

#[test]
fn unpartitioned_check_gives_the_same_verdicts() {
    for (name, linearizable) in &KEY_VALUE[..3] {
        let history = key_value_history(&read(&format!("kv-histories/{name}.txt"))).unwrap();
        let decided = decide(
            &Joined(KeyValue),
            &history,
            Budget::default(),
            Engines::Race,
        );
        assert_eq!(decided, Ok(*linearizable), "{name}");
    }
}

fn key_value(engines: Engines) {
    for (name, linearizable) in KEY_VALUE
        .into_iter()
        .take(test_support::sized(3, usize::MAX))
    {
        let history = key_value_history(&read(&format!("kv-histories/{name}.txt"))).unwrap();
        assert_verdict(name, &KeyValue, &history, engines, linearizable);
    }
}

/// Checks the verdict and its certificate.
fn assert_verdict<M>(
    name: &str,
    model: &M,
    history: &History<M::Input, M::Output>,
    engines: Engines,
    linearizable: bool,
) where
    M: Model,
    M::Input: Clone,
    M::Output: Clone,
{
    match check_with(model, history, Budget::default(), engines) {
        Outcome::Linearizable(witness) => {
            assert!(linearizable, "{name}");
            assert_eq!(verify(model, history, &witness), Ok(()), "{name}");
        }
        Outcome::NotLinearizable(counterexample) => {
            assert!(!linearizable, "{name}");
            let contradiction = counterexample.history(history);
            let decide = |engines, budget| decide(model, &contradiction, budget, engines);
            assert_eq!(
                decide(Engines::Race, Budget::default()),
                Ok(false),
                "{name}"
            );
            // Let a single engine give up on the history with 50 clients, where even one more
            // pending operation exceeds the search budget.
            let many = name == "c50-bad";
            for engines in [Engines::WingGongLowe, Engines::JustInTime] {
                let budget = Budget {
                    configurations: if many { 100_000 } else { 4_000_000 },
                    ..Budget::default()
                };
                match decide(engines, budget) {
                    Err(_) if many => {}
                    decided => assert_eq!(decided, Ok(false), "{name}"),
                }
            }
            let may_be_larger = many && engines != Engines::Race || engines == Engines::JustInTime;
            assert!(counterexample.minimal || may_be_larger, "{name}");
            assert!(
                counterexample.answered.len() <= 16,
                "{name}: {counterexample:?}"
            );
        }
        Outcome::Unknown(reason) => panic!("{name}: {reason}"),
    }
}

fn read(name: &str) -> String {
    let path: PathBuf = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/data")
        .join(name);
    std::fs::read_to_string(&path).unwrap()
}

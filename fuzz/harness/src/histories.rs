//! The readers of histories on hostile text, and both engines on whatever they read.

use arbitrary::{Result, Unstructured};
use linearizability::{
    Budget, Engines, History, KeyValue, Model, Outcome, Register, check_with, decide,
    independent_registers, jepsen_log, key_value_history, register_history, timeline, verify,
};

use crate::Reached;
use crate::damage::damage_bytes;

pub(crate) const GOALS: &[&str] = &["linearizable", "not linearizable"];

/// Small, so that a hard history costs no more than an easy one.
const BUDGET: Budget = Budget {
    steps: 20_000,
    configurations: 5_000,
};

/// Parser keywords, indexed by each input byte's high nibble.
const WORDS: [&str; 16] = [
    "{:process 0 ",
    "{:process 1 ",
    ":type :invoke ",
    ":type :ok ",
    ":type :info ",
    ":f :read ",
    ":f :write ",
    ":f :cas ",
    ":f :get :key \"a\" ",
    ":f :append :key \"a\" ",
    ":value [1 [1 2]]} ",
    ":value [1 2]} ",
    ":value 1} ",
    ":value \"x\"} ",
    ":value nil}\n",
    "INFO  jepsen.util - 1\t:invoke\t:read\tnil\n",
];

/// Parses `data` in each history format: raw, mapped to keywords, and as a generated history.
pub fn histories(data: &[u8]) -> Reached {
    let mut reached = Reached::new(GOALS);
    let raw = String::from_utf8_lossy(data);
    let words: String = data
        .iter()
        .map(|byte| WORDS[usize::from(byte >> 4)])
        .collect();
    let generated = generate(data, |process, is_call, is_write, value| {
        let kind = if is_call { "invoke" } else { "ok" };
        let function = if is_write { "write" } else { "read" };
        format!("{{:process {process} :type :{kind} :f :{function} :value {value}}}\n")
    });
    for text in [raw.as_ref(), &words, &generated.unwrap_or_default()] {
        if let Ok(history) = jepsen_log(text) {
            compare_checkers(&Register::default(), &history, &mut reached);
        }
        if let Ok(history) = register_history(text) {
            compare_checkers(&Register::default(), &history, &mut reached);
        }
        for history in independent_registers(text).into_iter().flatten() {
            compare_checkers(&Register::default(), &history.1, &mut reached);
        }
        if let Ok(history) = key_value_history(text) {
            compare_checkers(&KeyValue, &history, &mut reached);
        }
    }
    reached
}

/// A register's history with matching calls and returns, possibly damaged. `line` formats the
/// process, whether the event is a call, whether the operation is a write, and the value.
pub(crate) fn generate(data: &[u8], line: fn(usize, bool, bool, u8) -> String) -> Result<String> {
    let u = &mut Unstructured::new(data);
    let (mut text, mut pending) = (Vec::new(), [None; 3]);
    for _ in 0..u.int_in_range(2..=16_u8)? {
        let process = u.choose_index(pending.len())?;
        let (is_write, value) = match pending[process].take() {
            Some(operation) => operation,
            None => *pending[process].insert((u.arbitrary()?, u.int_in_range(1..=2)?)),
        };
        text.extend(line(process, pending[process].is_some(), is_write, value).bytes());
    }
    damage_bytes(u, &mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// The engines never contradict each other, and every witness holds.
pub(crate) fn compare_checkers<M: Model>(
    model: &M,
    history: &History<M::Input, M::Output>,
    reached: &mut Reached,
) where
    M::Input: std::fmt::Debug,
    M::Output: std::fmt::Debug,
{
    let outcome = check_with(model, history, BUDGET, Engines::Race);
    let verdict = match &outcome {
        Outcome::Linearizable(witness) => {
            assert_eq!(verify(model, history, witness), Ok(()));
            true
        }
        Outcome::NotLinearizable(_) => false,
        Outcome::Unknown(_) => return,
    };
    reached.add(
        if verdict {
            "linearizable"
        } else {
            "not linearizable"
        },
        true,
    );
    assert!(timeline(history, &outcome).ends_with("</html>\n"));
    for engines in [Engines::WingGongLowe, Engines::JustInTime] {
        if let Ok(alone) = decide(model, history, BUDGET, engines) {
            assert_eq!(alone, verdict, "{engines:?}");
        }
    }
}

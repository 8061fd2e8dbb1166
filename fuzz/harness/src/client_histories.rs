//! Fuzzes the parsers for client logs and versioned events, and history format detection.

use linearizability::{
    NIL, Register, VersionedRegister, form, nullable_register_history, nullable_registers,
    versioned_register_history, versioned_registers,
};

use crate::Reached;
use crate::histories::{GOALS, compare_checkers, generate};

/// Parts of lines as `raft-kv clients` prints them.
const LINES: [&str; 16] = [
    "0 ",
    "1 ",
    "\n",
    ":invoke read a",
    ":invoke read b\n",
    ":invoke write a 1\n",
    ":invoke write b 2\n",
    ":invoke cas a 1 2\n",
    ":ok\n",
    ":ok 1\n",
    ":ok 2\n",
    ":ok nil\n",
    ":ok false\n",
    ":info\n",
    ":fail\n",
    "ü",
];

/// Parts of events that have versions.
const EVENTS: [&str; 16] = [
    "{:process 0 ",
    "{:process 1 ",
    ":type :invoke ",
    ":type :ok ",
    ":type :info ",
    ":f :read ",
    ":f :write ",
    ":f :cas ",
    ":value [nil nil]}\n",
    ":value [nil 3]}\n",
    ":value [1 3]}\n",
    ":value [2 [3 4]]}\n",
    ":value [0 [nil nil]]}\n",
    ":value [0 [1 3]]}\n",
    ":value [0 [-1 3]]}\n",
    ":value 3}\n",
];

/// Parses `data` in each history format: raw, mapped to keywords, and as a generated history.
pub fn client_histories(data: &[u8]) -> Reached {
    let mut reached = Reached::new(GOALS);
    let raw = String::from_utf8_lossy(data);
    let choose = |words: [&str; 16]| -> String {
        let chosen = data.iter().map(|byte| words[usize::from(byte >> 4)]);
        chosen.collect()
    };
    let initial = Some(NIL.to_owned());
    let register = Register {
        initial: initial.clone(),
    };
    let versioned = VersionedRegister { initial };
    let generated = generate(data, |process, is_call, is_write, value| {
        match (is_call, is_write) {
            (true, true) => format!("{process} :invoke write a {value}\n"),
            (true, false) => format!("{process} :invoke read a\n"),
            (false, true) => format!("{process} :ok\n"),
            (false, false) => format!("{process} :ok {value}\n"),
        }
    });
    for text in [
        raw.into_owned(),
        choose(LINES),
        choose(EVENTS),
        generated.unwrap_or_default(),
    ] {
        // The wrong format may give an error or another verdict, but must not panic.
        let _ = form(&text);
        if let Ok(history) = nullable_register_history(&text) {
            compare_checkers(&register, &history, &mut reached);
        }
        for history in nullable_registers(&text).into_iter().flatten() {
            compare_checkers(&register, &history.1, &mut reached);
        }
        if let Ok(history) = versioned_register_history(&text) {
            compare_checkers(&versioned, &history, &mut reached);
        }
        for history in versioned_registers(&text).into_iter().flatten() {
            compare_checkers(&versioned, &history.1, &mut reached);
        }
    }
    reached
}

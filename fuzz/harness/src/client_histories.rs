//! Fuzzes the parsers for client logs and versioned events, and history format detection.

use linearizability::{
    NIL, Register, VersionedRegister, form, nullable_register_history, nullable_registers,
    versioned_register_history, versioned_registers,
};

use crate::histories::compare_checkers;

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

/// Parses `data` in each history format: once raw, and twice mapped to keywords by each byte's high
/// nibble.
pub fn client_histories(data: &[u8]) {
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
    for text in [raw.into_owned(), choose(LINES), choose(EVENTS)] {
        // The wrong format may give an error or another verdict, but must not panic.
        let _ = form(&text);
        if let Ok(history) = nullable_register_history(&text) {
            compare_checkers(&register, &history);
        }
        for history in nullable_registers(&text).into_iter().flatten() {
            compare_checkers(&register, &history.1);
        }
        if let Ok(history) = versioned_register_history(&text) {
            compare_checkers(&versioned, &history);
        }
        for history in versioned_registers(&text).into_iter().flatten() {
            compare_checkers(&versioned, &history.1);
        }
    }
}

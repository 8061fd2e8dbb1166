#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod bits;
mod check;
mod client_lines;
mod cycle;
mod edn;
mod event_list;
mod events;
mod failed_cas;
mod form;
mod history;
mod jepsen_log;
mod jit;
mod key_value;
mod model;
mod order;
mod race;
mod read_error;
mod register;
mod shrink;
mod state_space;
mod text_history;
mod timeline;
mod unique;
mod unique_appends;
mod verdict;
mod verify;
mod versioned;
mod versioned_history;
mod wgl;
mod zones;

pub use check::{Engines, check, check_with, decide};
pub use cycle::{Because, Link, cycle_in_words};
pub use form::{Form, form};
pub use history::{EventError, History, Operation, Recorder, Response, ReturnsBeforeInvoked};
pub use key_value::{KeyValue, KeyValueInput, KeyValueOutput, KeyValueRequest};
pub use model::{Joined, Model, Shortcut};
pub use read_error::{ReadError, ReadProblem};
pub use register::{Register, RegisterInput, RegisterOutput};
pub use text_history::{
    KeyValueHistory, NIL, RegisterHistory, TextRegisterHistory, independent_registers, jepsen_log,
    key_value_history, nullable_register_history, nullable_registers, register_history,
    text_register_history,
};
pub use timeline::timeline;
pub use verdict::{Budget, Counterexample, Outcome, Reason, Witness};
pub use verify::{WitnessError, verify};
pub use versioned::{Versioned, VersionedRegister};
pub use versioned_history::{VersionedHistory, versioned_register_history, versioned_registers};

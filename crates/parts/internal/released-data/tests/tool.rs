//! Runs the command `softmetal`.

use std::process::Command;

use crate::archive::Unpacked;
use crate::output::{Ended, command, succeed};

pub(crate) const SOFTMETAL: &str = env!("CARGO_BIN_EXE_released-softmetal");

pub(crate) fn softmetal(data: &Unpacked, arguments: &str) -> Command {
    command(SOFTMETAL, data, arguments)
}

/// Runs a VM on the translator, also if the host has KVM. The run must succeed.
#[track_caller]
pub(crate) fn run_on_dbt(data: &Unpacked, options: &str) -> Ended {
    succeed(&mut softmetal(data, &format!("run --engine dbt {options}")))
}

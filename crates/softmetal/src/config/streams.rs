//! Chooses how the command's standard streams are connected.

use std::io::{self, IsTerminal};

use super::{Config, StreamsArg};
use crate::descriptors;

/// Selects the stream mode that matches this process's own streams. A deterministic run has no
/// input.
pub(crate) fn choose(config: &Config) -> StreamsArg {
    if config.processor.icount {
        return StreamsArg::Apart;
    }
    // Unless the run is interactive, leave the input to gdb.
    let may_read = config.state.gdb.is_none();
    let is_terminal = io::stdin().is_terminal() && (may_read || io::stdout().is_terminal());
    let has_input = may_read && !descriptors::is_dev_null(io::stdin());
    match (is_terminal, has_input, descriptors::are_outputs_joined()) {
        (true, _, false) => StreamsArg::Keys,
        (true, _, true) => StreamsArg::KeysJoined,
        (false, true, false) => StreamsArg::Input,
        (false, true, true) => StreamsArg::InputJoined,
        (false, false, false) => StreamsArg::Apart,
        (false, false, true) => StreamsArg::Joined,
    }
}

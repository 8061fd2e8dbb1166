//! The command that the user typed, and messages that name it.

use std::fmt::Display;
use std::io::{ErrorKind, Write, stdout};
use std::sync::OnceLock;

use anyhow::Context;
use linux_guests::output::{complain, say};

static NAME: OnceLock<String> = OnceLock::new();

/// Sets the name of the command. Only the first call has an effect.
pub(crate) fn set_name(name: &str) {
    NAME.get_or_init(|| name.to_owned());
}

/// The prefix of messages, such as `softmetal run`.
pub(crate) fn name() -> &'static str {
    NAME.get().map_or("softmetal", String::as_str)
}

/// The argument that must come first when this program starts itself again.
pub(crate) fn subcommand() -> Option<&'static str> {
    name().strip_prefix("softmetal ")
}

/// Prints a warning or an error, even in a quiet run.
pub(crate) fn warn(message: impl Display) {
    complain(format_args!("{}: {message}", name()));
}

/// Prints a status line. A quiet run buffers it, and prints it only after a failure.
pub(crate) fn inform(message: impl Display) {
    say(format_args!("{}: {message}", name()));
}

/// Like [`inform`], while the guest may be in the middle of a line on a raw terminal.
pub(crate) fn inform_on_new_line(message: impl Display) {
    say(format_args!("\r\n{}: {message}", name()));
}

/// Writes a result to standard output. A reader such as `head -1` may leave before its end.
pub(crate) fn print(text: impl Display) -> anyhow::Result<()> {
    match write!(stdout(), "{text}").and_then(|()| stdout().flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write to standard output"),
    }
}

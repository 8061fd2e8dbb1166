//! Shows the log of our libraries among the command's own messages.

use linux_guests::output::{complain, say};
use log::{Level, Record};

use crate::invocation::warn;

/// Warnings, errors, progress, and notes on where a guest's files come from.
const DEFAULT_FILTER: &str = "warn,progress=info,linux_images=info,linux_guests=info";

pub(crate) fn init() {
    let mut logger = env_logger::builder();
    logger.parse_filters(DEFAULT_FILTER).parse_default_env();
    // Bypass the logger's writer, which would outlast `--timeout` if the reader has stalled.
    logger.format(|_, record| {
        show(record);
        Ok(())
    });
    logger.init();
}

fn show(record: &Record<'_>) {
    let message = record.args();
    match record.level() {
        Level::Error => warn(format_args!("error: {message}")),
        Level::Warn => warn(format_args!("warning: {message}")),
        Level::Info if record.target() == "progress" => complain(message),
        Level::Info => say(message),
        level => complain(format_args!("[{level} {}] {message}", record.target())),
    }
}

//! Captures log messages by thread, so that parallel tests do not see each other's.

use std::cell::RefCell;
use std::sync::Once;

use log::{LevelFilter, Log, Metadata, Record};

thread_local! {
    static MESSAGES: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

struct ThreadLogger;

impl Log for ThreadLogger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        MESSAGES.with_borrow_mut(|messages| {
            if let Some(messages) = messages {
                messages.push(record.args().to_string());
            }
        });
    }

    fn flush(&self) {}
}

/// Runs `action`, and returns its result and the messages that it logged on this thread.
///
/// # Panics
///
/// If the process has another logger.
pub fn capture_logs<T>(action: impl FnOnce() -> T) -> (T, Vec<String>) {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        log::set_logger(&ThreadLogger).expect("no other logger");
        log::set_max_level(LevelFilter::Debug);
    });
    MESSAGES.set(Some(Vec::new()));
    (action(), MESSAGES.take().unwrap_or_default())
}

/// Whether a program's standard error has a warning or an error, in the words of `env_logger` or of
/// our own programs.
#[must_use]
pub fn has_warning(errors: &str) -> bool {
    let marks = ["[WARN ", "[ERROR ", "warning: "];
    marks.iter().any(|mark| errors.contains(mark))
}

//! Warnings that each task would otherwise repeat.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// Logs `message`, unless this process has logged it before.
pub(crate) fn warn_once(message: String) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut logged = LOGGED.lock();
    if !logged.contains(&message) {
        log::warn!("{message}");
        logged.insert(message);
    }
}

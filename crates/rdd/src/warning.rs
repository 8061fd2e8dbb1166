//! Warnings on standard error.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// Prints `message`, unless this process has printed it before.
pub(crate) fn warn_once(message: String) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut printed = PRINTED.lock();
    if !printed.contains(&message) {
        eprintln!("rdd: warning: {message}");
        printed.insert(message);
    }
}

//! Events that a host reports, one per line, for people and for the demonstration.

use std::io::stdout;
use std::time::{SystemTime, UNIX_EPOCH};

use linux_guests::output::{say, write_all};
use serde::{Deserialize, Serialize};
use vm_failover::{Event, Observer};

/// An event at a host, and its time in microseconds since 1970.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) at: u64,
    pub(crate) what: Event,
}

/// The prefix of a report's line.
const PREFIX: &str = "fault-tolerant: ";

impl Report {
    fn say(what: Event) {
        let at = now();
        let report = Self { at, what };
        match serde_json::to_string(&report) {
            Ok(text) => say(format_args!("{PREFIX}{text}")),
            Err(error) => say(format_args!("{PREFIX}{error}")),
        }
    }

    pub(crate) fn read(line: &str) -> Option<Self> {
        serde_json::from_str(line.strip_prefix(PREFIX)?).ok()
    }
}

/// Microseconds since 1970, from the clock that all processes of a host share.
pub(crate) fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_micros()).unwrap_or(0))
}

/// Prints the reports of a host.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lines;

impl Observer for Lines {
    fn event(&self, event: Event) {
        Report::say(event);
    }

    fn problem(&self, message: &str) {
        say(format_args!("{PREFIX}{message}"));
    }

    fn console(&self, text: &[u8]) {
        // Output to a console that nobody reads is lost.
        drop(write_all(stdout(), text));
    }
}

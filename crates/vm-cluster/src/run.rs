//! What came of a run: lines, answers, and how each machine was.

use std::time::Duration;

use machine::virtual_lan::Counters;
use machine::{Machines, Stop};

use crate::clients::{Answer, Clients, Verdict};
use crate::guests::{BEGINS, ENDS};
use crate::schedule::Schedule;

/// How machines were in a run.
#[derive(Debug)]
#[non_exhaustive]
pub struct Run {
    /// What was printed, and what went wrong.
    pub lines: Vec<Line>,
    /// What clients were told.
    pub answers: Vec<Answer>,
    pub verdict: Option<Verdict>,
    /// What is to be said of machines whose commands have not succeeded.
    pub failures: Vec<String>,
    pub counters: Counters,
    /// Nanoseconds.
    pub length: u64,
    /// A debugger has ended it: nothing is to be said of how the machines were.
    pub is_cut_short: bool,
}

/// Something that happened.
#[derive(Clone, Debug)]
pub struct Line {
    /// Nanoseconds since troubles began to count.
    pub at: u64,
    /// Whose it is; nobody's if it is a trouble.
    pub node: Option<usize>,
    pub text: String,
    /// Whether a client says what it asks or is answered.
    pub is_clients: bool,
}

/// How far a machine is.
#[derive(Clone, Default)]
pub(crate) struct Progress {
    /// Bytes of its output that were read.
    pub(crate) read: usize,
    pub(crate) restarts: u32,
    pub(crate) has_begun: bool,
    pub(crate) code: Option<u32>,
}

impl Run {
    /// Whether all commands have succeeded, and nobody was told what cannot be.
    pub fn is_well(&self) -> bool {
        self.failures.is_empty() && !matches!(self.verdict, Some(Verdict::No { .. }))
    }

    /// What came of it, in a line.
    pub fn summary(&self) -> String {
        let is_no = matches!(self.verdict, Some(Verdict::No { .. }));
        let verdict = self.verdict.iter();
        let verdict = verdict.filter(|_| is_no || self.failures.is_empty());
        let parts = verdict.map(Verdict::to_string);
        let parts: Vec<_> = parts.chain(self.failures.iter().cloned()).collect();
        match &parts[..] {
            [] => "all commands have succeeded".to_owned(),
            parts => parts.join(", "),
        }
    }
}

impl Progress {
    /// Whole lines of a machine's commands that are new.
    pub(crate) fn read(&mut self, machines: &Machines, number: usize) -> Vec<String> {
        let mut lines = Vec::new();
        for line in machines.lines_from(number, &mut self.read).lines() {
            if let Some(code) = line.strip_prefix(ENDS) {
                self.code = code.trim().parse().ok();
            } else if self.has_begun && self.code.is_none() {
                lines.push(line.to_owned());
            }
            self.has_begun |= line.trim() == BEGINS;
        }
        lines
    }

    /// Clients who told what they saw may go on until the time is up.
    pub(crate) fn failure(&self, ended: Option<Stop>, is_judged: bool) -> Option<String> {
        Some(match (self.code, ended) {
            (Some(0), _) => return None,
            (None, None) if is_judged => return None,
            (Some(code), _) => format!("its commands failed with code {code}"),
            (None, None) => "its commands had not ended when the time was up".to_owned(),
            (None, Some(Stop::Outcome(outcome))) => format!("it ended by itself: {outcome:?}"),
            (None, Some(stop)) => format!("it ended by itself: {stop:?}"),
        })
    }
}

/// Machines whose clients nobody has answered in the last fifth of a run, though nothing was wrong
/// in its last third, and what is to be said of them: their servers have not come back.
pub(crate) fn silent(clients: &Clients, schedule: &Schedule, length: u64) -> Vec<(usize, String)> {
    let mut ends = schedule.0.iter().map(|trouble| trouble.fault().during.end);
    if ends.any(|end| end > length / 3 * 2) {
        return Vec::new();
    }
    let silent = clients.last_answers().into_iter().filter_map(|(node, at)| {
        let at = at.unwrap_or(0);
        let seconds = Duration::from_nanos(at).as_secs_f64();
        let text = format!("n{node}: its clients have no answers after {seconds:.3} s");
        (at < length / 5 * 4).then_some((node, text))
    });
    silent.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_that_do_not_come_back_are_told() {
        let mut clients = Clients::default();
        for (node, at) in [(0, 1), (1, 1), (0, 9)] {
            clients.read(node, at * 100, ":invoke read x").unwrap();
            clients.read(node, at * 100 + 50, ":ok nil").unwrap();
        }
        clients.read(1, 950, ":invoke read x").unwrap();
        let silent = |faults| silent(&clients, &Schedule::parse(faults).unwrap(), 1000);
        assert_eq!(
            silent(""),
            [(
                1,
                "n1: its clients have no answers after 0.000 s".to_owned()
            )]
        );
        // Who is cut off to the end has nobody to answer.
        assert!(silent("cut n1 @0+9").is_empty());
    }
}

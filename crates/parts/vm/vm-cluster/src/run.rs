//! The result of a run, and the tracking of each node's progress.

use std::time::Duration;

use machine::Stop;
use machine::cluster::Machines;
use machine::cluster::virtual_lan::Counters;

use crate::clients::{ClientHistory, ClientOperation, Verdict};
use crate::guests::{BEGIN_MARKER, END_MARKER};
use crate::schedule::Schedule;

/// The result of one run.
#[derive(Debug)]
#[non_exhaustive]
pub struct Run {
    /// The nodes' output and the injected faults, in order of time.
    pub lines: Vec<LogLine>,
    /// The clients' operations, except those that had no effect.
    pub operations: Vec<ClientOperation>,
    /// The result of the linearizability check; `None` for an empty history.
    pub verdict: Option<Verdict>,
    /// Messages about nodes whose commands failed, or whose clients stopped getting responses.
    pub failures: Vec<String>,
    /// The network's frame counters.
    pub counters: Counters,
    /// The duration in virtual nanoseconds.
    pub length: u64,
    /// Whether gdb killed the run, in which case `verdict` and `failures` are meaningless.
    pub was_aborted: bool,
}

/// An entry in the log of a run.
#[derive(Clone, Debug)]
pub struct LogLine {
    /// Nanoseconds since the start of the run.
    pub at: u64,
    /// The node that printed the line; `None` for an injected fault.
    pub node: Option<usize>,
    /// The output line, or the fault as text.
    pub text: String,
    /// Whether the line is a client's invocation or response.
    pub is_client_event: bool,
}

/// The progress of one node's commands, as seen on its console.
#[derive(Clone, Default)]
pub(crate) struct NodeProgress {
    /// The number of console bytes consumed.
    pub(crate) read: usize,
    pub(crate) restarts: u32,
    pub(crate) has_begun: bool,
    pub(crate) code: Option<u32>,
}

impl Run {
    /// Whether no node failed and no violation was found. An undecided check passes.
    pub fn passed(&self) -> bool {
        self.failures.is_empty() && !matches!(self.verdict, Some(Verdict::NotLinearizable { .. }))
    }

    /// Describes the result in one line.
    pub fn summary(&self) -> String {
        let is_violation = matches!(self.verdict, Some(Verdict::NotLinearizable { .. }));
        let verdict = self.verdict.iter();
        let verdict = verdict.filter(|_| is_violation || self.failures.is_empty());
        let parts = verdict.map(Verdict::to_string);
        let parts: Vec<_> = parts.chain(self.failures.iter().cloned()).collect();
        match &parts[..] {
            [] => "all commands have succeeded".to_owned(),
            parts => parts.join(", "),
        }
    }
}

impl NodeProgress {
    /// Returns the complete lines that the node's commands have printed since the last call.
    pub(crate) fn read_new_lines(&mut self, machines: &Machines, number: usize) -> Vec<String> {
        let mut lines = Vec::new();
        for line in machines.lines_from(number, &mut self.read).lines() {
            if let Some(code) = line.strip_prefix(END_MARKER) {
                self.code = code.trim().parse().ok();
            } else if self.has_begun && self.code.is_none() {
                lines.push(line.to_owned());
            }
            self.has_begun |= line.trim() == BEGIN_MARKER;
        }
        lines
    }

    /// Describes the node's failure, if any. Clients whose history is checked need not exit.
    pub(crate) fn describe_failure(
        &self,
        ended: Option<Stop>,
        has_history: bool,
    ) -> Option<String> {
        Some(match (self.code, ended) {
            (Some(0), _) => return None,
            (None, None) if has_history => return None,
            (Some(code), _) => format!("its commands failed with code {code}"),
            (None, None) => "its commands had not ended when the time was up".to_owned(),
            (None, Some(Stop::Outcome(outcome))) => format!("it ended by itself: {outcome:?}"),
            (None, Some(stop)) => format!("it ended by itself: {stop:?}"),
        })
    }
}

/// The liveness check: returns the nodes whose clients got no response in the last fifth of the
/// run, each with a message. It applies only if the last third was free of faults.
pub(crate) fn find_unresponsive_nodes(
    clients: &ClientHistory,
    schedule: &Schedule,
    length: u64,
) -> Vec<(usize, String)> {
    let mut ends = schedule
        .0
        .iter()
        .map(|scheduled| scheduled.scope().during.end);
    if ends.any(|end| end > length / 3 * 2) {
        return Vec::new();
    }
    let unresponsive = clients
        .last_responses()
        .into_iter()
        .filter_map(|(node, at)| {
            let at = at.unwrap_or(0);
            let seconds = Duration::from_nanos(at).as_secs_f64();
            let text = format!("n{node}: its clients have no answers after {seconds:.3} s");
            (at < length / 5 * 4).then_some((node, text))
        });
    unresponsive.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_node_is_reported() {
        let mut clients = ClientHistory::default();
        for (node, at) in [(0, 1), (1, 1), (0, 9)] {
            clients
                .parse_line(node, at * 100, ":invoke read x")
                .unwrap();
            clients.parse_line(node, at * 100 + 50, ":ok nil").unwrap();
        }
        clients.parse_line(1, 950, ":invoke read x").unwrap();
        let unresponsive =
            |faults| find_unresponsive_nodes(&clients, &Schedule::parse(faults).unwrap(), 1000);
        assert_eq!(
            unresponsive(""),
            [(
                1,
                "n1: its clients have no answers after 0.000 s".to_owned()
            )]
        );
        // A node that stays partitioned is not expected to respond.
        assert!(unresponsive("cut n1 @0+9").is_empty());
    }
}

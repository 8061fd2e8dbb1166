//! The watermark of a cycle, which must not overtake the records that are still in it.
//!
//! Each batch in a cycle has an *entry time*: the watermark at which its records, or those that
//! they stem from, entered the cycle. The tasks find the earliest entry time in rounds. In a round,
//! each task sends a *report* to all tasks: the minimum of its input watermark and the entry times
//! of the batches that it has fed back since its previous report. The minimum of a round's reports
//! is the cycle's watermark. This is Mattern's global virtual time, for FIFO channels.
//!
//! Nothing earlier can arrive once a task has all reports of a round. A batch that follows a report
//! stems from later input, or from a batch that arrived after its receiver's report. That one was
//! sent after its sender's previous report, and so the sender's report of this round covers it.
//!
//! Both kinds of times travel on the back edges as watermarks. [`REPORT_FOLLOWS`] announces a
//! report, and any other time is the entry time of the batches after it. Snapshots omit them, so
//! restored batches have the entry time 0.

use std::collections::VecDeque;
use std::ops::Range;

use chandy_lamport::Channel;

use crate::Time;
use crate::body::Emitter;
use crate::body::message::Message;
use crate::time::IDLE;

/// One task's part in finding the watermark of its cycle.
pub(crate) struct CycleTime {
    /// The output channels that lead back into the cycle.
    back_edges: Range<Channel>,
    /// The tasks of the cycle, including this one.
    peers: Vec<Peer>,
    input: InputTime,
    /// The earliest entry time of the batches that were fed back since the last report.
    fed_back: Time,
    /// The input at the last report, unless that report was held back by a batch.
    reported: Option<InputTime>,
    /// Whether the task has sent its report for the current round.
    is_in_round: bool,
    /// The last watermark of the cycle, which may be the idle marker.
    current: Time,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct InputTime {
    watermark: Time,
    /// The marker for idleness or the end of input, while it applies.
    marker: Option<Time>,
}

#[derive(Clone, Default)]
struct Peer {
    sent_entry_time: Time,
    received_entry_time: Time,
    expects_report: bool,
    /// The peer's reports of the current round and the next.
    reports: VecDeque<Time>,
}

impl CycleTime {
    pub(crate) fn new(back_edges: Range<Channel>) -> Self {
        Self {
            peers: vec![Peer::default(); back_edges.len()],
            back_edges,
            input: InputTime::default(),
            // The first report covers the batches that a snapshot has restored.
            fed_back: 0,
            reported: Some(InputTime::default()),
            is_in_round: false,
            current: 0,
        }
    }

    /// Notes a watermark of the forward inputs.
    pub(crate) fn advance_input(&mut self, time: Time) {
        self.input.marker = (time >= IDLE).then_some(time);
        if time < IDLE {
            self.input.watermark = time;
        }
    }

    /// Notes a time that the task `peer` has sent on its back edge.
    pub(crate) fn receive(&mut self, peer: usize, time: Time) {
        let peer = &mut self.peers[peer];
        if std::mem::take(&mut peer.expects_report) {
            peer.reports.push_back(time);
        } else if time == REPORT_FOLLOWS {
            peer.expects_report = true;
        } else {
            peer.received_entry_time = time;
        }
    }

    /// Passes the entry time of a batch from `peer`, or from a forward input, on to the batches
    /// that it has caused. Those are the messages in `out` from the index `first`.
    pub(crate) fn note_feedback(&mut self, peer: Option<usize>, first: usize, out: &mut Emitter) {
        let time = peer.map_or(self.input.watermark, |peer| {
            self.peers[peer].received_entry_time
        });
        for (to, message) in out.sends.split_off(first) {
            if self.back_edges.contains(&to) {
                self.fed_back = self.fed_back.min(time);
                let peer = &mut self.peers[to - self.back_edges.start];
                if std::mem::replace(&mut peer.sent_entry_time, time) != time {
                    out.send(to, Message::Watermark(time));
                }
            }
            out.send(to, message);
        }
    }

    /// Ends the round if it is complete, and sends a report if one is due. Returns the new
    /// watermarks of the cycle, of which the second is a marker.
    pub(crate) fn step(&mut self, out: &mut Emitter) -> impl Iterator<Item = Time> + use<> {
        let watermarks = self.end_round();
        let has_begun = self.peers.iter().any(|peer| !peer.reports.is_empty());
        // Rounds stop when they can bring nothing new, or the job would never become idle.
        if !self.is_in_round && (has_begun || self.reported != Some(self.input)) {
            let own = self.input.marker.unwrap_or(self.input.watermark);
            let fed_back = std::mem::replace(&mut self.fed_back, Time::MAX);
            self.reported = (fed_back >= own).then_some(self.input);
            self.is_in_round = true;
            for to in self.back_edges.clone() {
                out.send(to, Message::Watermark(REPORT_FOLLOWS));
                out.send(to, Message::Watermark(own.min(fed_back)));
            }
        }
        watermarks.into_iter().flatten()
    }

    fn end_round(&mut self) -> [Option<Time>; 2] {
        if self.peers.iter().any(|peer| peer.reports.is_empty()) {
            return [None; 2];
        }
        self.is_in_round = false;
        let reports = self.peers.iter_mut();
        let time = reports.filter_map(|peer| peer.reports.pop_front()).min();
        let time = time.unwrap_or_default();
        let is_new = time > self.current || self.current == IDLE;
        if !is_new {
            return [None; 2];
        }
        self.current = time;
        // The input may have become idle before any report had its last watermark.
        let last = self.reported.filter(|_| time == IDLE);
        [last.map(|input| input.watermark), Some(time)]
    }
}

const REPORT_FOLLOWS: Time = Time::MAX;

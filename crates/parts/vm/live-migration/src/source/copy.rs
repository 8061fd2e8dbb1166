//! Sends guest memory in pre-copy rounds and during post-copy, limiting the number of pages in
//! transit.

use super::{Link, Source, SourceAction, SourcePhase, VmmRequest};
use crate::convergence::{Decision, Round, decide, predict_downtime};
use crate::{Batch, Failure, LinkError, PageRange, PageSet, PostCopy};

impl Source {
    /// Emits all actions that the current phase and send window allow.
    pub(super) fn make_progress(&mut self, now: u64, out: &mut Vec<SourceAction>) {
        let idle = self.left.is_empty() && self.in_flight.is_empty();
        if self.phase == SourcePhase::Serving && idle {
            self.phase = SourcePhase::Done;
            out.push(SourceAction::Finished(Ok(())));
        }
        if self.link != Link::Up || self.asked.is_some() {
            return;
        }
        match self.phase {
            SourcePhase::Live => self.copy_live(now, out),
            SourcePhase::Switching { post_copy: false } => self.fill_window(out),
            SourcePhase::Serving => self.push_pages(out),
            _ => {}
        }
    }

    fn copy_live(&mut self, now: u64, out: &mut Vec<SourceAction>) {
        if self.config.live_rounds == 0 {
            return self.request_pause(self.config.post_copy == PostCopy::Always, out);
        }
        if self.post_copy_now {
            // Pages in transit must arrive first: only one version of a page may be on the wire.
            if self.in_flight.is_empty() {
                self.request_pause(true, out);
            }
            return;
        }
        if self.preparation.switchover_deadline().is_some() {
            return;
        }
        self.fill_window(out);
        if self.left.is_empty() && self.in_flight.is_empty() {
            self.round.time = now.saturating_sub(self.round_began);
            self.asked = Some(VmmRequest::Dirty);
            out.push(SourceAction::ReadDirty);
        }
    }

    pub(super) fn begin_round(&mut self, now: u64, out: &mut Vec<SourceAction>) {
        if self.config.live_rounds > 0 && !self.tracking {
            self.tracking = true;
            out.push(SourceAction::TrackDirty);
        }
        self.round = Round {
            // Keep the round number, so that a round interrupted by a lost connection is continued.
            number: self.round.number.max(1),
            ..Round::default()
        };
        self.round_began = now;
        self.cursor = 0;
    }

    /// Ends a round in which all pages were sent. The pages in `dirty` must be sent again.
    pub(super) fn finish_round(&mut self, dirty: &PageSet, now: u64, out: &mut Vec<SourceAction>) {
        self.left.union_with(dirty);
        if self.asked != Some(VmmRequest::Dirty) {
            return;
        }
        self.asked = None;
        let in_vain = std::mem::take(&mut self.is_request_stale);
        if in_vain || self.phase != SourcePhase::Live {
            return;
        }
        self.round.left = self.left.len();
        self.round.downtime = predict_downtime(
            &self.config,
            &self.round,
            self.layout.page_size,
            self.round_trip,
        );
        out.push(SourceAction::Report(self.round));
        match decide(&self.config, &self.round, self.throttle) {
            Decision::StopAndCopy if self.preparation.delay_switchover(now) => return,
            Decision::StopAndCopy => return self.request_pause(false, out),
            Decision::PostCopy => return self.request_pause(true, out),
            Decision::Fail => return self.fail(Failure::NotConverging, out),
            Decision::Throttle(throttle) => {
                self.throttle = throttle;
                out.push(SourceAction::Throttle(throttle));
            }
            Decision::Continue => {}
        }
        self.round.number += 1;
        self.begin_round(now, out);
    }

    /// Sends pages in order until the window is full.
    fn fill_window(&mut self, out: &mut Vec<SourceAction>) {
        let config = &self.config;
        let (batch, window) = (config.batch_pages, config.window_pages);
        while !self.left.is_empty() && self.pages_in_flight + batch <= window {
            let mut pages = self.take_priority_pages(batch);
            if pages.is_empty() {
                pages = self.left.take_from(self.cursor, batch);
                if pages.is_empty() {
                    pages = self.left.take_from(0, batch);
                }
                self.cursor = pages.last().map_or(0, |range| range.end());
            }
            let channel = u16::try_from(self.next_batch % u32::from(self.channels)).unwrap_or(0);
            self.send(channel, pages, self.round.number > 1, out);
        }
    }

    /// Takes the prioritized pages that have not been sent yet.
    fn take_priority_pages(&mut self, most: u32) -> Vec<PageRange> {
        let mut pages = Vec::new();
        while pages.is_empty() && !self.first.is_empty() {
            let first = self.first.take_from(0, most);
            for page in first.into_iter().flat_map(PageRange::pages) {
                if self.left.remove(page) {
                    PageRange::append(&mut pages, page);
                }
            }
        }
        pages
    }

    /// Pushes unrequested pages during post-copy. If there are several channels, channel 0 is left
    /// free for requested pages.
    fn push_pages(&mut self, out: &mut Vec<SourceAction>) {
        let config = &self.config;
        let (batch, window) = (config.push_batch_pages, config.push_window_pages);
        while !self.left.is_empty() && self.pages_in_flight + batch <= window {
            let pages = self.prepager.take(&mut self.left, batch);
            let others = u32::from(self.channels - 1).max(1);
            let channel = (self.next_batch % others + 1) % u32::from(self.channels);
            self.send(u16::try_from(channel).unwrap_or(0), pages, false, out);
        }
    }

    /// Handles a request for `page`, which is sent immediately even if the window is full.
    pub(super) fn on_page_request(&mut self, page: u64, out: &mut Vec<SourceAction>) {
        let paused = SourcePhase::Switching { post_copy: true };
        let serves = self.phase == paused
            || matches!(self.phase, SourcePhase::Committed | SourcePhase::Serving);
        if serves && self.link == Link::Up {
            let pages = self.prepager.ask(page, &mut self.left);
            if !pages.is_empty() {
                self.send(0, pages, false, out);
            }
        }
    }

    fn send(
        &mut self,
        channel: u16,
        pages: Vec<PageRange>,
        delta: bool,
        out: &mut Vec<SourceAction>,
    ) {
        let count = pages.iter().map(|range| range.count).sum::<u32>();
        self.pages_in_flight += count;
        self.sent += u64::from(count);
        self.round.pages += u64::from(count);
        let number = self.next_batch;
        self.next_batch = number.wrapping_add(1);
        self.in_flight.insert(number, pages.clone());
        let batch = Batch {
            number,
            pages,
            delta,
        };
        out.push(SourceAction::SendPages { channel, batch });
    }

    pub(super) fn on_batch_acknowledged(
        &mut self,
        batch: u32,
        bytes: u32,
    ) -> Result<(), LinkError> {
        let pages = self
            .in_flight
            .remove(&batch)
            .ok_or(LinkError::Batch(batch))?;
        self.pages_in_flight -= pages.iter().map(|range| range.count).sum::<u32>();
        self.round.bytes += u64::from(bytes);
        Ok(())
    }
}

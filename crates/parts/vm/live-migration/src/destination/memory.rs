//! Handles received page batches and the guest's faults on missing pages.

use super::{Destination, DestinationAction, DestinationPhase, Writing};
use crate::{LinkError, Message, PageRange};

impl Destination {
    pub(super) fn handle_pages(
        &mut self,
        batch: u32,
        writing: Writing,
        out: &mut Vec<DestinationAction>,
    ) -> Result<(), LinkError> {
        if self.writing.contains_key(&batch) {
            return Err(LinkError::Batch(batch));
        }
        if let DestinationPhase::Failed(_) = self.phase {
            return Ok(());
        }
        let replace = self.phase != DestinationPhase::Running;
        let pages = if replace {
            writing.pages.clone()
        } else {
            self.only_missing(&writing.pages)
        };
        self.writing.insert(batch, writing);
        out.push(DestinationAction::Write {
            epoch: self.epoch,
            batch,
            pages,
            replace,
        });
        Ok(())
    }

    /// Filters `pages` down to those that are still missing. The guest may have modified the
    /// others, so they must not be overwritten.
    fn only_missing(&self, pages: &[PageRange]) -> Vec<PageRange> {
        let mut missing = Vec::new();
        pages
            .iter()
            .flat_map(|range| range.pages())
            .filter(|&page| self.missing.contains(page))
            .for_each(|page| PageRange::append(&mut missing, page));
        missing
    }

    pub(super) fn on_batch_written(&mut self, batch: u32, out: &mut Vec<DestinationAction>) {
        let Some(Writing { pages, bytes }) = self.writing.remove(&batch) else {
            return;
        };
        self.has_pages = true;
        for range in pages {
            self.written += u64::from(range.count);
            if !self.missing.is_empty() {
                self.missing.remove_range(range);
            }
            if !self.awaited.is_empty() {
                self.awaited.retain(|page| !range.pages().contains(page));
            }
        }
        if self.connected {
            out.push(DestinationAction::Send(Message::Ack { batch, bytes }));
        }
        if let Err(error) = self.load_devices_if_ready(out) {
            self.close(error, out);
        }
    }

    /// Discards the pages that the source has listed as missing. Faults that are still pending from
    /// an earlier device load are handled again.
    pub(super) fn discard_missing_pages(&mut self, out: &mut Vec<DestinationAction>) {
        if !self.missing.is_empty() {
            out.push(DestinationAction::Discard);
        }
        for page in std::mem::take(&mut self.awaited) {
            self.on_page_fault(page, out);
        }
    }

    pub(super) fn on_page_fault(&mut self, page: u64, out: &mut Vec<DestinationAction>) {
        if !self.missing.contains(page) {
            out.push(DestinationAction::Wake(page));
        } else if self.awaited.insert(page) && self.connected {
            out.push(DestinationAction::Send(Message::Request(page)));
        }
    }
}

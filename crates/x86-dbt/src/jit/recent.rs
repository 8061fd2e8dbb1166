//! Finds translated code that has run recently.
//!
//! Translated code has no execution counters. Instead, recording unchains all units and flushes the
//! jump caches, so that each unit passes through the run loop the next time it runs.

use super::pretranslate::HotCode;
use crate::codegen::unit::UnitId;
use crate::exec::code_cache::Translator;
use crate::exec::views::Jit;
use crate::memory::frame::Frame;

impl Jit {
    /// Starts recording which code runs, for [`recent_code`](Self::recent_code). This delays the
    /// guest once by a few milliseconds, but does not change its behaviour.
    pub fn record_recent_code(&mut self) {
        self.0.translator.start_recording(&mut self.0.tlb.frame);
    }

    /// Returns the subset of [`hot_code`](Self::hot_code) that has run since
    /// [`record_recent_code`](Self::record_recent_code), or all of it if that was never called.
    #[must_use]
    pub fn recent_code(&self) -> HotCode {
        self.0.hot_code_of(|unit| unit.is_recent)
    }
}

impl Translator {
    fn start_recording(&mut self, frame: &mut Frame) {
        for number in 0..self.units.len() {
            let unit = &mut self.units[number];
            unit.is_recent = false;
            frame.invalidate_jump(unit.mode.index(), unit.block.entry());
            self.unchain(UnitId(number as u32));
        }
        frame.flush_return_caches(u32::MAX);
        // Make the next `chain_all` revisit every link.
        self.units_at_last_chaining = 0;
    }
}

//! Finds translated code that has run recently.
//!
//! Translated code goes from unit to unit and counts nothing. So all links and caches between units
//! are cleared once, and each unit is looked up again when it is next reached.

use super::ahead::HotCode;
use crate::codegen::unit::UnitId;
use crate::exec::code_cache::Translator;
use crate::exec::views::Jit;
use crate::memory::frame::Frame;

impl Jit {
    /// Starts to record the code that runs, for [`recent_code`](Self::recent_code). The guest's
    /// behaviour is unchanged; it is delayed once by a few milliseconds.
    pub fn record_recent_code(&mut self) {
        self.0.translator.watch(&mut self.0.tlb.frame);
    }

    /// Of the code that is [translated](Self::hot_code) here, the part that has run since
    /// [`record_recent_code`](Self::record_recent_code): a few thousand blocks, while tens of
    /// thousands once ran often. Without such a call, all of it.
    #[must_use]
    pub fn recent_code(&self) -> HotCode {
        self.0.hot_code_of(|unit| unit.is_recent)
    }
}

impl Translator {
    fn watch(&mut self, frame: &mut Frame) {
        for number in 0..self.units.len() {
            let unit = &mut self.units[number];
            unit.is_recent = false;
            frame.forget_jump(unit.mode.index(), unit.block.entry());
            self.unchain(UnitId(number as u32));
        }
        frame.forget_returns(u32::MAX);
        // New units can be chained immediately.
        self.all_chained = 0;
        self.steady_state.postpone();
    }
}

//! The second translation tier. The few units that take most of the time are retranslated as traces
//! (`block::trace`). Their memory accesses get pins, which are address translations cached per
//! access.
//!
//! Translated code has no execution counters. Instead, the unit at which the budget expires is
//! sampled, as by a profiler. A pin speculates that an access stays in one range of contiguous
//! pages, and is disabled if it keeps missing.

use std::rc::Rc;

use crate::codegen::pin::HotPins;
use crate::codegen::unit::Mode;
use crate::exec::Cpu;
use crate::exec::block::Block;
use crate::memory::layout::{HOT_UNITS, PIN_GROUP};

/// Size of the sampling window. A block is hot if it appears [`HOT_SAMPLES`] times in the window.
const WINDOW_SAMPLES: usize = 64;
const HOT_SAMPLES: usize = 3;
/// A hot unit can be evicted after this many samples without a hit. This bounds retranslation.
const IDLE_SAMPLES: u64 = 2048;
/// A pin (an address translation cached for one access) costs more than it saves if it misses more
/// than once in this many instructions.
const INSTRUCTIONS_PER_MISS: u64 = 16_384;
/// A pin is disabled when its penalty reaches this value. Each sampling interval adds 1 if the pin
/// missed too often, and subtracts 1 otherwise.
const PENALTY_MAX: u8 = 4;
/// Number of instructions between the checks whether the jump caches should get huge pages.
const HUGE_PAGE_INTERVAL: u64 = 1 << 27;

pub(crate) struct HotUnits {
    /// Whether the next block to run should be recorded as a sample.
    pub(crate) is_sample_due: bool,
    /// The instruction count at the latest sample.
    sampled_at: u64,
    samples: u64,
    /// The linear addresses of the latest samples.
    history: [Option<u64>; WINDOW_SAMPLES],
    /// Indexed by [`HotPins::group`].
    units: [Option<HotUnit>; HOT_UNITS],
}

impl Default for HotUnits {
    fn default() -> Self {
        Self {
            is_sample_due: false,
            sampled_at: 0,
            samples: 0,
            history: [None; WINDOW_SAMPLES],
            units: [const { None }; HOT_UNITS],
        }
    }
}

struct HotUnit {
    block: Rc<Block>,
    mode: Mode,
    pins: HotPins,
    penalties: [u8; PIN_GROUP],
    latest_sample: u64,
}

impl HotUnit {
    fn is_translation_of(&self, block: &Block, mode: Mode) -> bool {
        std::ptr::eq(&*self.block, block) && self.mode == mode
    }
}

impl HotUnits {
    /// Returns the pins (per-access cached address translations) of `block`, if it is in the second
    /// tier.
    pub(crate) fn pins(&self, block: &Block, mode: Mode) -> Option<HotPins> {
        let mut units = self.units.iter().flatten();
        Some(units.find(|unit| unit.is_translation_of(block, mode))?.pins)
    }

    /// Schedules a sample if one is due. Call this when translated code has used up its budget. The
    /// sampling interval is 2^17 instructions by default, and is shorter for a lower translation
    /// `threshold`.
    pub(crate) fn budget_ended(&mut self, ticks: u64, threshold: u32) {
        let interval = 2 * u64::from(threshold.min(16)).pow(4);
        self.is_sample_due = ticks.wrapping_sub(self.sampled_at) >= interval;
    }

    /// Records a sample. If `block` has just become hot, returns the index of a free pin group for
    /// it.
    fn record(&mut self, block: &Block, mode: Mode) -> Option<usize> {
        self.samples += 1;
        let (now, address) = (self.samples, Some(block.linear()));
        self.history[now as usize % WINDOW_SAMPLES] = address;
        let mut units = self.units.iter_mut().flatten();
        if let Some(unit) = units.find(|unit| unit.is_translation_of(block, mode)) {
            unit.latest_sample = now;
            return None;
        }
        if self.history.iter().filter(|&&it| it == address).count() < HOT_SAMPLES {
            return None;
        }
        // Forget the block's samples, so that it starts from zero if it cannot be promoted now.
        self.history = self.history.map(|it| it.filter(|_| it != address));
        let is_idle = |it: &HotUnit| !it.block.is_valid() || now - it.latest_sample > IDLE_SAMPLES;
        (self.units.iter()).position(|unit| unit.as_ref().is_none_or(is_idle))
    }
}

impl Cpu {
    /// Records a sample for `block` and promotes the block if it is hot. Returns `true` if the
    /// block may have been replaced. Must not be called while translated code is running.
    pub(crate) fn sample(&mut self, block: &Rc<Block>, mode: Option<Mode>) -> bool {
        let hot = &mut self.translator.hot_units;
        hot.is_sample_due = false;
        let previous = std::mem::replace(&mut hot.sampled_at, self.ticks);
        if previous / HUGE_PAGE_INTERVAL != self.ticks / HUGE_PAGE_INTERVAL {
            self.tlb.frame.use_huge_pages_if_busy();
        }
        let interval = self.ticks.wrapping_sub(previous);
        for group in 0..HOT_UNITS {
            self.adapt_pins(group, interval);
        }
        let Some(mode) = mode.filter(|&mode| !mode.is_16_or_32_bit() && block.unit(mode).is_some())
        else {
            return false;
        };
        let group = self.translator.hot_units.record(block, mode);
        let Some(group) = group.filter(|_| !self.is_block_observed(block)) else {
            return false;
        };
        let block = match self.extend_to_trace(block) {
            Some(trace) => trace,
            None if block.has_unpinned_access() => Rc::clone(block),
            // Retranslation would produce the same code and only move it away from its predecessor.
            None => return false,
        };
        // The pin group's previous owner must stop using it.
        self.retranslate(group);
        let hot = &mut self.translator.hot_units;
        hot.units[group] = Some(HotUnit {
            block,
            mode,
            pins: HotPins {
                group: group as u8,
                disabled: 0,
            },
            penalties: [0; PIN_GROUP],
            latest_sample: hot.samples,
        });
        self.retranslate(group);
        true
    }

    /// Adapts the pins of `group` to their misses during the last `interval` instructions. A pin
    /// that missed gets a wider address range, and a pin that keeps missing is disabled.
    fn adapt_pins(&mut self, group: usize, interval: u64) {
        let Some(unit) = &mut self.translator.hot_units.units[group] else {
            return;
        };
        let (frame, before) = (&mut self.tlb.frame, unit.pins);
        for (site, penalty) in unit.penalties.iter_mut().enumerate() {
            let pin = group * PIN_GROUP + site;
            let misses = std::mem::take(&mut frame.header().pin_misses[pin]);
            // Ignore a single miss, which is expected after a TLB flush.
            if misses > 1 {
                frame.widen_pin(unit.mode.bank().into(), pin);
            }
            *penalty = match misses > 1 + interval / INSTRUCTIONS_PER_MISS {
                true => penalty.saturating_add(1),
                false => penalty.saturating_sub(1),
            };
            unit.pins.disabled |= u8::from(*penalty >= PENALTY_MAX) << site;
        }
        if unit.pins != before {
            self.retranslate(group);
        }
    }

    /// Drops the translation of the block that owns `group`, because its pins change.
    fn retranslate(&mut self, group: usize) {
        let hot = self.translator.hot_units.units[group].as_ref();
        if let Some(unit) = hot.and_then(|hot| hot.block.unit(hot.mode)) {
            self.translator.detach(&mut self.tlb.frame, unit);
        }
    }
}

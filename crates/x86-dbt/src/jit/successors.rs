//! Translates the code that the guest reaches next together with a block: the translations follow
//! each other in memory as they do in time, without a jump between them.

use std::rc::Rc;

use crate::codegen::unit::{Mode, UnitId};
use crate::exec::Cpu;
use crate::exec::block::Block;
use crate::exec::code_cache::Translator;

/// Maximum number of units that are translated together: the guest waits for them.
const UNITS_MAX: usize = 16;
/// A successor block is translated once it has reached the usual threshold divided by this value.
const THRESHOLD_DIVISOR: u32 = 2;

impl Cpu {
    /// Call after `unit` was placed: translates the code to which it leads, if that has no
    /// translation and has run often, and places it behind. Returns whether `unit` still exists:
    /// this adds blocks, and if there are too many, all are dropped.
    pub(super) fn translate_successors(
        &mut self,
        unit: UnitId,
        mode: Mode,
        threshold: u32,
    ) -> bool {
        let resets = self.translator.stats.resets;
        let mut latest = Some(unit);
        for _ in 1..UNITS_MAX {
            latest = latest
                .and_then(|unit| self.translate_next(unit, mode, threshold / THRESHOLD_DIVISOR));
        }
        self.translator.stats.resets == resets
    }

    /// One step of `translate_successors`: translates a successor of `unit` and returns it.
    fn translate_next(&mut self, unit: UnitId, mode: Mode, runs: u32) -> Option<UnitId> {
        let resets = self.translator.stats.resets;
        let (link, block) = self.next_block(unit, mode, runs)?;
        if !self.can_translate(&block, mode) || self.translator.stats.resets != resets {
            return None;
        }
        let next = self.place(&block, (mode, false), self.fetch_bank())?;
        self.translator.chain_link(link, next);
        Some(next)
    }

    /// The link at the end of `unit`, and the block to which it leads, if that has run at least
    /// `runs` times and is not translated.
    fn next_block(&mut self, unit: UnitId, mode: Mode, runs: u32) -> Option<(u32, Rc<Block>)> {
        let (link, distance) = self.translator.last_link(unit)?;
        let from = Rc::clone(&self.translator.units[unit.0 as usize].block);
        let block = self.known_from(&from, distance)?;
        if block.unit(mode).is_some() || block.runs() < runs {
            return None;
        }
        if block.is_loaded {
            return Some((link, block));
        }
        let block = self.lengthen(&block).unwrap_or(block);
        let block = self.shorten(&block).unwrap_or(block);
        let joined = self.join_next(&block, mode, runs);
        Some((link, joined.unwrap_or(block)))
    }
}

impl Translator {
    /// The link at the end of the latest unit's hot part, and the distance of its target from the
    /// unit's start.
    fn last_link(&self, latest: UnitId) -> Option<(u32, u64)> {
        let links = self.links.iter().enumerate().rev();
        let mut its = links.take_while(|(_, link)| link.from == latest);
        let (number, link) = its.find(|&(number, _)| self.code.ends_with(latest, number as u32))?;
        Some((number as u32, link.distance))
    }
}

//! The cache of translated code, and the state that translated code shares with the interpreter.
//!
//! A unit is the translation of one block. The `jit` module adds units to the cache and runs them.
//! The interpreter invalidates the cache and the shared state.

pub(crate) mod cache;
mod frame_sync;
mod hot_units;
mod input;
pub(crate) mod links;
mod placement;
pub(crate) mod profiling;
mod relocation;
#[cfg(debug_assertions)]
mod relocation_check;
pub(crate) mod unit;

use std::ops::AddAssign;

use super::Cpu;
pub(crate) use cache::Translator;

/// Number of times that a block is interpreted before it is translated.
const THRESHOLD: u32 = 16;
/// Minimum number of times that a block is interpreted at a new linear address before it is
/// translated there. Much of a shared library runs only once per process.
const ALIAS_THRESHOLD: u32 = 4;

/// Event counters of the translator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TranslatorCounters {
    /// Blocks translated.
    pub units: u64,
    /// Guest instructions in translated blocks.
    pub instructions: u64,
    /// Instructions in translated blocks that are left to the interpreter.
    pub left_to_interpreter: u64,
    /// Bytes of host code generated.
    pub code_bytes: u64,
    /// Number of times that the run loop entered translated code.
    pub entries: u64,
    /// Instructions for which translated code fell back to the interpreter at run time.
    pub simulated: u64,
    /// Interpreter fallbacks for instructions that the translator does not support.
    pub simulated_untranslated: u64,
    /// Interpreter fallbacks for instructions that accessed a device or wrote to a code page.
    /// Fallbacks counted neither here nor in `simulated_untranslated` were caused by a TLB miss or
    /// a fault.
    pub simulated_trapped: u64,
    /// Calls of the interpreter that executed several instructions.
    pub clusters: u64,
    /// Instructions that trapped so often that they were left to the interpreter.
    pub adapted: u64,
    /// Instructions that were translated again because they no longer trapped.
    pub cooled: u64,
    /// Links chained.
    pub chained: u64,
    /// Number of code cache flushes, for example because the cache was full.
    pub resets: u64,
}

impl AddAssign for TranslatorCounters {
    /// Adds the counters of another translator.
    fn add_assign(&mut self, other: Self) {
        self.units += other.units;
        self.instructions += other.instructions;
        self.left_to_interpreter += other.left_to_interpreter;
        self.code_bytes += other.code_bytes;
        self.entries += other.entries;
        self.simulated += other.simulated;
        self.simulated_untranslated += other.simulated_untranslated;
        self.simulated_trapped += other.simulated_trapped;
        self.clusters += other.clusters;
        self.adapted += other.adapted;
        self.cooled += other.cooled;
        self.chained += other.chained;
        self.resets += other.resets;
    }
}

impl Cpu {
    pub(crate) fn flush_translations(&mut self) {
        self.translator.reset(&mut self.tlb.frame);
        self.tlb.clear_fetch_pages();
    }
}

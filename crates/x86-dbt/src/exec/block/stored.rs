//! Creates blocks from the [store](crate::store). The store supplies their boundaries and branch
//! profiles, so they need no warm-up in the interpreter.

use std::rc::Rc;

use super::{Block, Key, Ops, entry};
use crate::codegen::lowered::LinkKind;
use crate::exec::Cpu;
use crate::store::record::Query;

impl Cpu {
    /// Returns whether the code at `linear` is loaded from the store and added to it.
    pub(crate) fn uses_store(&self, linear: u64) -> bool {
        self.translator.store.is_some()
            && !self.translator.counts_edges
            && !self.translator.has_unaligned_pages
            && !self.is_page_observed(linear)
    }

    /// Loads the block at `key` from the store. Its host code is kept in `Translator::loaded` until
    /// it is installed.
    pub(super) fn load_block(&mut self, key: Key) -> Option<Rc<Block>> {
        if !self.uses_store(key.linear) {
            return None;
        }
        let (mode, rip) = (self.translation_mode()?, key.rip());
        let translator = &mut self.translator;
        let is_unshared = translator.has_pending_link(entry(key.base, rip), LinkKind::Unshared);
        let query = Query {
            page: self.ram.page(key.gpa)?,
            offset: key.offset(),
            rip,
            translation_key: translator.translation_key(mode, is_unshared),
        };
        let file = translator.store.as_ref()?.file();
        let (ops, generated) = file.find(query.key(), &mut translator.record, |record| {
            let (source, generated) = query.decode(record).filter(|it| it.0.is_on(query.page))?;
            let ops = Ops::stored(
                &source,
                (key.linear, key.code_bits),
                self.cpuid.vendor(),
                &mut self.native,
            )?;
            Some((ops, generated))
        })?;
        let block = Rc::new(Block {
            is_loaded: true,
            ..Block::with_ops(self.blocks.page_and_offset(key), ops, None)
        });
        // Set the count above every threshold, so that the block is not extended or trimmed again.
        block.execution_count.set(u32::MAX);
        block.trapping.set(generated.profile.trapping);
        block.taken_branches.set(generated.profile.taken);
        block.is_call_target.set(generated.profile.is_call_target);
        self.stats.blocks_decoded += 1;
        self.insert_block(&block);
        self.translator.loaded = Some((Rc::clone(&block), generated));
        Some(block)
    }
}

//! Blocks that a [store](crate::store) has a translation for. They get its extent and its profile,
//! and are never interpreted to find them.

use std::rc::Rc;

use super::{Block, Key, Ops, entry};
use crate::codegen::lowered::LinkKind;
use crate::exec::Cpu;
use crate::store::record::Query;

impl Cpu {
    pub(crate) fn uses_store(&self) -> bool {
        self.translator.store.is_some() && !self.translator.counts_edges && !self.is_code_noted()
    }

    /// The block at `key`, if a translation for the current mode is stored. The translator keeps
    /// that for its next placement.
    pub(super) fn load_block(&mut self, key: Key) -> Option<Rc<Block>> {
        if !self.uses_store() {
            return None;
        }
        let (mode, rip) = (self.translation_mode()?, key.rip());
        let translator = &mut self.translator;
        let is_unshared = translator.has_pending_link(entry(key.base, rip), LinkKind::Unshared);
        let query = Query {
            page: self.ram.page(key.gpa)?,
            offset: key.offset(),
            rip,
            conditions: translator.conditions(mode, is_unshared),
        };
        let file = translator.store.as_ref()?.file();
        let (ops, generated) = file.find(query.key(), &mut translator.record, |record| {
            let (source, generated) = query.decode(record).filter(|it| it.0.is_on(query.page))?;
            let ops = Ops::stored(&source, (key.linear, key.code_bits), &mut self.native)?;
            Some((ops, generated))
        })?;
        let block = Rc::new(Block {
            is_loaded: true,
            ..Block::with_ops(self.blocks.place(key), ops, None)
        });
        // Beyond any threshold, so that the block is neither shortened nor joined again.
        block.heat.set(u32::MAX);
        block.trapping.set(generated.profile.trapping);
        block.left_after.set(generated.profile.taken);
        block.is_called.set(generated.profile.is_called);
        self.stats.blocks_decoded += 1;
        self.keep(&block);
        self.translator.loaded = Some((Rc::clone(&block), generated));
        Some(block)
    }
}

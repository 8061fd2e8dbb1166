//! Blocks that a [store](crate::store) has a translation for. They get its extent and its profile,
//! and are never interpreted to find them.

use std::rc::Rc;

use x86_native::NativeUnit;

use super::{Block, Key, OPS_MAX, entry};
use crate::codegen::lowered::LinkKind;
use crate::exec::op::Op;
use crate::exec::{Cpu, decode};
use crate::store::record::{Query, Source};

impl Block {
    /// The block's code as it is stored. It must lie on one page.
    pub(crate) fn source(&self) -> Source<'_> {
        Source {
            stretches: self
                .stretches()
                .map(|(at, len)| (at as u16, len as u16))
                .collect(),
            bytes: self.bytes(),
            instructions: self.ops.len() as u8,
        }
    }
}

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
        let (block, generated) = file.find(query.key(), &mut translator.record, |record| {
            let (source, generated) = query.decode(record).filter(|it| it.0.is_on(query.page))?;
            let ops = decode_source(&source, key, &mut self.native, &mut self.blocks.scratch);
            self.blocks.scratch.clear();
            let ops = ops?;
            Some((
                Block::new(self.blocks.place(key), ops, source.bytes, None),
                generated,
            ))
        })?;
        // Beyond any threshold, so that the block is neither shortened nor joined again.
        block.heat.set(u32::MAX);
        block.trapping.set(generated.profile.trapping);
        block.left_after.set(generated.profile.taken);
        block.is_called.set(generated.profile.is_called);
        let block = Rc::new(Block {
            is_loaded: true,
            ..block
        });
        self.stats.blocks_decoded += 1;
        self.keep(&block);
        self.translator.loaded = Some((Rc::clone(&block), generated));
        Some(block)
    }
}

/// The instructions of `source`, if they have its extent. `ops` is an empty buffer.
fn decode_source(
    source: &Source<'_>,
    key: Key,
    native: &mut NativeUnit,
    ops: &mut Vec<Op>,
) -> Option<Rc<[Op]>> {
    if source.stretches.len() > 1 && key.code_bits != 64 {
        return None;
    }
    for (offset, bytes) in source.parts() {
        let first = ops.len();
        decode::block(
            bytes,
            key.linear,
            key.code_bits,
            (OPS_MAX, false),
            native,
            ops,
        );
        let last = ops[first..].last()?;
        if usize::from(last.start) + usize::from(last.len) != bytes.len() {
            return None;
        }
        for op in &mut ops[first..] {
            op.start = op.start.wrapping_add(offset.wrapping_sub(key.offset()));
        }
    }
    (ops.len() == usize::from(source.instructions)).then(|| ops.drain(..).collect())
}

//! A block's instructions, and the bytes that they come from. Those of a [stored](super::stored)
//! block are decoded on first use: most units never call the interpreter.

use std::cell::OnceCell;
use std::ops::Deref;
use std::rc::Rc;

use x86_native::NativeUnit;

use super::OPS_MAX;
use crate::exec::decode;
use crate::exec::op::Op;
use crate::store::record::{Source, Stretches, parts};

#[derive(Clone)]
pub(crate) struct Ops {
    /// Shared by blocks of the same bytes at several linear addresses.
    decoded: OnceCell<Rc<[Op]>>,
    /// Guest RAM may change at any time, so nothing may read the block's code there again: the
    /// translator admits an instruction by its `Op` and emits it from these bytes, and the host's
    /// safety rests on their agreement.
    pub(super) bytes: Box<[u8]>,
    /// Where `bytes` are on the block's first page.
    pub(super) stretches: Stretches,
    /// Bitmap of the instructions whose successor in the block is not adjacent in memory.
    pub(super) joints: u64,
    len: u8,
}

impl Ops {
    /// `ops` were decoded from the start of `bytes`, and begin at page offset `offset`.
    pub(super) fn new(ops: Rc<[Op]>, bytes: &[u8], offset: u16) -> Self {
        let (mut stretches, mut joints, mut length, mut count) = (Stretches::new(), 0_u64, 0, 0);
        for part in ops.chunk_by(|op, next| next.start == op.start.wrapping_add(op.len.into())) {
            let bytes = part.iter().map(|op| u16::from(op.len)).sum();
            stretches.push((offset.wrapping_add(part[0].start), bytes));
            joints |= 1 << count >> 1;
            length += usize::from(bytes);
            count += part.len();
        }
        Self {
            len: count as u8,
            decoded: ops.into(),
            bytes: bytes[..length].into(),
            stretches,
            joints,
        }
    }

    /// The instructions of `source`; `None` if it is inconsistent.
    pub(super) fn stored(
        source: &Source<'_>,
        (linear, bits): (u64, u8),
        native: &mut NativeUnit,
    ) -> Option<Self> {
        let (count, joints) = (usize::from(source.instructions), source.joints);
        let is_valid = (1..=OPS_MAX.min(source.bytes.len())).contains(&count)
            && joints >> (count - 1) == 0
            && joints.count_ones() as usize + 1 == source.stretches.len()
            && (joints == 0 || bits == 64);
        let ops = is_valid.then(|| Self {
            decoded: OnceCell::new(),
            bytes: source.bytes.into(),
            stretches: source.stretches.clone(),
            joints,
            len: source.instructions,
        })?;
        if source.has_native_ops || bits != 64 {
            ops.decoded
                .get_or_init(|| ops.decode(linear, bits, Some(native)));
        }
        Some(ops)
    }

    /// The code as it is stored. It must lie on one page.
    pub(crate) fn source(&self) -> Source<'_> {
        Source {
            stretches: self.stretches.clone(),
            bytes: &self.bytes,
            instructions: self.len,
            joints: self.joints,
            has_native_ops: self
                .if_decoded()
                .is_some_and(|ops| ops.iter().any(|op| op.native.is_some())),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len.into()
    }

    pub(super) fn if_decoded(&self) -> Option<&[Op]> {
        self.decoded.get().map(Rc::as_ref)
    }

    #[inline(never)]
    fn decode(&self, linear: u64, bits: u8, mut native: Option<&mut NativeUnit>) -> Rc<[Op]> {
        let mut ops = Vec::with_capacity(self.len());
        for (offset, bytes) in parts(&self.stretches, &self.bytes) {
            let (first, how) = (ops.len(), (self.len(), false));
            decode::block(bytes, linear, bits, how, native.as_deref_mut(), &mut ops);
            for op in &mut ops[first..] {
                op.start = op
                    .start
                    .wrapping_add(offset.wrapping_sub(self.stretches[0].0));
            }
        }
        // Only a forged record counts more instructions than its bytes have. Those raise #UD.
        while ops.len() < self.len() {
            let start = ops
                .last()
                .map_or(0, |op| op.start.wrapping_add(op.len.into()));
            ops.push(Op {
                start,
                ..decode::undefined()
            });
        }
        ops.into()
    }
}

impl Deref for Ops {
    type Target = [Op];

    #[inline]
    fn deref(&self) -> &[Op] {
        // 64-bit code decodes alike at every address.
        self.decoded.get_or_init(|| self.decode(0, 64, None))
    }
}

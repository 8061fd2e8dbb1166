//! A block's decoded instructions and their raw bytes. A [stored](super::stored) block is decoded
//! on first use, because most translations never call the interpreter.

use std::cell::OnceCell;
use std::ops::Deref;
use std::rc::Rc;

use crate::host::NativeUnit;

use super::OPS_MAX;
use crate::cpu::cpuid::Vendor;
use crate::exec::decode;
use crate::exec::op::Op;
use crate::store::record::{CodeRanges, Source, parts};

#[derive(Clone)]
pub(crate) struct Ops {
    /// The decoded instructions. Copies of a block at different linear addresses share them.
    decoded: OnceCell<Rc<[Op]>>,
    /// A copy of the block's code. Never reread it from guest RAM, which may have changed: the
    /// translator validates each `Op` but emits these bytes, so a mismatch would endanger the host.
    pub(super) bytes: Box<[u8]>,
    /// The ranges that `bytes` occupy, relative to the block's first page.
    pub(super) ranges: CodeRanges,
    /// Bitmap of the instructions whose successor in the block is not adjacent in memory.
    pub(super) followed_jumps: u64,
    /// The vendor whose rules decode `bytes`.
    pub(crate) vendor: Vendor,
    len: u8,
}

impl Ops {
    /// Wraps `ops`, which must have been decoded from the start of `bytes`. `offset` is the page
    /// offset of the first instruction.
    pub(super) fn new(ops: Rc<[Op]>, bytes: &[u8], offset: u16, vendor: Vendor) -> Self {
        let (mut ranges, mut followed_jumps, mut length, mut count) =
            (CodeRanges::new(), 0_u64, 0, 0);
        for part in ops.chunk_by(|op, next| next.start == op.start.wrapping_add(op.len.into())) {
            let bytes = part.iter().map(|op| u16::from(op.len)).sum();
            ranges.push((offset.wrapping_add(part[0].start), bytes));
            // Mark the last instruction of the previous part. The first part has no predecessor,
            // and the shift yields 0 for it.
            followed_jumps |= 1 << count >> 1;
            length += usize::from(bytes);
            count += part.len();
        }
        Self {
            len: count as u8,
            decoded: ops.into(),
            bytes: bytes[..length].into(),
            ranges,
            followed_jumps,
            vendor,
        }
    }

    /// Creates the instructions of a block from the translation store. Returns `None` if `source`
    /// is inconsistent.
    pub(super) fn stored(
        source: &Source<'_>,
        (linear, bits): (u64, u8),
        vendor: Vendor,
        native: &mut NativeUnit,
    ) -> Option<Self> {
        let (count, followed_jumps) = (usize::from(source.instructions), source.followed_jumps);
        let is_valid = (1..=OPS_MAX.min(source.bytes.len())).contains(&count)
            && followed_jumps >> (count - 1) == 0
            && followed_jumps.count_ones() as usize + 1 == source.ranges.len()
            && (followed_jumps == 0 || bits == 64);
        let ops = is_valid.then(|| Self {
            decoded: OnceCell::new(),
            bytes: source.bytes.into(),
            ranges: source.ranges.clone(),
            followed_jumps,
            vendor,
            len: source.instructions,
        })?;
        if source.has_native_ops || bits != 64 {
            ops.decoded
                .get_or_init(|| ops.decode(linear, bits, Some(native)));
        }
        Some(ops)
    }

    /// Returns the code in the format of the translation store. The block must lie within one page.
    pub(crate) fn source(&self) -> Source<'_> {
        Source {
            ranges: self.ranges.clone(),
            bytes: &self.bytes,
            instructions: self.len,
            followed_jumps: self.followed_jumps,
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
        for (offset, bytes) in parts(&self.ranges, &self.bytes) {
            let (first, limits) = (ops.len(), (self.len(), false));
            decode::block(
                bytes,
                linear,
                (bits, self.vendor),
                limits,
                native.as_deref_mut(),
                &mut ops,
            );
            for op in &mut ops[first..] {
                op.start = op.start.wrapping_add(offset.wrapping_sub(self.ranges[0].0));
            }
        }
        // A forged record can claim more instructions than its bytes contain. Pad the block with
        // instructions that raise #UD.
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
        // Decoding 64-bit code does not depend on its address, so any address will do.
        self.decoded.get_or_init(|| self.decode(0, 64, None))
    }
}

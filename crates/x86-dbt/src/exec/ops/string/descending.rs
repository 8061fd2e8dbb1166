//! Bulk execution of REP MOVS with DF set, as used by `memmove` and Linux's decompressor.

use super::{DI, SI};
use crate::cpu::segment::ES;
use crate::exec::Cpu;
use crate::exec::op::Op;
use crate::host::alu::Width;
use crate::memory::layout::Bank;
use crate::memory::pages::PAGE;
use crate::memory::ram::HostPage;
use crate::memory::target::Kind;

impl Cpu {
    /// Copies up to `count` elements at once, if that is equivalent to copying them individually.
    /// Returns the number of elements copied.
    pub(super) fn move_descending<T: Width>(&mut self, op: &Op, count: u64) -> u64 {
        let Some((from, from_end, above)) =
            self.descending_elements::<T>(SI, op.segment, op, Kind::Read)
        else {
            return 0;
        };
        let Some((to, to_end, room)) = self.descending_elements::<T>(DI, ES, op, Kind::Write)
        else {
            return 0;
        };
        let count = count.min(above).min(room);
        let len = count * T::BYTES as u64;
        // If the destination ends inside the source, later iterations read what earlier ones wrote.
        // A bulk copy would give a different result.
        if from == to && to_end < from_end && from_end < to_end + len {
            return 0;
        }
        to.copy_from(to_end - len, from, from_end - len, len as usize);
        self.advance::<T>(SI, op, count);
        self.advance::<T>(DI, op, count);
        count
    }

    /// Locates the element at `segment:register` and returns `(page, end, count)`. `end` is the
    /// page offset just past the element. `count` is the number of elements that can be accessed
    /// downwards without leaving the page or wrapping the address.
    fn descending_elements<T: Width>(
        &mut self,
        register: u8,
        segment: u8,
        op: &Op,
        kind: Kind,
    ) -> Option<(HostPage, u64, u64)> {
        if self.derived.unchecked_segments & (1 << segment) == 0 || self.derived.bank == Bank::Slow
        {
            return None;
        }
        let (offset, size) = (self.address_register(register, op), T::BYTES as u64);
        let linear = self.linear(segment, offset, T::BYTES, kind).ok()?;
        let in_page = linear % PAGE;
        let page = self.cached_page(linear, kind)?;
        let is_in_bounds = in_page + size <= PAGE && offset.checked_add(size)? <= op.address_mask();
        let count = in_page.min(offset) / size + 1;
        is_in_bounds.then_some((page, in_page + size, count))
    }
}

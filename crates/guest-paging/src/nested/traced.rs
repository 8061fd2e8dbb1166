//! Memory traces (page-granular watchpoints) under nested paging.

use alloc::vec::Vec;
use core::cell::RefCell;
use core::ops::Range;

use super::{Mapping, Purpose, StageAccess, StageFault, Structures};
use crate::shadow::Trace;
use crate::x86::AccessKind;
use crate::{Gpa, Observer, TableMemory, WalkError};

/// Adds traces (watchpoints) to a stage's page tables. Traced pages behave as if they were not
/// present or read-only. A large page that contains a trace is reported as 4 KiB pages.
///
/// The page tables themselves are not modified, so removing a trace is cheap. It also means that
/// hardware that walks the tables directly does not see the traces. After adding a trace, the
/// caller must flush the stage's cached translations.
#[derive(Debug)]
pub struct Traced<'s, S> {
    structures: &'s S,
    traces: RefCell<Vec<(Range<Gpa>, Trace)>>,
}

impl<'s, S> Traced<'s, S> {
    /// Wraps `structures`. Initially no pages are traced.
    pub fn new(structures: &'s S) -> Self {
        Self {
            structures,
            traces: RefCell::default(),
        }
    }

    /// Traces every page that overlaps `range`.
    pub fn trace(&self, range: Range<Gpa>, kind: Trace) {
        let pages = page_aligned(&range);
        self.traces.borrow_mut().push((pages, kind));
    }

    /// Removes one matching trace. Returns `false` if no trace matches.
    pub fn untrace(&self, range: &Range<Gpa>, kind: Trace) -> bool {
        let pages = page_aligned(range);
        let mut traces = self.traces.borrow_mut();
        let found = traces
            .iter()
            .position(|trace| *trace == (pages.clone(), kind));
        found.map(|index| traces.swap_remove(index)).is_some()
    }

    /// Returns whether a trace overlaps the page of `2^bits` bytes that contains `input`.
    fn page_has_trace(&self, input: Gpa, bits: u8) -> bool {
        let mask = u64::MAX.unbounded_shl(bits.into());
        let (first, last) = (Gpa(input.0 & mask), Gpa(input.0 | !mask));
        self.traces
            .borrow()
            .iter()
            .any(|(range, _)| range.start <= last && first < range.end)
    }

    fn is_traced(&self, input: Gpa, access: StageAccess) -> bool {
        let writes = access.kind == AccessKind::Write;
        self.traces
            .borrow()
            .iter()
            .any(|(range, kind)| range.contains(&input) && (writes || *kind == Trace::ReadWrite))
    }
}

impl<S: Structures> Structures for Traced<'_, S> {
    fn walk<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        input: Gpa,
        access: StageAccess,
        observer: &mut O,
    ) -> Result<Mapping, WalkError<StageFault, M::Error>> {
        if self.is_traced(input, access) {
            return Err(WalkError::Fault(StageFault::Traced { gpa: input, access }));
        }
        let mut mapping = self
            .structures
            .walk::<M, O, SET_FLAGS>(memory, input, access, observer)?;
        // A TLB that cached the whole large page would bypass the traces within it.
        if self.page_has_trace(input, mapping.inside_bits) {
            mapping.inside_bits = 12;
        }
        Ok(mapping)
    }
}

/// Describes a traced access for use in an error message.
pub(super) fn describe(access: StageAccess) -> &'static str {
    match (access.purpose, access.kind) {
        (Purpose::Table, _) => "an access to a table",
        (_, AccessKind::Read) => "a read",
        (_, AccessKind::Write) => "a write",
        (_, AccessKind::Fetch) => "a fetch",
    }
}

/// Extends `range` to page boundaries. If rounding up the end would overflow, it saturates instead
/// of wrapping to 0.
fn page_aligned(range: &Range<Gpa>) -> Range<Gpa> {
    let end = range.end.0.checked_next_multiple_of(4096);
    Gpa(range.start.0 & !0xfff)..Gpa(end.unwrap_or(u64::MAX))
}

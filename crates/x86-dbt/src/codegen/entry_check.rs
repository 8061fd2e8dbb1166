//! The entry check of a unit: for jumps from code that does not know whether the unit's page is
//! still mapped.

use core::mem::offset_of;
use std::ops::Range;

use super::Few;
use super::emit::*;
use super::split::Split;
use super::unit::{Mode, UnitId};
use crate::memory::layout::{ENTRY_CHECK_FAILED, FETCH_PAGES, Header, PRESENT, UnitPages};

/// Where code is entered, as offsets from its start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entries {
    /// Entry point that checks the page's mapping first. The code before it is the entry for calls.
    pub(crate) checked: usize,
    /// Entry point for code that knows that the page is mapped.
    pub(crate) start: usize,
}

/// The code of `unit`, which starts at `rip`, after an entry check that exits while a page of the
/// unit is absent. The `cold` parts of the body stay cold. Calls in the mode `called` enter before
/// the check, where the return address is recorded.
pub(crate) fn with_entry_check(
    unit: UnitId,
    called: Option<Mode>,
    body: &Code,
    cold: Few<Range<usize>>,
    at: UnitPages,
    rip: u64,
) -> (Split, Entries) {
    let mut code = Code::with_capacity(body.here() + 128);
    if let Some(mode) = called {
        code.pop_return_address(mode);
    }
    let checked = code.here();
    let mut absent = Few::new();
    for fetch_page in [Some(at.first), at.second].into_iter().flatten() {
        code.test8_frame(FETCH_PAGES + fetch_page.index(), PRESENT);
        absent.push(code.jcc(EQUAL));
    }
    let start = code.here();
    code.append(body);
    let here = code.here();
    for fixup in absent {
        code.bind(fixup, here);
    }
    code.store_imm(offset_of!(Header, link), ENTRY_CHECK_FAILED + unit.0);
    code.mov_exit(S0, rip);
    code.jump_frame(offset_of!(Header, exit));
    let cold = cold.into_iter();
    let mut cold: Vec<_> = cold.map(|r| start + r.start..start + r.end).collect();
    cold.push(here..code.here());
    (Split::new(code, cold), Entries { checked, start })
}

//! The entry check of a unit: for jumps from code that does not know whether the unit's page is
//! still mapped.

use core::mem::offset_of;

use super::Few;
use super::emit::*;
use super::lowered::Lowered;
use super::split::Split;
use super::template::{Patch, Template, TemplateLink};
use super::unit::Mode;
use crate::memory::layout::{ENTRY_CHECK_FAILED, FETCH_PAGES, Header, PRESENT};

/// A presence byte's displacement has 32 bits for every page.
const _: () = assert!(FETCH_PAGES > i8::MAX as usize);

/// The code of the unit at `rip`, after an entry check that exits while a page of the unit is
/// absent. Calls in the mode `called` enter before the check, where the return address is recorded.
pub(crate) fn with_entry_check(
    mut lowered: Lowered,
    called: Option<Mode>,
    has_second_page: bool,
    rip: u64,
) -> Template {
    let body = &mut lowered.code;
    for (number, link) in (0_u32..).zip(&lowered.links) {
        body.bytes[link.number_at..][..4].copy_from_slice(&number.to_le_bytes());
        body.patches.push((link.number_at, Patch::Link));
    }
    let mut code = Code::with_capacity(body.here() + 128);
    if let Some(mode) = called {
        code.pop_return_address(mode);
    }
    let checked = code.here();
    let mut absent = Few::new();
    for &page in &[Patch::FirstPage, Patch::SecondPage][..=has_second_page.into()] {
        code.test8_frame(FETCH_PAGES, PRESENT);
        code.note(page, size_of::<u32>() + size_of_val(&PRESENT));
        absent.push(code.jcc(EQUAL));
    }
    let start = code.here();
    code.append(body);
    let here = code.here();
    for fixup in absent {
        code.bind(fixup, here);
    }
    code.store_imm(offset_of!(Header, link), ENTRY_CHECK_FAILED);
    code.note(Patch::Unit, size_of::<u32>());
    code.mov_exit(S0, rip);
    code.jump_frame(offset_of!(Header, exit));
    let cold = lowered.cold.into_iter();
    let mut cold: Vec<_> = cold.map(|r| start + r.start..start + r.end).collect();
    cold.push(here..code.here());
    let split = Split::new(code, cold);
    let links = lowered.links.iter().map(|link| TemplateLink {
        at: split.place(start + link.at),
        distance: link.target.wrapping_sub(rip),
        kind: link.kind,
    });
    Template {
        rip,
        checked_entry: split.place(checked),
        start: split.place(start),
        links: links.collect(),
        untranslated: lowered.untranslated as u8,
        ..split.into_template()
    }
}

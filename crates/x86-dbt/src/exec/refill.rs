//! Misses of translated code in the soft TLB that do not need the interpreter.

use crate::exec::Cpu;
use crate::memory::layout::{Bank, Entry, SPAN_MAX};
use crate::memory::pages::PAGE;
use crate::memory::target::Kind;
use crate::memory::translations::Translation;

/// Whether translated code can use the page that it has requested; the values are compared by the
/// calling code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub(crate) enum Refilled {
    No = 0,
    /// The page is in the TLB's first way.
    Yes = 1,
    /// The translation is valid for one access, in
    /// [`Header::passing`](crate::memory::layout::Header::passing).
    Passes = 2,
}

impl Cpu {
    /// Loads the page of `linear` into the first way of the TLB for translated code, which has not
    /// found it there. Accesses that must be recorded are left to the interpreter, and so are page
    /// walks in [deterministic runs](super::walk_ahead). An access that `keeps_page` will use the
    /// first way again without a check.
    pub(crate) fn refill(&mut self, linear: u64, kind: Kind, keeps_page: bool) -> Refilled {
        let bank = self.derived.bank;
        let is_there = |cpu: &Self| {
            let entry = cpu.tlb.entry(bank, linear);
            let tag = match kind {
                Kind::Write => entry.write,
                _ => entry.read,
            };
            tag == linear & !(PAGE - 1)
        };
        // If the page is already in the TLB, the access extends beyond it.
        if bank == Bank::Slow || is_there(self) {
            return Refilled::No;
        }
        if self.tlb.promote(bank, linear) && is_there(self) {
            return Refilled::Yes;
        }
        let known = self.tlb.translations.get(bank, linear);
        let known = known.or_else(|| self.walk_for_data(bank, linear));
        let known = known.filter(|known| known.allows(kind) && !known.has(Translation::DEVICE));
        let known = known.filter(|known| !self.is_apic_page(known.gpa()));
        let Some(known) = known.filter(|_| !self.is_observed()) else {
            return Refilled::No;
        };
        let gpa = known.gpa();
        if kind == Kind::Write && (self.ram.is_tracked(gpa) || self.ram.is_clean(gpa)) {
            return Refilled::No;
        }
        if self.observers.hooks.has_page(linear, kind) {
            return Refilled::No;
        }
        if self.traps_page(linear, gpa, kind) {
            return match !keeps_page && self.passes(linear, kind, known) {
                true => Refilled::Passes,
                false => Refilled::No,
            };
        }
        self.fill(linear, kind, bank, known);
        match is_there(self) {
            true => Refilled::Yes,
            false => Refilled::No,
        }
    }

    /// Permits translated code one access to a partly watched page, if the access cannot reach the
    /// watched part.
    fn passes(&mut self, linear: u64, kind: Kind, known: Translation) -> bool {
        let bank = self.derived.bank;
        let (page, offset) = (linear & !(PAGE - 1), linear & (PAGE - 1));
        let (gpa, length) = (known.gpa() | offset, SPAN_MAX.min(PAGE - offset));
        let watches = &self.observers.stops.watches;
        let is_written = kind == Kind::Write;
        let is_hit = watches.hit(linear, gpa, length, Kind::Read)
            || is_written && watches.hit(linear, gpa, length, Kind::Write);
        let is_noted = is_written
            && (self.blocks.has_code(gpa)
                || self.observers.watch.has(gpa)
                || self.ram.is_read_only(gpa));
        let host = self.ram.page(gpa).filter(|_| !is_noted);
        if let Some(host) = host
            && known.allows(Kind::Read)
            && !self.tlb.frame.has_part(bank, page, is_written)
        {
            let open = self.observers.stops.watches.open(linear, gpa, SPAN_MAX);
            let frame = &mut self.tlb.frame;
            frame.open_part(bank, page, is_written, (host, open));
        }
        let host = host.filter(|_| !is_hit);
        if let Some(host) = host {
            self.tlb.frame.header().passing = Entry {
                read: page,
                write: page,
                host,
                fetch: page,
            };
        }
        host.is_some()
    }
}

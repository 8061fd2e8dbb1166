//! Tests the events that a `PagingObserver` receives.

use std::cell::RefCell;
use std::rc::Rc;

use crate::common::Guest;
use iced_x86::code_asm::*;
use x86_dbt::ExitReason;
use x86_dbt::guest_paging::Gva;
use x86_dbt::guest_paging::x86::{Access, AccessKind, Context};
use x86_dbt::internal::mmu::PagingObserver;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PagingEvent {
    Missed(u64, AccessKind),
    Root,
    Registers,
    Flushed(u64),
    Written(u64, u64),
}

/// An observer that records all events. After the first TLB miss, it also watches the pages in
/// `watched` for writes.
struct Listener {
    reported: Rc<RefCell<Vec<PagingEvent>>>,
    watched: Vec<u64>,
}

impl PagingObserver for Listener {
    fn missed(&mut self, _: &Context, gva: Gva, access: Access) {
        self.reported
            .borrow_mut()
            .push(PagingEvent::Missed(gva.0, access.kind));
    }

    fn root_loaded(&mut self, _: &Context) {
        self.reported.borrow_mut().push(PagingEvent::Root);
    }

    fn registers_changed(&mut self, _: &Context) {
        self.reported.borrow_mut().push(PagingEvent::Registers);
    }

    fn page_flushed(&mut self, _: &Context, gva: Gva) {
        self.reported.borrow_mut().push(PagingEvent::Flushed(gva.0));
    }

    fn written(&mut self, _: &Context, gpa: u64, len: u64) {
        self.reported
            .borrow_mut()
            .push(PagingEvent::Written(gpa, len));
    }

    fn take_watched(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.watched)
    }
}

fn observed_events(guest: &mut Guest, watched: Vec<u64>) -> Vec<PagingEvent> {
    let reported = Rc::new(RefCell::new(Vec::new()));
    guest.cpu.mmu_mut().set_observer(Box::new(Listener {
        reported: Rc::clone(&reported),
        watched,
    }));
    assert_eq!(guest.run(), ExitReason::Halt);
    let reported = reported.borrow();
    reported.clone()
}

#[test]
fn register_loads_and_flushes_are_reported_in_order() {
    let mut guest = Guest::long_mode(|a| {
        a.mov(rax, cr3).unwrap();
        a.mov(cr3, rax).unwrap();
        a.invlpg(ptr(0x5000)).unwrap();
        a.mov(rax, cr4).unwrap();
        a.xor(rax, 0x80).unwrap();
        a.mov(cr4, rax).unwrap();
        a.hlt().unwrap();
    });
    let reported = observed_events(&mut guest, Vec::new());
    let changes: Vec<_> = reported
        .into_iter()
        .filter(|reported| !matches!(reported, PagingEvent::Missed(..)))
        .collect();
    let expected = [
        PagingEvent::Registers,
        PagingEvent::Root,
        PagingEvent::Flushed(0x5000),
        PagingEvent::Registers,
    ];
    assert_eq!(changes, expected);
}

#[test]
fn only_watched_page_writes_are_reported() {
    // Once with the interpreter, and once with the translator.
    for after in [None, Some(1)] {
        let mut guest = Guest::long_mode(|a| {
            let mut again = a.create_label();
            a.mov(rcx, 20_u64).unwrap();
            a.set_label(&mut again).unwrap();
            a.mov(qword_ptr(0x5008), rcx).unwrap();
            a.lock().xadd(dword_ptr(0x5010), ecx).unwrap();
            a.mov(ecx, ecx).unwrap();
            a.mov(qword_ptr(0x6000), rcx).unwrap();
            a.mov(rcx, qword_ptr(0x5008)).unwrap();
            a.dec(rcx).unwrap();
            a.jnz(again).unwrap();
            a.hlt().unwrap();
        });
        guest.cpu.jit_mut().set_threshold(after);
        let reported = observed_events(&mut guest, vec![0x5000]);
        let written: Vec<_> = reported
            .iter()
            .filter(|reported| matches!(reported, PagingEvent::Written(..)))
            .copied()
            .collect();
        let each = [
            PagingEvent::Written(0x5008, 8),
            PagingEvent::Written(0x5010, 4),
        ];
        assert_eq!(written, each.repeat(20), "translated after {after:?}");
        let missed = PagingEvent::Missed(0x5008, AccessKind::Write);
        let misses = reported
            .iter()
            .filter(|&&reported| reported == missed)
            .count();
        assert_eq!(misses, 20);
        assert_eq!(guest.read_u64(0x5008), 1);
    }
}

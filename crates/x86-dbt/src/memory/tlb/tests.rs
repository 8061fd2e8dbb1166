//! Unit tests of the TLB, and a property test against a model.

use proptest::collection::vec;
use proptest::prelude::*;
use rustc_hash::FxHashMap;

use super::*;

fn fill(linear: u64, global: bool) -> Fill {
    Fill {
        linear,
        gpa: 0x5000,
        read: true,
        write: true,
        fetch: false,
        global,
    }
}

fn context() -> guest_paging::x86::Context {
    use guest_paging::x86::{Context, Registers};
    let cpuid = crate::Cpuid::new(crate::Vendor::Amd, crate::Features::ALL, 0);
    Context::new(&cpuid.processor(), &Registers::default())
}

fn readable(tlb: &Tlb, linear: u64) -> bool {
    tlb.entry(Bank::Supervisor, linear).read == linear & PAGE_MASK
}

#[test]
fn aliasing_pages_coexist() {
    let mut tlb = Tlb::new(Frame::new().unwrap());
    let (a, b) = (0x1000, 0x1000 + 4096 * SETS as u64);
    tlb.fill(Bank::Supervisor, fill(a, false), HostPage::NONE);
    tlb.fill(Bank::Supervisor, fill(b, false), HostPage::NONE);
    assert!(readable(&tlb, b) && !readable(&tlb, a));
    assert!(tlb.promote(Bank::Supervisor, a) && readable(&tlb, a));
    assert!(tlb.promote(Bank::Supervisor, b) && readable(&tlb, b));
}

#[test]
fn non_global_flush_keeps_global_entries() {
    let mut tlb = Tlb::new(Frame::new().unwrap());
    tlb.fill(Bank::Supervisor, fill(0x1000, true), HostPage::NONE);
    tlb.fill(Bank::Supervisor, fill(0x2000, false), HostPage::NONE);
    tlb.flush_non_global();
    assert!(readable(&tlb, 0x1000) && !readable(&tlb, 0x2000));
    tlb.flush();
    assert!(!readable(&tlb, 0x1000));
}

#[test]
fn watched_page_is_evicted_from_all_address_spaces() {
    let mut tlb = Tlb::new(Frame::new().unwrap());
    for (previous, next) in [(0, 1), (1, 2), (2, 1)] {
        tlb.fill(Bank::User, fill(0x1000, false), HostPage::NONE);
        tlb.switch_pcid(previous, next, true);
    }
    let is_known = |tlb: &Tlb| tlb.entry(Bank::User, 0x1000).write == 0x1000;
    assert!(is_known(&tlb));
    tlb.invalidate_page(0x1000);
    for (previous, next) in [(1, 2), (2, 0), (0, 1)] {
        tlb.switch_pcid(previous, next, true);
        assert!(!is_known(&tlb), "in space {next}");
    }
}

#[test]
fn repeated_invalidation_uses_bounded_memory() {
    let mut tlb = Tlb::new(Frame::new().unwrap());
    for _ in 0..10 * ENTRIES {
        tlb.fill(Bank::Supervisor, fill(0x1000, false), HostPage::NONE);
        tlb.flush_page(0x1000);
    }
    assert_eq!(tlb.table.filled(), 1);
}

#[test]
fn write_protection_removes_only_write_tag() {
    let mut tlb = Tlb::new(Frame::new().unwrap());
    tlb.fill(Bank::Supervisor, fill(0x1000, false), HostPage::NONE);
    tlb.protect(0x5123);
    assert!(readable(&tlb, 0x1000));
    assert_ne!(tlb.entry(Bank::Supervisor, 0x1000).write, 0x1000);
}

#[derive(Clone, Debug)]
enum Step {
    Fill(Fill),
    Enter {
        pcid: u16,
        no_flush: bool,
    },
    /// VMRUN or #VMEXIT.
    SwitchAsid(u32),
    FlushPageOf {
        asid: u32,
        page: u64,
    },
    FlushAllAsids,
    FlushPage(u64),
    FlushLocal,
    FlushPcid(u16),
    FlushAllPcids,
    Protect(u64),
    Flush,
}

fn step() -> impl Strategy<Value = Step> {
    // Three pages that map to two TLB sets.
    let page = || prop::sample::select(vec![0x1000u64, 0x2000, 0x1000 + 4096 * SETS as u64]);
    // The last two addresses share a bucket in the index of write tags.
    let gpa = || prop::sample::select(vec![0u64, 0x1000, 0x1000 + (1 << 30)]);
    let pcid = || 0..12u16;
    let filled = (page(), gpa(), any::<[bool; 2]>());
    prop_oneof![
        8 => filled.prop_map(|(linear, gpa, [write, global])| {
            Step::Fill(Fill { linear, gpa, write, ..fill(linear, global) })
        }),
        6 => (pcid(), prop::bool::weighted(0.8)).prop_map(|(pcid, no_flush)| Step::Enter { pcid, no_flush }),
        4 => (0..6u32).prop_map(Step::SwitchAsid),
        1 => (0..6u32, page()).prop_map(|(asid, page)| Step::FlushPageOf { asid, page }),
        1 => Just(Step::FlushAllAsids),
        2 => page().prop_map(Step::FlushPage),
        1 => Just(Step::FlushLocal),
        1 => pcid().prop_map(Step::FlushPcid),
        1 => Just(Step::FlushAllPcids),
        2 => gpa().prop_map(Step::Protect),
        1 => Just(Step::Flush),
    ]
}

proptest! {
    /// An entry may only hit if it is global or belongs to the current address space, and has not
    /// been invalidated since it was inserted.
    #[test]
    fn invalidated_entries_never_hit(steps in vec(step(), 1..80)) {
        let mut tlb = Tlb::new(Frame::new().unwrap());
        let mut valid: Vec<(u16, Fill)> = Vec::new();
        let mut current = 0;
        let (mut asid, mut context) = (0, context());
        // The valid entries of each inactive ASID, tagged with their PCIDs.
        let mut others: FxHashMap<u32, Vec<(u16, Fill)>> = FxHashMap::default();
        for step in steps {
            match step {
                Step::Fill(fill) => {
                    tlb.fill(Bank::Supervisor, fill, HostPage::NONE);
                    valid.push((current, fill));
                }
                Step::SwitchAsid(next) if next == asid => {}
                Step::SwitchAsid(next) => {
                    let previous = InactiveAsid { asid, pcid: current, ..InactiveAsid::unused() };
                    others.insert(asid, std::mem::take(&mut valid));
                    let original = tlb.switch_asid(previous, next, &mut context);
                    if let Some((original, _)) = original {
                        prop_assert_eq!(original.asid, next);
                        current = original.pcid;
                        valid = others.remove(&next).unwrap_or_default();
                    } else {
                        current = 0;
                        others.remove(&next);
                    }
                    asid = next;
                }
                Step::FlushPageOf { asid: of, page } if of != asid => {
                    let space = tlb.inactive_asids().find(|asid_context| asid_context.previous.asid == of);
                    let space = space.map(|asid_context| asid_context.previous.pcid);
                    tlb.flush_asid_page(of, page);
                    if let Some(cached) = others.get_mut(&of) {
                        cached.retain(|(in_space, fill)| {
                            fill.linear != page || Some(*in_space) != space && !fill.global
                        });
                    }
                }
                Step::FlushPageOf { .. } => {}
                Step::FlushAllAsids => {
                    tlb.flush_all_asids();
                    others.values_mut().for_each(Vec::clear);
                }
                Step::Enter { pcid, no_flush } => {
                    tlb.switch_pcid(current, pcid, no_flush);
                    current = pcid;
                    valid.retain(|(of, fill)| no_flush || *of != pcid || fill.global);
                }
                Step::FlushPage(page) => {
                    tlb.flush_page(page);
                    valid.retain(|(of, fill)| fill.linear != page || *of != current && !fill.global);
                }
                Step::FlushLocal => {
                    tlb.flush_non_global();
                    valid.retain(|(of, fill)| *of != current || fill.global);
                }
                Step::FlushPcid(pcid) if pcid != current => {
                    tlb.flush_pcid(pcid);
                    valid.retain(|(of, fill)| *of != pcid || fill.global);
                }
                Step::FlushPcid(_) => {}
                Step::FlushAllPcids => {
                    tlb.flush_all_pcids();
                    valid.retain(|(of, fill)| *of == current || fill.global);
                }
                Step::Protect(gpa) => {
                    tlb.protect(gpa);
                    for (_, fill) in others.values_mut().flatten().chain(&mut valid) {
                        fill.write &= fill.gpa != gpa;
                    }
                }
                Step::Flush => {
                    tlb.flush();
                    valid.clear();
                }
            }
            for page in [0x1000, 0x2000, 0x1000 + 4096 * SETS as u64] {
                // Checks both ways.
                for _ in 0..2 {
                    let entry = *tlb.entry(Bank::Supervisor, page);
                    let gpa = tlb.physical(Bank::Supervisor, page);
                    let is_valid = |write: bool| valid.iter().any(|(of, fill)| {
                        (*of == current || fill.global) && (fill.linear, fill.gpa) == (page, gpa) && fill.write >= write
                    });
                    prop_assert!(entry.read != page || is_valid(false), "{page:#x} is read");
                    prop_assert!(entry.write != page || is_valid(true), "{page:#x} is written");
                    tlb.promote(Bank::Supervisor, page);
                }
            }
        }
    }
}

#[test]
fn alternating_address_spaces_stay_cached() {
    let mut tlb = Tlb::new(Frame::new().unwrap());
    let turn = |from: u16| (from, (from + 1) % 6);
    let mut refills = 0;
    for round in 0..10 {
        for (previous, next) in (0..6).map(turn) {
            tlb.switch_pcid(previous, next, round > 0);
            if !readable(&tlb, 0x1000) {
                tlb.fill(Bank::Supervisor, fill(0x1000, false), HostPage::NONE);
                refills += usize::from(round > 3);
            }
        }
    }
    assert_eq!(refills, 0);
}

#[test]
fn revisited_pcid_reuses_flushed_table() {
    let mut tlb = Tlb::new(Frame::new().unwrap());
    tlb.switch_pcid(1, 2, true);
    tlb.flush_pcid(1);
    tlb.switch_pcid(2, 3, true);
    assert_eq!(tlb.inactive.len(), 1);
    tlb.switch_pcid(3, 1, true);
    assert_eq!(tlb.inactive.len(), 2, "the tables of 2 and 3 are in use");
}

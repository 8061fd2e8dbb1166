//! Compares the walker with a reference model on random page tables.

#![expect(
    clippy::cast_possible_truncation,
    reason = "random numbers are cut to size"
)]

use guest_paging::model::arena::{self, Random};
use guest_paging::model::rules::{Image, Outcome, WalkRequest};
use guest_paging::x86::{Access, Pdptes};
use proptest::prelude::*;

/// Counts each kind of outcome, so that a test can check that all kinds occurred.
#[derive(Clone, Copy, Debug, Default)]
struct EventCounts {
    mapped: u32,
    not_present: u32,
    reserved: u32,
    denied: u32,
    absent: u32,
}

impl EventCounts {
    fn add(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Mapped(_) => self.mapped += 1,
            Outcome::PageFault { error_code, .. } if error_code & 1 == 0 => self.not_present += 1,
            Outcome::PageFault { error_code, .. } if error_code & 8 != 0 => self.reserved += 1,
            Outcome::PageFault { .. } => self.denied += 1,
            Outcome::Absent { .. } => self.absent += 1,
            Outcome::NonCanonical => {}
        }
    }

    fn covers_all_outcomes(&self) -> bool {
        let Self {
            mapped,
            not_present,
            reserved,
            denied,
            absent,
        } = *self;
        [mapped, not_present, reserved, denied, absent]
            .iter()
            .all(|&count| count >= 5)
    }
}

/// Checks `count` accesses against the model, using one random memory image.
fn run(seed: u64, cr4: u64, efer: u64, entry: fn(&mut Random) -> u64, count: u32) -> EventCounts {
    let mut random = Random(seed);
    let mut image = arena::image(&mut random, entry);
    let memory = arena::memory(&image);
    let mut events = EventCounts::default();
    for _ in 0..count {
        let request = request(&mut random, &mut image, cr4, efer);
        arena::store(&memory, &image);
        events.add(arena::compare(&memory, &mut image, &request));
    }
    events
}

fn request(random: &mut Random, image: &mut Image, cr4: u64, efer: u64) -> WalkRequest {
    let mut registers = arena::registers(random, cr4, efer);
    if cr4 & 1 << 5 != 0 && efer == 0 {
        arena::plant_pdptes(random, image, registers.cr3 & 0xffff_ffe0, u64::MAX);
        if random.chance(50) {
            registers.pdptes = Pdptes::Latched(std::array::from_fn(|_| arena::pdpte(random)));
        }
    }
    let access = Access::ALL[random.below(18) as usize];
    WalkRequest {
        processor: arena::processor(random),
        registers,
        gva: arena::address(random, &registers),
        access,
        marking: random.chance(80),
    }
}

const PAE: u64 = 1 << 5;
const LA57: u64 = 1 << 12;
const LMA: u64 = 1 << 10;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(300)))]

    #[test]
    fn legacy_paging_agrees_with_the_model(seed: u64) {
        run(seed, 0, 0, arena::entries_32, 50);
    }

    #[test]
    fn pae_paging_agrees_with_the_model(seed: u64) {
        run(seed, PAE, 0, arena::entry_pae, 50);
    }

    #[test]
    fn four_level_paging_agrees_with_the_model(seed: u64) {
        run(seed, PAE, LMA, arena::entry_64, 50);
    }

    #[test]
    fn five_level_paging_agrees_with_the_model(seed: u64) {
        run(seed, PAE | LA57, LMA, arena::entry_64, 50);
    }
}

#[test]
fn random_tables_cover_all_outcomes() {
    let legacy = run(1, 0, 0, arena::entries_32, 400);
    assert!(legacy.covers_all_outcomes(), "{legacy:?}");
    let pae = run(2, PAE, 0, arena::entry_pae, 400);
    assert!(pae.covers_all_outcomes(), "{pae:?}");
    let four = run(3, PAE, LMA, arena::entry_64, 400);
    assert!(four.covers_all_outcomes(), "{four:?}");
    let five = run(4, PAE | LA57, LMA, arena::entry_64, 400);
    assert!(five.covers_all_outcomes(), "{five:?}");
}

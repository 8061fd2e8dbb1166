//! Compares our walker with `KVM_TRANSLATE`, which walks 4-level tables with the kernel's own code.
//!
//! `KVM_TRANSLATE` checks the table structure, reserved bits and page sizes, but not permissions.
//! It sets accessed flags only if the walk succeeds. This crate follows the SDM and also sets them
//! during a failed walk, so flags are only compared after successful walks.

use crate::support::guest::Guest;
use guest_paging::PinnedMemory;
use guest_paging::model::arena::{self, Random};
use guest_paging::model::rules::{Outcome, WalkRequest};
use guest_paging::x86::{Access, AccessKind, Privilege, Registers};

/// Number of cases on which KVM and the walker agreed.
#[derive(Debug, Default)]
struct MatchCounts {
    mapped: u32,
    refused: u32,
}

fn compare(maxphyaddr: Option<u8>, seed: u64) -> Option<MatchCounts> {
    let mut random = Random(seed);
    let image = arena::image(&mut random, arena::entry_64);
    let memory = arena::memory(&image);
    let guest = Guest::new(&memory, maxphyaddr)?;
    let pinned = PinnedMemory::new(&memory).unwrap();
    let mut matched = MatchCounts::default();
    for _ in 0..arenas() {
        let image = arena::image(&mut random, arena::entry_64);
        let mut registers = arena::registers(&mut random, 1 << 5, 1 << 10);
        registers.cr4 &= 1 << 5 | 1 << 7;
        registers.cr3 &= !0xfff;
        arena::store(&memory, &image);
        load(&guest, &registers);
        for _ in 0..ADDRESSES {
            let request = WalkRequest {
                processor: guest.processor,
                registers,
                gva: (random.next() << 16)
                    .cast_signed()
                    .wrapping_shr(16)
                    .cast_unsigned(),
                access: Access::new(AccessKind::Read, Privilege::Supervisor),
                marking: true,
            };
            let walked = arena::walk(&pinned, &request);
            let flags = arena::read_back(&memory, &image);
            arena::store(&memory, &image);
            let translated = translate(&guest, request.gva);
            match walked {
                Outcome::Mapped(mapped) => {
                    assert_eq!(translated, Some(mapped.gpa), "{request:x?}");
                    assert!(
                        arena::read_back(&memory, &image) == flags,
                        "flags: {request:x?}"
                    );
                    matched.mapped += 1;
                }
                _ => {
                    assert_eq!(translated, None, "{request:x?} {walked:x?}");
                    assert!(
                        arena::read_back(&memory, &image) == image,
                        "marks: {request:x?}"
                    );
                    matched.refused += 1;
                }
            }
            arena::store(&memory, &image);
        }
    }
    eprintln!("{matched:?}");
    Some(matched)
}

/// Loads the paging registers into the vCPU and puts it in long mode, without running it.
fn load(guest: &Guest, registers: &Registers) {
    let mut sregs = guest.vcpu.get_sregs().unwrap();
    sregs.cr0 = registers.cr0 | 0x11;
    sregs.cr3 = registers.cr3;
    sregs.cr4 = registers.cr4;
    sregs.efer = registers.efer | 1 << 8;
    sregs.cs.l = 1;
    sregs.cs.db = 0;
    guest.vcpu.set_sregs(&sregs).unwrap();
}

fn translate(guest: &Guest, gva: u64) -> Option<u64> {
    let translation = guest.vcpu.translate_gva(gva).unwrap();
    (translation.valid == 1).then_some(translation.physical_address)
}

/// Number of random memory images to test.
fn arenas() -> u32 {
    test_support::sized(100, 400)
}

const ADDRESSES: u32 = 50;

#[test]
fn kvm_matches_four_level_walk_with_native_maxphyaddr() {
    let Some(matched) = compare(None, 0x6b76_6d01) else {
        return;
    };
    let least = 5 * arenas();
    assert!(
        matched.mapped > least && matched.refused > least,
        "{matched:?}"
    );
}

#[test]
fn kvm_matches_four_level_walk_with_maxphyaddr40() {
    let Some(matched) = compare(Some(40), 0x6b76_6d02) else {
        return;
    };
    let least = 5 * arenas();
    assert!(
        matched.mapped > least && matched.refused > least,
        "{matched:?}"
    );
}

//! Exhaustively tests combinations of permission bits, protection keys, control registers and
//! access kinds.
//!
//! The approach is inspired by the `access` test in kvm-unit-tests. The cases and expected results
//! come from our own reference model.

use guest_paging::model::arena;
use guest_paging::model::rules::{Image, Outcome, WalkRequest};
use guest_paging::x86::{Access, Pdptes, Processor, Registers, Vendor};
use guest_paging::{Gva, PinnedMemory};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

const PML4: u64 = 0x1000;
const PDPT: u64 = 0x2000;
const PD: u64 = 0x3000;
const PT: u64 = 0x4000;
const PAGE: u64 = 0x5000;
/// An address that selects entry 1 at every level.
const GVA: u64 = 1 << 39 | 1 << 30 | 1 << 21 | 1 << 12 | 0xabc;

/// The page tables that map `GVA`. The walker uses the copy in `memory`, and the model uses the
/// copy in `image`.
struct Tables {
    memory: GuestMemoryMmap,
    image: Image,
    entries: [(u64, u64); 4],
}

impl Tables {
    fn new() -> Self {
        let image = Image(vec![(0, vec![0; 0x6000])]);
        let entries = [
            (PML4 + 8, PDPT | 0x27),
            (PDPT + 8, PD | 0x27),
            (PD + 8, PT | 0x27),
            (PT + 8, PAGE),
        ];
        Self {
            memory: arena::memory(&image),
            image,
            entries,
        }
    }

    /// Restores the entries, so that flags set by an earlier access are cleared.
    fn restore(&mut self) {
        for (at, entry) in self.entries {
            self.memory.write_obj(entry, GuestAddress(at)).unwrap();
            let offset = usize::try_from(at).unwrap();
            self.image.0[0].1[offset..offset + 8].copy_from_slice(&entry.to_le_bytes());
        }
    }

    /// Asserts that the walker and the model return the same result and leave the same entries
    /// behind.
    fn assert_matches_model(&mut self, request: &WalkRequest) -> Outcome {
        self.restore();
        let expected = request.translate_in(&mut self.image);
        let pinned = PinnedMemory::new(&self.memory).unwrap();
        assert_eq!(
            arena::walk(&pinned, request),
            expected,
            "{request:x?} {:x?}",
            self.entries
        );
        for (at, _) in self.entries {
            let offset = usize::try_from(at).unwrap();
            let entry: [u8; 8] = self.memory.read_obj(GuestAddress(at)).unwrap();
            assert_eq!(
                entry,
                self.image.0[0].1[offset..offset + 8],
                "{request:x?} at {at:#x}"
            );
        }
        expected
    }
}

/// Moves the bits of `case` to the given positions, lowest first.
fn deposit_bits(case: u64, positions: &[u8]) -> u64 {
    positions
        .iter()
        .enumerate()
        .fold(0, |all, (n, position)| all | (case >> n & 1) << position)
}

fn request(cr0_wp: u64, cr4: u64, nxe: u64, keys: [u32; 2], access: Access) -> WalkRequest {
    WalkRequest {
        processor: Processor {
            vendor: Vendor::Intel,
            maxphyaddr: 40,
            gib_pages: true,
            pse36: true,
        },
        registers: Registers {
            cr0: 1 << 31 | cr0_wp << 16,
            cr3: PML4,
            cr4: 1 << 5 | cr4,
            efer: 1 << 10 | nxe << 11,
            pkru: keys[0] << 10,
            pkrs: keys[1] << 10,
            pdptes: Pdptes::Memory,
        },
        gva: GVA,
        access,
        marking: true,
    }
}

/// Varies R/W, U/S and XD in the PDE and the PTE, for every combination of WP, NXE, SMEP and SMAP.
#[test]
fn all_permission_combinations_match_model() {
    let mut tables = Tables::new();
    let mut mapped = 0;
    for case in 0..1 << 6 {
        tables.entries[2].1 = PT | 0x21 | deposit_bits(case, &[1, 2, 63]);
        tables.entries[3].1 = PAGE | 0x61 | deposit_bits(case >> 3, &[1, 2, 63]);
        for control in 0..1 << 4 {
            for access in Access::ALL {
                let cr4 = deposit_bits(control, &[20, 21]);
                let requested = request(control >> 2 & 1, cr4, control >> 3, [0, 0], access);
                mapped += u32::from(matches!(
                    tables.assert_matches_model(&requested),
                    Outcome::Mapped(_)
                ));
            }
        }
    }
    assert!(mapped > 1000, "{mapped} of the accesses were permitted");
}

/// Varies PKRU and PKRS on user and supervisor pages, for every combination of R/W, WP and SMAP.
#[test]
fn all_protection_key_combinations_match_model() {
    let mut tables = Tables::new();
    for case in 0..1 << 3 {
        tables.entries[3].1 = PAGE | 5 << 59 | 0x61 | deposit_bits(case, &[1, 2, 63]);
        for keys in 0..1 << 4 {
            for control in 0..1 << 4 {
                for access in Access::ALL {
                    let cr4 = deposit_bits(control, &[21, 22, 24]);
                    let keys = [keys & 3, keys >> 2];
                    tables.assert_matches_model(&request(control >> 3, cr4, 1, keys, access));
                }
            }
        }
    }
}

/// Varies the present, accessed, dirty, global, page-size and reserved bits in the PDE and the PTE.
#[test]
fn accessed_and_dirty_flags_of_two_entries() {
    let mut tables = Tables::new();
    for case in 0..1 << 10 {
        tables.entries[2].1 = 0x6 | deposit_bits(case, &[0, 5, 7, 41]);
        if case & 4 == 0 {
            tables.entries[2].1 |= PT;
        }
        tables.entries[3].1 = PAGE | 0x4 | deposit_bits(case >> 4, &[0, 1, 5, 6, 8, 45]);
        for access in Access::ALL.into_iter().take(9) {
            for wp in 0..2 {
                let mut requested = request(wp, 1 << 7, 1, [0, 0], access);
                tables.assert_matches_model(&requested);
                requested.marking = false;
                tables.assert_matches_model(&requested);
            }
        }
    }
}

/// Flips each entry bit at each level, for different vendors and values of MAXPHYADDR and NXE.
#[test]
fn every_entry_bit_is_checked() {
    let mut tables = Tables::new();
    let (sound, read) = (tables.entries, Access::ALL[0]);
    for level in 0..4 {
        for bit in 0..64 {
            tables.entries = sound;
            tables.entries[3].1 |= 0x27;
            tables.entries[level].1 ^= 1 << bit;
            for vendor in [Vendor::Intel, Vendor::Amd] {
                for maxphyaddr in [32, 36, 39, 40, 48, 51, 52] {
                    for options in 0..1 << 2 {
                        let mut requested = request(0, 0, options & 1, [0, 0], read);
                        let gib_pages = options >> 1 == 1;
                        let pse36 = false;
                        requested.processor = Processor {
                            vendor,
                            maxphyaddr,
                            gib_pages,
                            pse36,
                        };
                        tables.assert_matches_model(&requested);
                    }
                }
            }
        }
    }
}

/// Checking a cached translation gives the same result as a walk.
#[test]
fn cached_translation_permissions_match_walk() {
    use guest_paging::x86::{AccessKind, Context, Privilege, walk};
    let mut tables = Tables::new();
    for case in 0..1 << 4 {
        tables.entries[3].1 = PAGE | 3 << 59 | 0x61 | deposit_bits(case, &[1, 2, 63]);
        for control in 0..1 << 6 {
            let cr4 = deposit_bits(control, &[20, 22, 24]);
            let requested = request(control >> 3 & 1, cr4, 1, [0; 2], Access::ALL[0]);
            let mut registers = requested.registers;
            registers.pkru = u32::try_from(control >> 4).unwrap() << 6;
            registers.pkrs = u32::try_from(control >> 4).unwrap() << 6;
            let context = Context::new(&requested.processor, &registers);
            tables.restore();
            let pinned = PinnedMemory::new(&tables.memory).unwrap();
            let fetch = Access::new(AccessKind::Fetch, Privilege::Supervisor);
            let user = Access::new(AccessKind::Fetch, Privilege::User);
            let kept = [fetch, user, Access::ALL[3], Access::ALL[0]]
                .iter()
                .find_map(|access| walk(&pinned, &context, Gva(GVA), *access, &mut ()).ok());
            let Some(kept) = kept else { continue };
            for access in Access::ALL {
                let walked = walk(&pinned, &context, Gva(GVA), access, &mut ()).is_ok();
                assert_eq!(
                    context.permits(&kept, access),
                    walked,
                    "{access:?} {registers:x?}"
                );
            }
        }
    }
}

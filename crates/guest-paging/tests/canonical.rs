//! Checks that no walker accepts a non-canonical address, and that a guest's registers cause no
//! panic.

use guest_paging::nested::{self, BackingMemory, Cause, Composed, ComposedEpt, Purpose, Stage};
use guest_paging::shadow::{self, Config, Guest, HostPage, MachineMap, Resolution, Shadow, Switch};
use guest_paging::tlb::{Tag, Tlb, TlbSize};
use guest_paging::x86::{
    self, Access, AccessKind, Context, Privilege, Processor, Registers, Vendor,
};
use guest_paging::{Gpa, Gva, Hpa, PinnedMemory, WalkError, ept, npt};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

const PROCESSOR: Processor = Processor {
    vendor: Vendor::Intel,
    maxphyaddr: 48,
    gib_pages: true,
    pse36: true,
};
const CAPABILITIES: ept::Capabilities = ept::Capabilities {
    maxphyaddr: 48,
    mib_pages: true,
    gib_pages: true,
    execute_only: false,
    mode_based_execute: false,
};
const WRITE: Access = Access::new(AccessKind::Write, Privilege::User);
const READ_PHYSICAL: nested::StageAccess = nested::StageAccess {
    kind: AccessKind::Read,
    purpose: Purpose::Physical,
    user_address: false,
};
const LEAF: GuestAddress = GuestAddress(0x5008);

/// Five levels at 0x1000, and so four at 0x2000, map 0x1000 to 0x9000. The second half of each top
/// table repeats its first entry, as does the second entry of the level 5 table.
fn memory() -> GuestMemoryMmap {
    let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x1_0000)]).unwrap();
    for at in [0x1000, 0x1008, 0x1800, 0x2000, 0x2800, 0x3000, 0x4000] {
        memory
            .write_obj((at & !0xfff) + 0x1007_u64, GuestAddress(at))
            .unwrap();
    }
    memory.write_obj(0x9007_u64, LEAF).unwrap();
    memory
}

fn registers(levels: u8) -> Registers {
    let (cr3, cr4) = if levels == 5 {
        (0x1000, 0x1020)
    } else {
        (0x2000, 0x20)
    };
    Registers {
        cr0: 0x8001_0001,
        cr3,
        cr4,
        efer: 0xd00,
        ..Registers::default()
    }
}

struct Identity;

impl MachineMap for Identity {
    fn block(&self, gpa: Gpa) -> Option<HostPage> {
        Some(HostPage {
            frame: Hpa(gpa.0 & !0xfff),
            large: false,
            writable: true,
        })
    }
}

#[test]
fn every_walker_refuses_non_canonical_addresses() {
    let cases = [
        (4, 0xdead << 48),
        (4, 1 << 47),
        (4, 1 << 48),
        (5, 1 << 56),
        (5, 1 << 63),
    ];
    for (levels, high_bits) in cases {
        let ram = memory();
        let memory = PinnedMemory::new(&ram).unwrap();
        let context = Context::new(&PROCESSOR, &registers(levels));
        let valid = Gva(0x1100);
        let poisoned = Gva(high_bits | 0x1100);
        let refused = Err(WalkError::NonCanonical);
        assert_eq!(
            x86::probe(&memory, &context, poisoned, WRITE, &mut ()),
            refused
        );
        assert_eq!(
            x86::walk(&memory, &context, poisoned, WRITE, &mut ()),
            refused
        );
        assert_eq!(ram.read_obj::<u64>(LEAF).unwrap(), 0x9007);
        let stack = BackingMemory::new(&memory, 0);
        let failure = nested::walk(&stack, &context, poisoned, WRITE, &mut ()).unwrap_err();
        assert_eq!(failure.cause, Cause::NonCanonical);

        // The caches first learn the valid address, which has the same low bits.
        let mut tlb = Tlb::new(TlbSize {
            sets: 4,
            ways: 2,
            structure_entries: 4,
        });
        let mut cached =
            |gva| tlb.translate(&memory, &context, Tag::default(), gva, WRITE, &mut ());
        assert_eq!(cached(valid).unwrap().gpa, Gpa(0x9100));
        assert_eq!(cached(poisoned), refused);

        let guest = Guest {
            memory: &memory,
            map: &Identity,
            context: &context,
        };
        let mut shadow = Shadow::new(Config::new(16, 64), ());
        shadow.switch_root(guest, 0, true);
        assert_eq!(shadow.fault(guest, valid, WRITE), Resolution::Filled);
        assert_eq!(shadow.lookup(poisoned), None);
        assert_eq!(
            shadow.fault(guest, poisoned, WRITE),
            Resolution::NonCanonical
        );
    }
}

#[test]
fn nested_page_tables_translate_their_upper_half() {
    let ram = memory();
    let memory = PinnedMemory::new(&ram).unwrap();
    for (levels, high_bit) in [(4, 1 << 47), (5, 1 << 56)] {
        let npt = npt::Context::new(&PROCESSOR, &registers(levels)).unwrap();
        let stage = Stage::new(1, &npt, BackingMemory::new(&memory, 1), ());
        let found = stage
            .translate(Gpa(high_bit | 0x1100), READ_PHYSICAL)
            .unwrap();
        assert_eq!(found.address, Gpa(0x9100));
    }
}

#[test]
fn guest_without_shadowable_tables_is_emulated() {
    let ram = memory();
    ram.write_obj(0x4001_u64, GuestAddress(0x6000)).unwrap();
    let memory = PinnedMemory::new(&ram).unwrap();
    let unlatched_pae = Registers {
        cr3: 0x6000,
        efer: 0,
        ..registers(4)
    };
    for (registers, gpa) in [
        (Registers::default(), Gpa(0x1100)),
        (unlatched_pae, Gpa(0x9100)),
    ] {
        let context = Context::new(&PROCESSOR, &registers);
        let guest = Guest {
            memory: &memory,
            map: &Identity,
            context: &context,
        };
        let mut shadow = Shadow::new(Config::new(16, 64), ());
        assert_eq!(shadow.switch_root(guest, 0, true), Switch::Outside);
        shadow.invlpg(guest, Gva(0x1100));
        let cause = shadow::Cause::Unshadowed;
        assert_eq!(
            shadow.fault(guest, Gva(0x1100), WRITE),
            Resolution::Emulate { gpa, cause }
        );
    }
}

#[test]
fn nested_hypervisors_registers_cause_errors() {
    assert!(ept::Context::new(&CAPABILITIES, 0x1000).is_err());
    assert!(npt::Context::new(&PROCESSOR, &Registers::default()).is_err());

    let ram = memory();
    // The host's EPT maps its first GiB to itself.
    ram.write_obj(0x7007_u64, GuestAddress(0x6000)).unwrap();
    ram.write_obj(0xb7_u64, GuestAddress(0x7000)).unwrap();
    let host = ept::Context::new(&CAPABILITIES, 0x6000 | 3 << 3).unwrap();
    let five_levels = ept::Context::new(&CAPABILITIES, 0x1000 | 4 << 3).unwrap();
    let memory = PinnedMemory::new(&ram).unwrap();
    let gpa = Gpa(1 << 48 | 0x1100);
    let outcome = ComposedEpt::new(4).violation(&memory, &host, &five_levels, gpa, READ_PHYSICAL);
    assert!(matches!(outcome, Composed::Own(own) if own.cause == Cause::TooWideToCompose(gpa)));
}

//! Checks what a debugger sees. `qemu/compare.py` compares it with QEMU on Linux's own tables.

use std::cell::RefCell;

use guest_paging::x86::{ControlRegisters, Efer};
use guest_paging::{
    AddressError, AddressSpace, Gpa, Gva, Mapping, PhysicalMemory, RegisterError, Unbacked, arm,
};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

const MEMORY: usize = 0x10_0000;
const NO_EXECUTE: u64 = 1 << 63;
/// SMAP and protection keys are enabled. Neither may hide a page.
const LONG: ControlRegisters = ControlRegisters {
    cr0: 1 << 31 | 1,
    cr3: 0x1000,
    cr4: 1 << 5 | 1 << 21 | 1 << 22,
    efer: Efer::LongMode,
};
/// Leads from `LONG` to a page table at 0x4000, for the first 2 MiB.
const UPPER_TABLES: [(u64, u64); 3] = [(0x1000, 0x2007), (0x2000, 0x3007), (0x3000, 0x4007)];

fn memory(entries: &[(u64, u64)]) -> GuestMemoryMmap {
    let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), MEMORY)]).unwrap();
    for &(at, entry) in entries {
        memory.write_obj(entry, GuestAddress(at)).unwrap();
    }
    memory
}

fn long_mode_memory(entries: &[(u64, u64)]) -> GuestMemoryMmap {
    memory(&[&UPPER_TABLES, entries].concat())
}

fn image(memory: &GuestMemoryMmap) -> Vec<u8> {
    let mut bytes = vec![0; MEMORY];
    memory.read_slice(&mut bytes, GuestAddress(0)).unwrap();
    bytes
}

fn lines<A: Into<u64>, E>(
    pages: impl Iterator<Item = Result<Mapping<A>, AddressError<E>>>,
) -> Vec<String> {
    let line = |page: Result<Mapping<A>, AddressError<E>>| match page {
        Ok(page) => {
            let address = page.address.into();
            let kib = page.page_size >> 10;
            format!("{address:#x} {} {kib}K {}", page.gpa, page.rights)
        }
        Err(error) => error.to_string(),
    };
    pages.map(line).collect()
}

/// Records the address of each read.
struct Recorded(GuestMemoryMmap, RefCell<Vec<u64>>);

impl PhysicalMemory for Recorded {
    type Error = Unbacked;

    fn read_physical(&self, at: Gpa, bytes: &mut [u8]) -> Result<(), Unbacked> {
        self.1.borrow_mut().push(at.0);
        self.0.read_physical(at, bytes)
    }
}

#[test]
fn pages_of_all_sizes_are_found_in_both_halves_without_efer() {
    let memory = long_mode_memory(&[
        (0x1ff8, 0x2001 | NO_EXECUTE),
        // Bit 12 of a large page is PAT.
        (0x2008, 0x4000_1083),
        (0x3010, 0x60_0087),
        (0x4008, 0x9007 | NO_EXECUTE),
        (0x4018, 0xa005 | 5 << 59),
    ]);
    let before = image(&memory);
    let space = AddressSpace::x86(&memory, &LONG);
    let expected = [
        "0x1000 0x9000 4K rw- rw-",
        "0x3000 0xa000 4K r-x r-x",
        "0x400000 0x600000 2048K rwx rwx",
        "0x40000000 0x40000000 1048576K rwx ---",
        "0xffffff8000001000 0x9000 4K r-- ---",
        "0xffffff8000003000 0xa000 4K r-- ---",
        "0xffffff8000400000 0x600000 2048K r-- ---",
        "0xffffff8040000000 0x40000000 1048576K r-- ---",
    ];
    assert_eq!(lines(space.mappings(..)), expected);
    assert_eq!(
        lines(space.mappings(Gva(0x3fff)..=Gva(0x40_0000))),
        expected[1..3]
    );
    assert_eq!(
        lines(space.mappings(Gva(0x3fff)..Gva(0x40_0000))),
        expected[1..2]
    );
    assert_eq!(lines(space.mappings(Gva(1 << 50)..)), expected[4..]);
    assert_eq!(space.mappings(Gva(0x1800)..Gva(0x1800)).count(), 0);
    let page = space.translate(Gva(0x3abc)).unwrap();
    assert_eq!((page.gpa, page.leaf), (Gpa(0xaabc), 0xa005 | 5 << 59));
    assert!(image(&memory) == before, "no flag is set");
    assert_eq!(
        lines(AddressSpace::x86(&before[..], &LONG).mappings(..)),
        expected
    );
}

#[test]
fn each_failure_names_its_cause() {
    let memory = long_mode_memory(&[
        (0x4008, 0xdead_0006),
        (0x4010, 0xfee0_0003),
        (0x3008, 0x1_0000_0007),
        (0x3010, 0x83),
    ]);
    let space = AddressSpace::x86(&memory, &LONG);
    let read = |address| space.read(Gva(address), &mut [0]).unwrap_err();
    let not_mapped = AddressError::NotMapped {
        address: 0x1234,
        level: 1,
        entry: 0xdead_0006,
    };
    assert_eq!(read(0x1234), not_mapped);
    let device = AddressError::Page {
        address: 0x2030,
        gpa: Gpa(0xfee0_0030),
        source: Unbacked,
    };
    assert_eq!(read(0x2030), device);
    let lost = AddressError::Table {
        address: 0x20_1234,
        level: 1,
        table: Gpa(0x1_0000_0000),
        source: Unbacked,
    };
    assert_eq!(read(0x20_1234), lost);
    for address in [0xdead_0000_0040_0000, 1 << 47, !(1 << 47)] {
        assert_eq!(read(address), AddressError::NonCanonical { address });
    }
    let expected = [
        "0x2000 0xfee00000 4K rwx ---",
        "the level 1 table at 0x100000000, which translates 0x200000, cannot be read",
        "0x400000 0x0 2048K rwx ---",
    ];
    assert_eq!(lines(space.mappings(..)), expected);
}

#[test]
fn ranges_are_read_and_written_across_pages() {
    let memory = long_mode_memory(&[(0x4008, 0x9007), (0x4010, 0x7001)]);
    let space = AddressSpace::x86(&memory, &LONG);
    let mut expected = image(&memory);
    space.write(Gva(0x1ffe), b"hello").unwrap();
    expected[0x9ffe..0xa000].copy_from_slice(b"he");
    expected[0x7000..0x7003].copy_from_slice(b"llo");
    assert_eq!(
        space.write(Gva(0x2ffe), b"hello").unwrap_err().address(),
        0x3000
    );
    assert!(
        image(&memory) == expected,
        "only the first write changes bytes"
    );

    let mut bytes = vec![1; 0x2000];
    assert_eq!(
        space.read(Gva(0x1ffe), &mut bytes).unwrap_err().address(),
        0x3000
    );
    assert_eq!(&bytes[..6], b"hello\0");
    assert_eq!(bytes[0x1001..0x1003], [0, 1]);
}

#[test]
fn access_to_a_large_page_ends_at_its_hole() {
    // The memory ends in the middle of this page of 2 MiB.
    let memory = long_mode_memory(&[(0x3008, 0x87)]);
    let space = AddressSpace::x86(&memory, &LONG);
    let hole = AddressError::Page {
        address: 0x30_0000,
        gpa: Gpa(0x10_0000),
        source: Unbacked,
    };
    let start = Gva(0x2f_dff8);
    assert_eq!(space.write(start, &[7; 0x4000]), Err(hole));
    let slice = image(&memory);
    let mut bytes = [0; 0x4000];
    let read = AddressSpace::x86(&slice[..], &LONG).read(start, &mut bytes);
    assert_eq!(read, Err(hole));
    assert_eq!(bytes.iter().position(|&byte| byte != 7), Some(0x2008));
}

#[test]
fn a_page_may_span_regions() {
    let ranges = [(GuestAddress(0), 0x1000), (GuestAddress(0x1000), 0x1000)];
    let memory = GuestMemoryMmap::<()>::from_ranges(&ranges).unwrap();
    let space = AddressSpace::x86(&memory, &ControlRegisters { cr0: 0, ..LONG });
    space.write(Gva(0xffc), b"12345678").unwrap();
    let mut bytes = [0; 8];
    space.read(Gva(0xffc), &mut bytes).unwrap();
    assert_eq!(&bytes, b"12345678");
    assert_eq!(lines(space.mappings(..)), ["0x0 0x0 4194304K rwx rwx"]);
}

#[test]
fn listing_reads_each_table_once() {
    let tables = (0..29).map(|table| (0x3000 + 8 * table, (4 + table) << 12 | 7));
    let pages = (4..33).map(|table| (table << 12, 0x9007));
    // An adjacent alias of the last table, as Linux has for its espfix stacks.
    let alias = (0x3000 + 8 * 29, 32 << 12 | 7);
    let entries: Vec<_> = tables.chain(pages).chain([alias]).collect();
    let memory = Recorded(long_mode_memory(&entries), RefCell::default());
    assert_eq!(AddressSpace::x86(&memory, &LONG).mappings(..).count(), 30);
    // The root's second half is read for the upper half of the address space.
    let reads = (1..33).map(|table| table << 12).chain([0x1800]);
    assert_eq!(memory.1.take(), Vec::from_iter(reads));
}

/// Each entry of the tables from 0x1000 up to `end` references the next table.
fn aliases(end: u64) -> impl Iterator<Item = (u64, u64)> {
    (0x1000..end)
        .step_by(8)
        .map(|at| (at, (at & !0xfff) + 0x1007))
}

#[test]
fn aliases_of_empty_tables_end_at_once() {
    let memory = memory(&Vec::from_iter(aliases(0x5000)));
    let five_levels = ControlRegisters {
        cr4: LONG.cr4 | 1 << 12,
        ..LONG
    };
    assert_eq!(
        AddressSpace::x86(&memory, &five_levels)
            .mappings(..)
            .count(),
        0
    );
}

#[test]
fn distinct_lists_a_table_once_for_each_set_of_rights() {
    let others = [(0x1010, 0x2005), (0x4000, 0x8007), (0x4008, 0x9007)];
    let memory = memory(&Vec::from_iter(aliases(0x4000).chain(others)));
    let space = AddressSpace::x86(&memory, &LONG);
    let list = |range| {
        let pages = space.mappings(range).distinct().take(10);
        Vec::from_iter(pages.map(|page| page.unwrap().address.0))
    };
    assert_eq!(
        list(Gva(0)..Gva(1 << 47)),
        [0, 0x1000, 2 << 39, 2 << 39 | 0x1000]
    );
    // The first use of the page table lacks the frame 0x8000, so the second is listed too.
    assert_eq!(
        list(Gva(0x1000)..Gva(1 << 40)),
        [0x1000, 0x20_0000, 0x20_1000]
    );
}

#[test]
fn legacy_paging_has_4_mib_pages_only_with_pse() {
    // Two 32-bit entries in each word. The large page's bit 13 is bit 32 of its address.
    let memory = memory(&[(0x1000, 0x2087 << 32), (0x2ff8, 0x9005 << 32 | 0x8003)]);
    let space = |cr4| {
        let efer = Efer::Value(0);
        AddressSpace::x86(&memory, &ControlRegisters { cr4, efer, ..LONG })
    };
    let small = ["0x7fe000 0x8000 4K rwx ---", "0x7ff000 0x9000 4K r-x r-x"];
    assert_eq!(lines(space(0).mappings(..)), small);
    assert_eq!(space(0).translate(Gva(0x7f_f123)).unwrap().gpa, Gpa(0x9123));
    assert_eq!(
        lines(space(0x10).mappings(..)),
        ["0x400000 0x100000000 4096K rwx rwx"]
    );
    let address = 1 << 32 | 0x7f_f123;
    assert_eq!(
        space(0).translate(Gva(address)),
        Err(AddressError::NonCanonical { address })
    );
}

/// QEMU's TCG sets bit 5 in the PDPTEs that it uses, although that bit is reserved.
#[test]
fn pae_paging_ignores_the_flags_of_a_pdpte() {
    let memory = memory(&[(0x1038, 0x2021), (0x2000, 0x20_00e7 | NO_EXECUTE)]);
    let registers = ControlRegisters {
        cr3: 0x1020,
        efer: Efer::LegacyMode,
        ..LONG
    };
    let space = AddressSpace::x86(&memory, &registers);
    assert_eq!(
        lines(space.mappings(..)),
        ["0xc0000000 0x200000 2048K rw- rw-"]
    );
}

fn register_error<A>(space: AddressSpace<&[u8], A>, address: A) -> String
where
    A: Copy + From<u64> + Into<u64> + std::fmt::Debug,
{
    assert!(
        space
            .mappings(..)
            .any(|page| matches!(page, Err(AddressError::Registers { .. })))
    );
    match space.translate(address) {
        Err(AddressError::Registers { source, .. }) => source.to_string(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn impossible_registers_are_named() {
    let none: &[u8] = &[];
    let x86 = |cr4, efer| AddressSpace::x86(none, &ControlRegisters { cr4, efer, ..LONG });
    assert!(register_error(x86(0, Efer::LongMode), Gva(0)).contains("CR4.PAE"));
    assert!(register_error(x86(0x2_0020, Efer::Value(0)), Gva(0)).contains("CR4.PCIDE"));
    assert!(register_error(AddressSpace::ept(none, 0), Gpa(0)).contains("EPTP"));
    let host = ControlRegisters { cr0: 0, ..LONG };
    assert!(register_error(AddressSpace::npt(none, &host), Gpa(0)).contains("CR0.PG"));
    let arm = |sctlr| {
        AddressSpace::arm64(
            none,
            &arm::Registers {
                sctlr,
                ..Default::default()
            },
        )
    };
    assert!(register_error(arm(1), Gva(0)).contains("T0SZ is 0"));
    assert!(register_error(arm(1), Gva(!0)).contains("T1SZ is 0"));
    assert_eq!(
        register_error(arm(1 << 25 | 1), Gva(0)),
        RegisterError::BigEndian.to_string()
    );
    let stage_2 = arm::Stage2Registers { vtcr: 16, vttbr: 0 };
    assert!(register_error(AddressSpace::arm64_stage_2(none, &stage_2), Gpa(0)).contains("SL0"));
}

#[test]
fn arm_addresses_are_physical_after_reset() {
    let memory = memory(&[]);
    let space = AddressSpace::arm64(&memory, &arm::Registers::default());
    assert_eq!(
        space.translate(Gva(0x80_4008_0000)).unwrap().gpa,
        Gpa(0x80_4008_0000)
    );
    let address = 0xffff_8000_8000_0000;
    assert_eq!(
        space.translate(Gva(address)),
        Err(AddressError::NonCanonical { address })
    );
}

/// Debian's Linux 6.12 on QEMU's `-cpu max` has 52-bit addresses, five levels and tags.
#[test]
fn arm_translates_with_debians_registers() {
    const TCR: u64 = 0x0950_01f6_b54c_350c;
    let memory = memory(&[
        (0x1_0000, 0x1_1003),
        (0x1_1000, 0x1_2003),
        (0x1_2000, 0x1_3003),
        (0x1_3010, 0x1_4003),
        // Its access flag is clear.
        (0x1_4000, 0x424f_20c3 | 1 << 53),
        // A block of 512 GiB, with bits 51:50 of its address in bits 9:8.
        (0x2_0078, 0x2_1003),
        (0x2_1ff8, 1 << 54 | 1 << 48 | 0x701),
    ]);
    let registers = arm::Registers {
        sctlr: 1,
        tcr: TCR,
        ttbr0: 0x1_0001,
        ttbr1: 7 << 48 | 0x2_0001,
    };
    let space = AddressSpace::arm64(&memory, &registers);
    for address in [0x40_074c, 0xb400_0000_0040_074c] {
        assert_eq!(space.translate(Gva(address)).unwrap().gpa, Gpa(0x424f_274c));
    }
    let kernel = space.translate(Gva(0x12ff_ffff_ffff_f000)).unwrap();
    assert_eq!(kernel.gpa, Gpa(0xd_007f_ffff_f000));
    let user = "0x400000 0x424f2000 4K r-- r-x";
    let block = "0xffffff8000000000 0xd000000000000 536870912K rwx ---";
    assert_eq!(lines(space.mappings(..)), [user, block]);
    let tagged = Gva(0xb400_0000_0040_0000)..Gva(0xb400_0000_0041_0000);
    assert_eq!(lines(space.mappings(tagged)), [user]);
    assert_eq!(lines(space.mappings(Gva(0x12ff_ffff_ffff_f000)..)), [block]);
    assert_eq!(lines(space.mappings(..Gva(1 << 63))), [user]);

    let without_user = arm::Registers {
        tcr: TCR | 1 << 7,
        ..registers
    };
    let space = AddressSpace::arm64(&memory, &without_user);
    assert_eq!(
        space.translate(Gva(0x40_0000)),
        Err(AddressError::Disabled { address: 0x40_0000 })
    );
    assert_eq!(lines(space.mappings(..)), [block]);
}

/// Each second stage has four levels at 0x1000, and moves the guest's frames 1 to 7 up by 0x10.
#[test]
fn nested_guest_is_inspected_through_each_second_stage() {
    let stage_2 = arm::Stage2Registers {
        vtcr: 5 << 16 | 2 << 6 | 16,
        vttbr: 0x1000,
    };
    for format in ["EPT", "NPT", "Arm"] {
        let (table_flags, read_only) = if format == "Arm" { (3, 0x43) } else { (7, 5) };
        let tables = (1..4).map(|table| (table << 12, (table + 1) << 12 | table_flags));
        let frames = (1..8).map(|frame| (0x4000 + 8 * frame, (frame + 0x10) << 12 | read_only));
        let guest_tables = UPPER_TABLES.map(|(at, entry)| (at + 0x1_0000, entry));
        let guest_pages = [(0x1_4000, 0x7007), (0x1_4008, 0x5007), (0x1_3008, 0x9007)];
        let entries = tables.chain(frames).chain(guest_tables).chain(guest_pages);
        let memory = memory(&Vec::from_iter(entries));
        let stage = match format {
            "EPT" => AddressSpace::ept(&memory, 0x1000 | 3 << 3 | 6),
            "NPT" => AddressSpace::npt(&memory, &LONG),
            _ => AddressSpace::arm64_stage_2(&memory, &stage_2),
        };
        assert_eq!(
            lines(stage.mappings(..Gpa(0x2000))),
            ["0x1000 0x11000 4K r-x r-x"]
        );

        let guest = AddressSpace::x86(&stage, &LONG);
        guest.write(Gva(0xfff), b"ab").unwrap();
        let bytes = image(&memory);
        assert_eq!([bytes[0x1_7fff], bytes[0x1_5000]], *b"ab");
        let swapped_table = AddressError::Table {
            address: 0x20_0000,
            level: 1,
            table: Gpa(0x9000),
            source: AddressError::NotMapped {
                address: 0x9000,
                level: 1,
                entry: 0,
            },
        };
        let listed = Vec::from_iter(guest.mappings(..).map(|page| page.map(|page| page.gpa)));
        assert_eq!(
            listed,
            [Ok(Gpa(0x7000)), Ok(Gpa(0x5000)), Err(swapped_table)]
        );
    }
}

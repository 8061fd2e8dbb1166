//! Checks the pages that `mappings` lists against individual walks.

use std::cell::Cell;

use guest_paging::x86::{
    Access, AccessKind, Context, PageSize, Pdptes, Privilege, Processor, Registers, Vendor,
    distinct_mappings, mappings, probe,
};
use guest_paging::{Exchange, Gpa, Gva, PinnedMemory, TableMemory, Unbacked};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

const PROCESSOR: Processor = Processor {
    vendor: Vendor::Intel,
    maxphyaddr: 46,
    gib_pages: true,
    pse36: true,
};
/// Long-mode registers with SMAP and protection keys enabled. Neither feature may hide a page from
/// the listing.
const LONG: Registers = Registers {
    cr0: 1 << 31 | 1,
    cr3: 0x1000,
    cr4: 1 << 5 | 1 << 21 | 1 << 22,
    efer: 1 << 8 | 1 << 10 | 1 << 11,
    pkru: u32::MAX,
    pkrs: 0,
    pdptes: Pdptes::Memory,
};

fn memory(entries: &[(u64, u64)]) -> GuestMemoryMmap {
    let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x1_0000)]).unwrap();
    for &(at, entry) in entries {
        memory.write_obj(entry, GuestAddress(at)).unwrap();
    }
    memory
}

/// Counts loads.
struct CountingMemory<'a>(PinnedMemory<'a>, Cell<u32>);

impl TableMemory for CountingMemory<'_> {
    type Error = Unbacked;
    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        self.1.set(self.1.get() + 1);
        self.0.load_u64(at)
    }
    fn load_u32(&self, at: Gpa) -> Result<u32, Unbacked> {
        self.0.load_u32(at)
    }
    fn compare_exchange_u64(&self, at: Gpa, old: u64, new: u64) -> Exchange<u64, Unbacked> {
        self.0.compare_exchange_u64(at, old, new)
    }
    fn compare_exchange_u32(&self, at: Gpa, old: u32, new: u32) -> Exchange<u32, Unbacked> {
        self.0.compare_exchange_u32(at, old, new)
    }
}

#[test]
fn pages_of_all_sizes_are_found_in_both_halves() {
    let memory = memory(&[
        (0x1000, 0x2007),
        (0x1ff8, 0x2003),
        (0x2000, 0x3007),
        // The next two entries point beyond the end of memory: first a 1 GiB page, then a table.
        (0x2008, 0x4000_0083),
        (0x2018, 0x1dea_0000_0007),
        (0x3008, 0x4007),
        (0x3010, 0x60_0087),
        (0x4008, 0x9007),
        (0x4018, 0xa001 | 5 << 59),
    ]);
    let memory = CountingMemory(PinnedMemory::new(&memory).unwrap(), Cell::default());
    let context = Context::new(&PROCESSOR, &LONG);
    let found = mappings(&memory, &context, 0..=u64::MAX);
    let found: Vec<_> = found
        .map(|page| (page.gva.0, page.translation.gpa.0, page.translation.size))
        .collect();
    let lower = [
        (0x20_1000, 0x9000, PageSize::Size4K),
        (0x20_3000, 0xa000, PageSize::Size4K),
        (0x40_0000, 0x60_0000, PageSize::Size2M),
        (0x4000_0000, 0x4000_0000, PageSize::Size1G),
    ];
    let upper = lower.map(|(gva, gpa, size)| (0xffff_ff80_0000_0000 + gva, gpa, size));
    assert_eq!(found, [lower, upper].concat());
    // The number of walks depends on the entries in the seven tables, not on the 2^36 pages in the
    // address space.
    assert!(memory.1.get() < 7 * 512 * 5, "{} loads", memory.1.get());

    let some = mappings(&memory, &context, 0x20_3fff..=0x40_0000);
    let some: Vec<_> = some.map(|page| page.gva.0).collect();
    assert_eq!(some, [0x20_3000, 0x40_0000]);
}

#[test]
fn mapping_list_matches_per_page_walks() {
    // 32-bit paging: a page of 4 MiB, and a table with every seventh entry present.
    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x1_0000)]).unwrap();
    memory
        .write_obj(0x40_0087u32, GuestAddress(0x1004))
        .unwrap();
    memory.write_obj(0x2007u32, GuestAddress(0x1ffc)).unwrap();
    for entry in (0..1024u32).step_by(7) {
        let at = GuestAddress(0x2000 + u64::from(entry) * 4);
        memory.write_obj(entry << 12 | 7, at).unwrap();
    }
    let memory = PinnedMemory::new(&memory).unwrap();
    let registers = Registers {
        cr4: 1 << 4,
        efer: 0,
        ..LONG
    };
    let context = Context::new(&PROCESSOR, &registers);
    let read = Access::new(AccessKind::Read, Privilege::User);
    let expected_from_walks = (0..1 << 20).map(|page| page << 12).filter(|&gva| {
        let is_new = gva % (4 << 20) == 0 || gva >= 0xffc0_0000;
        is_new && probe(&memory, &context, Gva(gva), read, &mut ()).is_ok()
    });
    let listed = mappings(&memory, &context, 0..=u64::MAX).map(|page| page.gva.0);
    assert_eq!(
        listed.collect::<Vec<_>>(),
        expected_from_walks.collect::<Vec<_>>()
    );
}

/// Each entry of the three upper tables points to the next table, which maps 2^36 pages.
#[test]
fn aliased_tables_are_listed_once_for_each_set_of_permissions() {
    let aliases = (0x1000..0x4000)
        .step_by(8)
        .map(|at| (at, (at & !0xfff) + 0x1007));
    let others = [(0x1ff8, 0x2005), (0x4000, 0x8007), (0x4008, 0x9007)];
    let memory = memory(&aliases.chain(others).collect::<Vec<_>>());
    let memory = CountingMemory(PinnedMemory::new(&memory).unwrap(), Cell::default());
    let context = Context::new(&PROCESSOR, &LONG);
    let list = |range| {
        let pages = distinct_mappings(&memory, &context, range).take(10);
        pages.map(|page| page.gva.0).collect::<Vec<_>>()
    };
    let read_only = 0xffff_ff80_0000_0000;
    assert_eq!(
        list(0..=u64::MAX),
        [0, 0x1000, read_only, read_only + 0x1000]
    );
    assert!(memory.1.get() < 7 * 512 * 5, "{} loads", memory.1.get());
    // The first use of the page table lacks the frame 0x8000, so the second is listed too.
    assert_eq!(list(0x1000..=1 << 40), [0x1000, 0x20_0000, 0x20_1000]);
}

#[test]
fn aliased_tables_are_skipped_with_32_bit_addresses() {
    let legacy = Registers {
        cr4: 0,
        efer: 0,
        ..LONG
    };
    let pae = Registers {
        efer: 0,
        pdptes: Pdptes::Latched([0x1001; 4]),
        ..LONG
    };
    let memory = memory(&[(0x1000, 0x2007), (0x1008, 0x2007), (0x2000, 0x8007)]);
    let memory = PinnedMemory::new(&memory).unwrap();
    for (registers, all) in [(legacy, 2), (pae, 8)] {
        let context = Context::new(&PROCESSOR, &registers);
        assert_eq!(mappings(&memory, &context, 0..=u64::MAX).count(), all);
        assert_eq!(
            distinct_mappings(&memory, &context, 0..=u64::MAX).count(),
            1
        );
    }
}

/// QEMU 7.2's TCG sets bit 5 in the PDPTEs that it uses.
#[test]
fn debugger_translates_through_accessed_pdpte() {
    let memory = memory(&[(0x1000, 0x2021), (0x2000, 0xe3)]);
    for pdptes in [Pdptes::Memory, Pdptes::Latched([0x2021, 0, 0, 0])] {
        let registers = Registers {
            efer: 0,
            pdptes,
            ..LONG
        };
        let found = guest_paging::x86::translate(&memory, &registers, Gva(0x1234));
        assert_eq!(found, Some(Gpa(0x1234)));
        let pinned = PinnedMemory::new(&memory).unwrap();
        let context = Context::new(&PROCESSOR, &registers);
        assert_eq!(mappings(&pinned, &context, 0..=u64::MAX).count(), 1);
        // An ordinary walk must still reject bit 5 as reserved.
        let read = Access::new(AccessKind::Read, Privilege::Supervisor);
        assert!(probe(&pinned, &context, Gva(0x1234), read, &mut ()).is_err());
    }
}

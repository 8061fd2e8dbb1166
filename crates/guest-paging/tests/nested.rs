//! Tests the memory references, faults and flag updates of nested walks.

use crate::support::tables::{EPT, Pages, Tree, X86};
use guest_paging::ept::{self, Fault, Qualification};
use guest_paging::nested::{self, BackingMemory, Cause, Failure, Nested, Stage, StageFault, Trace};
use guest_paging::npt::{self, ExitInfo1};
use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use guest_paging::x86::{Access, AccessKind, Context, ErrorCode, Privilege, Processor};
use guest_paging::x86::{Registers, Vendor};
use guest_paging::{Gpa, Gva, PinnedMemory, Reference, ReferenceKind};

const GVA: u64 = 0x1_2345_6789;
const PAGE_GPA: u64 = 0x5_4000;
const RAM: u64 = 0x20_0000;
const CAPABILITIES: ept::Capabilities = ept::Capabilities {
    maxphyaddr: 46,
    execute_only: false,
    mib_pages: true,
    gib_pages: true,
    mode_based_execute: false,
};
const FLAGS: u64 = 1 << 6;

/// A guest whose page tables are rooted at address 0 and run on one or more EPT stages. Each stage
/// adds 2 MiB to an address.
struct Machine {
    memory: GuestMemoryMmap,
    guest: Context,
    /// The page tables of each stage, starting with the stage that translates guest physical
    /// addresses.
    trees: Vec<Tree>,
    guest_tree: Tree,
}

impl Machine {
    fn new(guest_levels: u32, stages: &[u32]) -> Self {
        let depth = stages.len() as u64;
        let memory = GuestMemoryMmap::from_ranges(&[(
            GuestAddress(0),
            usize::try_from(RAM * (depth + 1)).unwrap(),
        )])
        .unwrap();
        let guest_tree = Tree {
            root: 0,
            levels: guest_levels,
            bits: X86,
            offset: RAM * depth,
        };
        let mut pages = Pages {
            memory: &memory,
            next: guest_tree.offset + 0x1000,
        };
        pages.map(&guest_tree, GVA, PAGE_GPA);
        let trees = stages.iter().zip(1..);
        let trees: Vec<_> = trees
            .map(|(&levels, dimension)| {
                let offset = RAM * (depth - dimension);
                let tree = Tree {
                    root: 0,
                    levels,
                    bits: EPT,
                    offset,
                };
                let mut pages = Pages {
                    memory: &memory,
                    next: offset + 0x1000,
                };
                // Map each page to the address 2 MiB higher.
                for page in (0..dimension * RAM).step_by(0x1000) {
                    pages.map(&tree, page, page + RAM);
                }
                tree
            })
            .collect();
        Self {
            guest: guest(guest_levels, 0),
            memory,
            trees,
            guest_tree,
        }
    }

    fn ept(&self, stage: usize, eptp: u64) -> ept::Context {
        let levels = u64::from(self.trees[stage].levels);
        ept::Context::new(&CAPABILITIES, (levels - 1) << 3 | eptp).unwrap()
    }

    /// Returns the address of the first stage's EPT entry for `gpa` at `level`.
    fn ept_entry(&self, gpa: u64, level: u32) -> GuestAddress {
        let mut pages = Pages {
            memory: &self.memory,
            next: u64::MAX,
        };
        GuestAddress(pages.entry(&self.trees[0], gpa, level))
    }

    fn guest_entry(&self, level: u32) -> GuestAddress {
        let mut pages = Pages {
            memory: &self.memory,
            next: u64::MAX,
        };
        GuestAddress(pages.entry(&self.guest_tree, GVA, level))
    }

    fn update_entry(&self, at: GuestAddress, f: impl FnOnce(u64) -> u64) {
        let entry: u64 = self.memory.read_obj(at).unwrap();
        self.memory.write_obj(f(entry), at).unwrap();
    }

    fn read(&self, at: GuestAddress) -> u64 {
        self.memory.read_obj(at).unwrap()
    }

    /// Performs a nested walk with and without an observer, and asserts that the results match.
    fn walk_with_ept(&self, ept: &ept::Context, access: Access) -> Result<Nested, Failure> {
        let pinned = PinnedMemory::new(&self.memory).unwrap();
        let backing = BackingMemory::new(&pinned, 1);
        let trace = Trace::default();
        let stage = Stage::new(1, ept, backing, &trace);
        let observed = nested::walk(&stage, &self.guest, Gva(GVA), access, &mut &trace);
        let stage = Stage::new(1, ept, backing, ());
        let unobserved = nested::walk(&stage, &self.guest, Gva(GVA), access, &mut ());
        assert_eq!(observed, unobserved);
        observed
    }
}

fn guest(levels: u32, cr3: u64) -> Context {
    let processor = Processor {
        vendor: Vendor::Intel,
        maxphyaddr: 46,
        gib_pages: true,
        pse36: true,
    };
    let la57 = if levels == 5 { 1 << 12 } else { 0 };
    let registers = Registers {
        cr0: 1 << 31 | 1 << 16 | 1,
        cr3,
        cr4: 1 << 5 | la57,
        efer: 0xd00,
        ..Registers::default()
    };
    Context::new(&processor, &registers)
}

const READ: Access = Access::new(AccessKind::Read, Privilege::User);
const WRITE: Access = Access::new(AccessKind::Write, Privilege::User);
const FETCH: Access = Access::new(AccessKind::Fetch, Privilege::User);

fn count_nested_references(guest_levels: u32, ept_levels: u32) -> Vec<Reference> {
    let machine = Machine::new(guest_levels, &[ept_levels]);
    let ept = machine.ept(0, FLAGS);
    let pinned = PinnedMemory::new(&machine.memory).unwrap();
    let trace = Trace::default();
    let stage = Stage::new(1, &ept, BackingMemory::new(&pinned, 1), &trace);
    let nested = nested::walk(&stage, &machine.guest, Gva(GVA), WRITE, &mut &trace).unwrap();
    assert_eq!(nested.address, Gpa(PAGE_GPA + 0x789 + RAM));
    trace.take()
}

#[test]
fn nested_4_level_walk_makes_24_references() {
    let references = count_nested_references(4, 4);
    assert_eq!(references.len(), 24);
    let dimensions: Vec<_> = references.iter().map(|r| r.dimension).collect();
    let mut expected = [1, 1, 1, 1, 0].repeat(4);
    expected.extend([1, 1, 1, 1]);
    assert_eq!(dimensions, expected);
}

#[test]
fn nested_5_level_walk_makes_35_references() {
    assert_eq!(count_nested_references(5, 5).len(), 35);
    assert_eq!(count_nested_references(5, 4).len(), 29);
    assert_eq!(count_nested_references(4, 5).len(), 29);
}

#[test]
fn three_dimensions_of_four_levels_make_124_references() {
    let machine = Machine::new(4, &[4, 4]);
    let (upper, lower) = (machine.ept(0, FLAGS), machine.ept(1, FLAGS));
    let pinned = PinnedMemory::new(&machine.memory).unwrap();
    let trace = Trace::default();
    let lower_stage = Stage::new(2, &lower, BackingMemory::new(&pinned, 2), &trace);
    let stack = Stage::new(1, &upper, &lower_stage, &trace);
    let observed = nested::walk(&stack, &machine.guest, Gva(GVA), READ, &mut &trace).unwrap();
    assert_eq!(observed.address, Gpa(PAGE_GPA + 0x789 + 2 * RAM));
    let references = trace.take();
    assert_eq!(references.len(), 124);
    let of = |dimension| {
        references
            .iter()
            .filter(|r| r.dimension == dimension)
            .count()
    };
    assert_eq!([of(0), of(1), of(2)], [4, 20, 100]);

    let lower_stage = Stage::new(2, &lower, BackingMemory::new(&pinned, 2), ());
    let stack = Stage::new(1, &upper, &lower_stage, ());
    let unobserved = nested::walk(&stack, &machine.guest, Gva(GVA), READ, &mut ());
    assert_eq!(unobserved, Ok(observed));
}

fn violation(gpa: u64, bits: Qualification) -> Failure {
    Failure {
        dimension: 1,
        cause: Cause::Stage(StageFault::Ept(Fault::Violation {
            gpa: Gpa(gpa),
            qualification: bits,
        })),
    }
}

fn misconfiguration(gpa: u64) -> Failure {
    Failure {
        dimension: 1,
        cause: Cause::Stage(StageFault::Ept(Fault::Misconfiguration { gpa: Gpa(gpa) })),
    }
}

const ALL_PERMITTED: Qualification = Qualification::READABLE
    .union(Qualification::WRITABLE)
    .union(Qualification::EXECUTABLE);
const FINAL_ACCESS: Qualification = Qualification::LINEAR.union(Qualification::TRANSLATED);

#[test]
fn absent_ept_page_faults_on_final_access() {
    let machine = Machine::new(4, &[4]);
    let ept = machine.ept(0, 0);
    machine.update_entry(machine.ept_entry(PAGE_GPA, 1), |_| 0);
    for (access, bit) in [
        (READ, Qualification::READ),
        (WRITE, Qualification::WRITE),
        (FETCH, Qualification::FETCH),
    ] {
        let failed = machine.walk_with_ept(&ept, access).unwrap_err();
        assert_eq!(failed, violation(PAGE_GPA + 0x789, bit | FINAL_ACCESS));
    }
}

#[test]
fn permissions_combine_across_levels() {
    let machine = Machine::new(4, &[4]);
    let ept = machine.ept(0, 0);
    machine.update_entry(machine.ept_entry(PAGE_GPA, 3), |entry| entry & !4);
    machine.update_entry(machine.ept_entry(PAGE_GPA, 1), |entry| entry & !2);
    let failed = machine.walk_with_ept(&ept, WRITE).unwrap_err();
    let expected = Qualification::WRITE | Qualification::READABLE | FINAL_ACCESS;
    assert_eq!(failed, violation(PAGE_GPA + 0x789, expected));
    assert!(machine.walk_with_ept(&ept, READ).is_ok());
}

#[test]
fn guest_table_update_counts_as_write() {
    let machine = Machine::new(4, &[4]);
    // The guest's PML4 is in its page 0, which EPT makes read-only.
    machine.update_entry(machine.ept_entry(0, 1), |entry| entry & !2);
    let pml4e = (GVA >> 39 & 511) * 8;
    let both = Qualification::READ | Qualification::WRITE;
    let permitted = ALL_PERMITTED.difference(Qualification::WRITABLE);
    let expected = violation(pml4e, both | permitted | Qualification::LINEAR);

    let without_flags = machine.ept(0, 0);
    assert!(machine.walk_with_ept(&without_flags, READ).is_ok());
    machine.update_entry(machine.guest_entry(4), |entry| entry & !0x20);
    assert_eq!(machine.walk_with_ept(&without_flags, READ), Err(expected));
    machine.update_entry(machine.guest_entry(4), |entry| entry | 0x20);
    // With EPT accessed and dirty flags enabled, even loading a guest entry counts as a write.
    assert_eq!(
        machine.walk_with_ept(&machine.ept(0, FLAGS), READ),
        Err(expected)
    );
}

#[test]
fn malformed_entries_are_misconfigurations_and_have_no_qualification() {
    let gpa = PAGE_GPA + 0x789;
    for (level, bad) in [
        (1, 0x0000_0000_0000_0032_u64), // writable, not readable
        (1, 0x0000_0000_0000_0036),
        (1, 0x0000_0000_0000_0034), // execute-only, which this processor lacks
        (1, 0x0000_0000_0000_0017), // memory types 2, 3 and 7
        (1, 0x0000_0000_0000_001f),
        (1, 0x0000_0000_0000_003f),
        (1, 0x0000_4000_0000_0037), // beyond MAXPHYADDR
        (2, 0x0000_0000_0000_000f), // bits 6:3 of an entry that references a table
        (2, 0x0000_0000_0000_10b7), // a 2 MiB page that is not aligned
        (3, 0x0000_0000_0020_00b7),
        (4, 0x0000_0000_0000_0087), // bit 7 of a PML4E
    ] {
        let machine = Machine::new(4, &[4]);
        let pinned = PinnedMemory::new(&machine.memory).unwrap();
        let ept = machine.ept(0, 0);
        machine
            .memory
            .write_obj(bad, machine.ept_entry(PAGE_GPA, level))
            .unwrap();
        let access = nested::StageAccess {
            kind: AccessKind::Read,
            purpose: nested::Purpose::Physical,
            user_address: false,
        };
        let stage = Stage::new(1, &ept, BackingMemory::new(&pinned, 1), ());
        let failed = stage.translate(Gpa(gpa), access).unwrap_err();
        assert_eq!(failed, misconfiguration(gpa), "level {level}: {bad:#x}");
    }
}

#[test]
fn execute_only_pages_are_fetched_and_not_read() {
    let machine = Machine::new(4, &[4]);
    let ept = ept::Context::new(
        &ept::Capabilities {
            execute_only: true,
            ..CAPABILITIES
        },
        3 << 3,
    )
    .unwrap();
    machine.update_entry(machine.ept_entry(PAGE_GPA, 1), |entry| entry & !3);
    assert!(machine.walk_with_ept(&ept, FETCH).is_ok());
    let expected = Qualification::READ | Qualification::EXECUTABLE | FINAL_ACCESS;
    let failed = machine.walk_with_ept(&ept, READ).unwrap_err();
    assert_eq!(failed, violation(PAGE_GPA + 0x789, expected));
}

#[test]
fn mode_based_execute_uses_user_execute_bit() {
    let machine = Machine::new(4, &[4]);
    let ept = ept::Context::new(
        &ept::Capabilities {
            mode_based_execute: true,
            ..CAPABILITIES
        },
        3 << 3,
    )
    .unwrap();
    let failed = machine.walk_with_ept(&ept, FETCH).unwrap_err();
    let expected = Qualification::FETCH | ALL_PERMITTED | FINAL_ACCESS;
    assert_eq!(failed, violation(PAGE_GPA + 0x789, expected));
    for level in 1..=4 {
        machine.update_entry(machine.ept_entry(PAGE_GPA, level), |entry| {
            entry & !4 | 1 << 10
        });
    }
    assert!(machine.walk_with_ept(&ept, FETCH).is_ok());
    // Clear U/S to make this a supervisor-mode linear address.
    machine.update_entry(machine.guest_entry(1), |entry| entry & !4);
    let kernel = Access::new(AccessKind::Fetch, Privilege::Supervisor);
    let failed = machine.walk_with_ept(&ept, kernel).unwrap_err();
    let permitted = Qualification::READABLE | Qualification::WRITABLE;
    let expected = Qualification::FETCH | permitted | Qualification::EXECUTABLE_USER | FINAL_ACCESS;
    assert_eq!(failed, violation(PAGE_GPA + 0x789, expected));
}

#[test]
fn accessed_and_dirty_flags_are_set_in_each_dimension() {
    let machine = Machine::new(4, &[4]);
    let table = machine.ept_entry(PAGE_GPA, 2);
    let leaf = machine.ept_entry(PAGE_GPA, 1);
    let pml4_leaf = machine.ept_entry(0, 1);
    let clear = || {
        for at in [table, leaf, pml4_leaf] {
            machine.update_entry(at, |entry| entry & !0x300);
        }
        machine.update_entry(machine.guest_entry(1), |entry| entry & !0x60);
    };
    clear();
    machine.walk_with_ept(&machine.ept(0, 0), WRITE).unwrap();
    assert_eq!(machine.read(leaf) & 0x300, 0, "flags are not enabled");
    assert_eq!(machine.read(machine.guest_entry(1)) & 0x60, 0x60);

    clear();
    machine.walk_with_ept(&machine.ept(0, FLAGS), READ).unwrap();
    assert_eq!(machine.read(table) & 0x300, 0x100);
    assert_eq!(machine.read(leaf) & 0x300, 0x100);
    assert_eq!(machine.read(pml4_leaf) & 0x300, 0x300, "tables are written");
    assert_eq!(machine.read(machine.guest_entry(1)) & 0x60, 0x20);
    machine
        .walk_with_ept(&machine.ept(0, FLAGS), WRITE)
        .unwrap();
    assert_eq!(machine.read(leaf) & 0x300, 0x300);
}

#[test]
fn probing_stages_write_nothing() {
    let machine = Machine::new(4, &[4]);
    let ept = machine.ept(0, FLAGS);
    let leaf = machine.ept_entry(PAGE_GPA, 1);
    machine.update_entry(leaf, |entry| entry & !0x300);
    machine.update_entry(machine.guest_entry(2), |entry| entry & !0x20);
    let pinned = PinnedMemory::new(&machine.memory).unwrap();
    let trace = Trace::default();
    let stage = Stage::new(1, &ept, BackingMemory::new(&pinned, 1), &trace).probing();
    nested::probe(&stage, &machine.guest, Gva(GVA), WRITE, &mut &trace).unwrap();
    let references = trace.take();
    assert!(references.iter().all(|r| r.kind == ReferenceKind::Load));
    assert_eq!(machine.read(leaf) & 0x300, 0);
}

#[test]
fn guest_page_fault_is_attributed_to_guest_tables() {
    let machine = Machine::new(4, &[4]);
    machine.update_entry(machine.guest_entry(1), |entry| entry & !2);
    let failed = machine
        .walk_with_ept(&machine.ept(0, 0), WRITE)
        .unwrap_err();
    assert_eq!(failed.dimension, 0);
    let Cause::PageFault(fault) = failed.cause else {
        panic!("{failed}");
    };
    let expected = ErrorCode::PRESENT | ErrorCode::WRITE | ErrorCode::USER;
    assert_eq!(fault.error_code, expected);
}

#[test]
fn lower_stage_fault_is_attributed_to_that_stage() {
    let machine = Machine::new(4, &[4, 4]);
    let (upper, lower) = (machine.ept(0, 0), machine.ept(1, 0));
    let mut pages = Pages {
        memory: &machine.memory,
        next: u64::MAX,
    };
    // In the lower stage, unmap the page that holds the upper stage's root table.
    let at = pages.entry(&machine.trees[1], 0, 1);
    machine.update_entry(GuestAddress(at), |_| 0);
    let pinned = PinnedMemory::new(&machine.memory).unwrap();
    let lower_stage = Stage::new(2, &lower, BackingMemory::new(&pinned, 2), ());
    let stack = Stage::new(1, &upper, &lower_stage, ());
    let failed = nested::walk(&stack, &machine.guest, Gva(GVA), READ, &mut ()).unwrap_err();
    assert_eq!(failed.dimension, 2);
    let StageFault::Ept(Fault::Violation { gpa, qualification }) = (match failed.cause {
        Cause::Stage(fault) => fault,
        other => panic!("{other}"),
    }) else {
        panic!("{failed}");
    };
    assert_eq!(gpa, Gpa(0));
    assert_eq!(qualification, Qualification::READ | Qualification::LINEAR);
}

#[test]
fn out_of_range_gpa_is_ept_violation() {
    let machine = Machine::new(4, &[4]);
    machine.update_entry(machine.guest_entry(1), |_| 1 << 48 >> 4 | 0x67);
    let ept = machine.ept(0, 0);
    let failed = machine.walk_with_ept(&ept, READ).unwrap_err();
    let expected = Qualification::READ | FINAL_ACCESS;
    assert_eq!(failed, violation((1 << 44) + 0x789, expected));
    let pinned = PinnedMemory::new(&machine.memory).unwrap();
    let stage = Stage::new(1, &ept, BackingMemory::new(&pinned, 1), ());
    let access = nested::StageAccess {
        kind: AccessKind::Read,
        purpose: nested::Purpose::Physical,
        user_address: false,
    };
    let failed = stage.translate(Gpa(1 << 48), access).unwrap_err();
    assert_eq!(failed, violation(1 << 48, Qualification::READ));
}

/// Creates a guest that runs on nested page tables. Both sets of tables use the x86 entry format.
fn npt_machine() -> (GuestMemoryMmap, Context, npt::Context, [Tree; 2]) {
    let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x40_0000)]).unwrap();
    let tree = |offset| Tree {
        root: 0,
        levels: 4,
        bits: X86,
        offset,
    };
    let (guest_tree, nested_tree) = (tree(RAM), tree(0));
    let mut pages = Pages {
        memory: &memory,
        next: RAM + 0x1000,
    };
    pages.map(&guest_tree, GVA, PAGE_GPA);
    pages.next = 0x1000;
    for page in (0..RAM).step_by(0x1000) {
        pages.map(&nested_tree, page, page + RAM);
    }
    let processor = Processor {
        vendor: Vendor::Amd,
        maxphyaddr: 48,
        gib_pages: true,
        pse36: true,
    };
    let registers = Registers {
        cr0: 1 << 31 | 1 << 16 | 1,
        cr4: 1 << 5,
        efer: 0xd00,
        ..Registers::default()
    };
    let npt = npt::Context::new(&processor, &registers).unwrap();
    (memory, guest(4, 0), npt, [guest_tree, nested_tree])
}

fn npt_failure(
    level: u32,
    gpa: u64,
    access: Access,
    change: impl FnOnce(u64) -> u64,
) -> npt::NestedPageFault {
    let (memory, guest, npt, [_, tree]) = npt_machine();
    let mut pages = Pages {
        memory: &memory,
        next: u64::MAX,
    };
    let at = GuestAddress(pages.entry(&tree, gpa, level));
    let entry: u64 = memory.read_obj(at).unwrap();
    memory.write_obj(change(entry), at).unwrap();
    let pinned = PinnedMemory::new(&memory).unwrap();
    let stage = Stage::new(1, &npt, BackingMemory::new(&pinned, 1), ());
    let failed = nested::walk(&stage, &guest, Gva(GVA), access, &mut ()).unwrap_err();
    match failed.cause {
        Cause::Stage(StageFault::Npt(fault)) => fault,
        other => panic!("{other}"),
    }
}

#[test]
fn nested_page_faults_report_walk_stage() {
    let final_fault = npt_failure(1, PAGE_GPA, READ, |_| 0);
    assert_eq!(final_fault.exit_info_2, Gpa(PAGE_GPA + 0x789));
    let expected = ExitInfo1::USER | ExitInfo1::FINAL_ADDRESS;
    assert_eq!(final_fault.exit_info_1, expected);

    // A read-only guest table faults, because even loading an entry counts as a write.
    let table_fault = npt_failure(1, 0, FETCH, |entry| entry & !2);
    assert_eq!(table_fault.exit_info_2, Gpa((GVA >> 39 & 511) * 8));
    let expected = ExitInfo1::PRESENT | ExitInfo1::WRITE | ExitInfo1::USER | ExitInfo1::GUEST_TABLE;
    assert_eq!(table_fault.exit_info_1, expected);

    // A supervisor-only nested entry faults, because every access counts as a user-mode access.
    let user_fault = npt_failure(1, PAGE_GPA, FETCH, |entry| entry & !4);
    let expected =
        ExitInfo1::PRESENT | ExitInfo1::USER | ExitInfo1::FETCH | ExitInfo1::FINAL_ADDRESS;
    assert_eq!(user_fault.exit_info_1, expected);

    let reserved = npt_failure(2, PAGE_GPA, READ, |entry| entry | 1 << 50);
    // The modified level 2 entry also maps the guest's tables, so the walk faults on a guest table
    // first.
    let expected = ExitInfo1::PRESENT
        | ExitInfo1::WRITE
        | ExitInfo1::USER
        | ExitInfo1::RESERVED
        | ExitInfo1::GUEST_TABLE;
    assert_eq!(reserved.exit_info_1, expected);
}

#[test]
fn nested_page_tables_of_four_levels_make_24_references() {
    let (memory, guest, npt, _) = npt_machine();
    let pinned = PinnedMemory::new(&memory).unwrap();
    let trace = Trace::default();
    let stage = Stage::new(1, &npt, BackingMemory::new(&pinned, 1), &trace);
    let nested = nested::walk(&stage, &guest, Gva(GVA), WRITE, &mut &trace).unwrap();
    assert_eq!(nested.address, Gpa(PAGE_GPA + 0x789 + RAM));
    assert_eq!(trace.take().len(), 24);
}

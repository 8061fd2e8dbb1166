//! Fuzzes two-stage walks for Arm, VT-d and nested page tables. Memory references must be bounded
//! by the levels, an observer must not change the result, and walks that set A/D bits must
//! terminate.

use std::fmt::Debug;

use arbitrary::{Result, Unstructured};
use guest_paging::arm;
use guest_paging::nested::{self, BackingMemory, Cause, GuestPaging, Stage, Structures, Trace};
use guest_paging::tlb::StageCache;
use guest_paging::vm_memory::GuestMemoryMmap;
use guest_paging::x86::{self, Access, AccessKind, Processor, Vendor};
use guest_paging::{Gpa, Gva, Paging, PinnedMemory, npt, vtd};

use crate::Reached;
use crate::hostile_tables::{address, near, tables};

const GOALS: &[&str] = &["Arm translation", "VT-d translation", "NPT translation"];

/// Reads tables, a pair of stages and accesses from `data`, in this order.
pub fn two_stages(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, walk_all)
}

fn walk_all(input: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let sort: u8 = input.int_in_range(0..=2)?;
    // On Arm: valid, accessed, and readable in both stages.
    let memory = tables(input, if sort == 0 { 0x443 } else { 7 })?;
    match sort {
        0 => {
            let (upper, lower) = (arm_stage_1(input)?, arm_stage_2(input)?);
            for _ in 0..ACCESSES_MAX {
                let access = arm::Access {
                    kind: *input.choose(&KINDS)?,
                    el0: input.arbitrary()?,
                };
                reached.add(
                    "Arm translation",
                    compare(&memory, &upper, &lower, address(input)?, access),
                );
            }
        }
        1 => {
            let (upper, lower) = (first_stage(input)?, second_stage(input)?);
            for _ in 0..ACCESSES_MAX {
                let access = *input.choose(&Access::ALL)?;
                reached.add(
                    "VT-d translation",
                    compare(&memory, &upper, &lower, gva(input)?, access),
                );
            }
        }
        _ => {
            let (upper, lower) = (first_stage(input)?, nested_page_tables(input)?);
            for _ in 0..ACCESSES_MAX {
                let access = *input.choose(&Access::ALL)?;
                reached.add(
                    "NPT translation",
                    compare(&memory, &upper, &lower, gva(input)?, access),
                );
            }
        }
    }
    Ok(())
}

/// Returns whether the address has a translation.
fn compare<C, S>(
    memory: &GuestMemoryMmap,
    upper: &C,
    lower: &S,
    input: C::Input,
    access: <C as Paging>::Access,
) -> bool
where
    C: GuestPaging<Input: Copy, Translation: Debug + PartialEq>,
    Cause: From<C::Fault>,
    S: Structures,
{
    let pinned = PinnedMemory::new(memory).expect("one aligned region");
    let silent = Stage::new(1, lower, BackingMemory::new(&pinned, 1), ()).probing();
    let expected = nested::probe(&silent, upper, input, access, &mut ());
    let trace = Trace::default();
    let traced = Stage::new(1, lower, BackingMemory::new(&pinned, 1), &trace).probing();
    let found = nested::probe(&traced, upper, input, access, &mut &trace);
    assert_eq!(found, expected, "with an observer");
    let cache = StageCache::new(lower, 4);
    let cached = Stage::new(1, &cache, BackingMemory::new(&pinned, 1), ()).probing();
    assert_eq!(
        nested::probe(&cached, upper, input, access, &mut ()),
        expected,
        "with a cache"
    );
    let references = trace.take().len();
    assert!(references < 6 * 6, "{references} references");
    // Setting A/D bits may alter entries that another table aliases, so only check termination.
    let marking = Stage::new(1, lower, BackingMemory::new(&pinned, 1), ());
    let _end = nested::walk(&marking, upper, input, access, &mut ());
    found.is_ok()
}

fn arm_stage_1(input: &mut Unstructured<'_>) -> Result<arm::Context> {
    let tg0_and_t0sz = input.int_in_range(0..=2_u64)? << 14 | input.int_in_range(16..=39_u64)?;
    let registers = arm::Registers {
        sctlr: 1,
        tcr: u64::from(input.arbitrary::<u32>()?) << 32 | tg0_and_t0sz,
        ttbr0: near(input)?,
        ttbr1: 0,
    };
    let mut context = arm::Context::new(&registers).expect("little-endian tables");
    context.set_pan(input.arbitrary()?);
    Ok(context)
}

fn arm_stage_2(input: &mut Unstructured<'_>) -> Result<arm::Context> {
    // TG0, SL0 and T0SZ that fit each other, with and without concatenated tables.
    let shape = *input.choose(&[0x0090, 0x0058, 0x0022, 0x8090, 0x4056])?;
    Ok(arm::Context::stage_2(&arm::Stage2Registers {
        vtcr: u64::from(input.arbitrary::<u8>()?) << 16 | shape,
        vttbr: near(input)?,
    }))
}

fn first_stage(input: &mut Unstructured<'_>) -> Result<x86::Context> {
    let stage = vtd::FirstStage {
        table: near(input)?,
        five_levels: input.arbitrary()?,
        write_protect: input.arbitrary()?,
        haw: input.int_in_range(32..=52)?,
        gib_pages: input.arbitrary()?,
    };
    Ok(stage.context())
}

fn second_stage(input: &mut Unstructured<'_>) -> Result<vtd::Context> {
    let capabilities = vtd::Capabilities {
        haw: input.int_in_range(32..=52)?,
        mib_pages: input.arbitrary()?,
        gib_pages: input.arbitrary()?,
        snoop_control: input.arbitrary()?,
        flags: input.arbitrary()?,
    };
    let levels = input.int_in_range(3..=5)?;
    Ok(vtd::Context::new(&capabilities, Gpa(near(input)?), levels))
}

/// In each format of a host: 32-bit, PAE, 4-level and 5-level paging.
fn nested_page_tables(input: &mut Unstructured<'_>) -> Result<npt::Context> {
    let (cr4, efer) = *input.choose(&[(0x10, 0), (0x20, 0x800), (0x20, 0xc00), (0x1020, 0xc00)])?;
    let registers = x86::Registers {
        cr0: 1 << 31 | 1 << 16,
        cr3: near(input)?,
        cr4,
        efer,
        ..x86::Registers::default()
    };
    let processor = Processor {
        vendor: Vendor::Amd,
        maxphyaddr: 48,
        gib_pages: true,
        pse36: true,
    };
    Ok(npt::Context::new(&processor, &registers).expect("CR0.PG is set"))
}

fn gva(input: &mut Unstructured<'_>) -> Result<Gva> {
    Ok(Gva(address(input)? & 0x7fff_ffff_ffff))
}

const KINDS: [AccessKind; 3] = [AccessKind::Read, AccessKind::Write, AccessKind::Fetch];
const ACCESSES_MAX: usize = 16;

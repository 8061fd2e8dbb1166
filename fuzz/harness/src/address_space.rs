//! Inspects hostile tables under arbitrary registers, also through a second stage. Translating,
//! listing and reading must agree with each other, and with the walk of a processor.

use std::fmt::Debug;

use arbitrary::{Result, Unstructured};
use guest_paging::nested::{Purpose, StageAccess};
use guest_paging::vm_memory::GuestMemoryMmap;
use guest_paging::x86::{self, AccessKind, ControlRegisters, Efer, Privilege, Processor, Vendor};
use guest_paging::{
    AddressError, AddressSpace, Gpa, Gva, PhysicalMemory, SearchedMemory, arm, ept, npt, probe,
};

use crate::Reached;
use crate::damage::{damaged, one_in};
use crate::hostile_tables::{any_address, near, tables};

const GOALS: &[&str] = &[
    "x86 page",
    "Arm page",
    "page of a second stage",
    "nested page",
    "unreadable table",
    "invalid registers",
];

const PROCESSOR: Processor = Processor {
    vendor: Vendor::Intel,
    maxphyaddr: 52,
    gib_pages: true,
    pse36: true,
};
const CAPABILITIES: ept::Capabilities = ept::Capabilities {
    maxphyaddr: 52,
    mib_pages: true,
    gib_pages: true,
    execute_only: true,
    mode_based_execute: false,
};
const STAGE_READ: StageAccess = StageAccess {
    kind: AccessKind::Read,
    purpose: Purpose::Physical,
    user_address: false,
};

/// Reads tables, then registers and addresses from `data`.
pub fn address_space(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, |u, reached| {
        let is_arm = u.arbitrary()?;
        let memory = tables(u, if is_arm { 0x443 } else { 7 })?;
        for _ in 0..8 {
            if is_arm {
                inspect_arm(u, &memory, reached)?;
            } else {
                inspect_x86(u, &memory, reached)?;
            }
        }
        Ok(())
    })
}

fn inspect_x86(
    u: &mut Unstructured<'_>,
    ram: &GuestMemoryMmap,
    reached: &mut Reached,
) -> Result<()> {
    let (cr4, efer) = *u.choose(&[(0x20, 0xd00), (0x1020, 0xd00), (0x20, 0x800), (0x10, 0)])?;
    let root = near(u)?;
    let raw = x86::Registers {
        cr0: register(u, 1 << 31 | 1)?,
        cr3: register(u, root)?,
        cr4: register(u, cr4)?,
        efer: register(u, efer)?,
        ..x86::Registers::default()
    };
    let registers = ControlRegisters {
        cr0: raw.cr0,
        cr3: raw.cr3,
        cr4: raw.cr4,
        efer: Efer::Value(raw.efer),
    };
    let eptp = register(u, root | 3 << 3)?;
    let at = any_address(u)?;
    let memory = SearchedMemory(ram);

    let read = x86::Access::new(AccessKind::Read, Privilege::Supervisor);
    let walked = probe(
        &memory,
        &x86::Context::new(&PROCESSOR, &raw),
        Gva(at),
        read,
        &mut (),
    );
    // A processor's addresses wrap around outside long mode, and a debugger's do not.
    let walked = walked.ok().map(|page| page.gpa).filter(|_| at >> 32 == 0);
    let found = check(
        &AddressSpace::x86(ram, &registers),
        Gva(at),
        walked,
        reached,
    );
    reached.add("x86 page", found);

    let is_ept = u.arbitrary()?;
    let walked = if is_ept {
        let context = ept::Context::new(&CAPABILITIES, eptp).ok();
        let page = context.and_then(|ept| probe(&memory, &ept, Gpa(at), STAGE_READ, &mut ()).ok());
        page.map(|page| page.address)
    } else {
        let context = npt::Context::new(&PROCESSOR, &raw).ok();
        let page = context.and_then(|npt| probe(&memory, &npt, Gpa(at), STAGE_READ, &mut ()).ok());
        page.map(|page| page.gpa)
    };
    let stage = if is_ept {
        AddressSpace::ept(ram, eptp)
    } else {
        AddressSpace::npt(ram, &registers)
    };
    let found = check(&stage, Gpa(at), walked, reached);
    reached.add("page of a second stage", found);
    let found = check(
        &AddressSpace::x86(&stage, &registers),
        Gva(at),
        None,
        reached,
    );
    reached.add("nested page", found);
    Ok(())
}

fn inspect_arm(
    u: &mut Unstructured<'_>,
    ram: &GuestMemoryMmap,
    reached: &mut Reached,
) -> Result<()> {
    // Debian's values with 48 and 52 bits, and a granule of 64 KiB with 52 bits.
    let tcr = *u.choose(&[0x34_b550_3510, 0x0950_01f6_b54c_350c, 0x6_c00c_400c])?;
    let root = near(u)?;
    let registers = arm::Registers {
        sctlr: register(u, 1)?,
        tcr: register(u, tcr)?,
        ttbr0: register(u, root)?,
        ttbr1: register(u, root)?,
    };
    let stage_2 = arm::Stage2Registers {
        vtcr: register(u, 5 << 16 | 2 << 6 | 16)?,
        vttbr: register(u, root)?,
    };
    let at = any_address(u)?;
    let walk = |context: arm::Context| {
        let read = arm::Access {
            kind: AccessKind::Read,
            el0: false,
        };
        let page = probe(&SearchedMemory(ram), &context, at, read, &mut ());
        page.ok().map(|page| page.address)
    };

    let walked = arm::Context::new(&registers).ok().and_then(walk);
    let found = check(
        &AddressSpace::arm64(ram, &registers),
        Gva(at),
        walked,
        reached,
    );
    reached.add("Arm page", found);
    let stage = AddressSpace::arm64_stage_2(ram, &stage_2);
    let found = check(
        &stage,
        Gpa(at),
        walk(arm::Context::stage_2(&stage_2)),
        reached,
    );
    reached.add("page of a second stage", found);
    let found = check(
        &AddressSpace::arm64(&stage, &registers),
        Gva(at),
        None,
        reached,
    );
    reached.add("nested page", found);
    Ok(())
}

/// Returns whether `at` is mapped. `walked` is its translation by a processor, if there is one.
fn check<M, A>(
    space: &AddressSpace<M, A>,
    at: A,
    walked: Option<Gpa>,
    reached: &mut Reached,
) -> bool
where
    M: PhysicalMemory<Error: Debug + PartialEq>,
    A: Copy + Debug + PartialEq + From<u64> + Into<u64>,
{
    let translated = space.translate(at);
    let has_invalid_registers = matches!(translated, Err(AddressError::Registers { .. }));
    reached.add("invalid registers", has_invalid_registers);
    reached.add(
        "unreadable table",
        matches!(translated, Err(AddressError::Table { .. })),
    );
    if walked.is_some() && !has_invalid_registers {
        assert_eq!(translated.as_ref().ok().map(|page| page.gpa), walked);
    }
    let read = space.read(at, &mut [0; 9]);
    if translated.is_err() {
        assert_eq!(read.as_ref().err(), translated.as_ref().err());
    }

    let mut previous = None;
    let listed = space.mappings(at..).take(4);
    for page in listed.flatten() {
        assert_eq!(space.translate(page.address), Ok(page));
        assert!(previous < Some(page.address.into()), "pages ascend");
        previous = Some(page.address.into());
    }
    for page in space.mappings(..).distinct().take(4).flatten() {
        assert_eq!(space.translate(page.address), Ok(page));
    }
    match space.mappings(at..=at).next() {
        None => assert!(translated.is_err(), "a mapped page is listed"),
        Some(Ok(page)) => assert_eq!(translated.as_ref().map(|found| found.leaf), Ok(page.leaf)),
        // A listing needs the whole table, and a translation only one entry.
        Some(Err(_)) => {}
    }
    translated.is_ok()
}

/// Returns `usual`, a damaged form of it, or any value.
fn register(u: &mut Unstructured<'_>, usual: u64) -> Result<u64> {
    if !one_in(u, 4)? {
        Ok(usual)
    } else if u.arbitrary()? {
        damaged(u, usual)
    } else {
        u.arbitrary()
    }
}

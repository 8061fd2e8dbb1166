//! Fuzzes nested page walks. Memory references must be bounded by the levels, an observer must not
//! change the result, and composed EPT must not grant extra access.

use arbitrary::{Result, Unstructured};
use guest_paging::nested::{
    self, BackingMemory, Composed, ComposedEpt, Failure, Layer, Nested, Purpose, Stage,
    StageAccess, Trace,
};
use guest_paging::vm_memory::GuestMemoryMmap;
use guest_paging::x86::{Access, AccessKind, Context, Processor, Registers, Vendor};
use guest_paging::{Gpa, Gva, PinnedMemory, ept};

use crate::Reached;
use crate::hostile_tables::{address, near, tables};

const GOALS: &[&str] = &[
    "translated through three stages",
    "walk failed",
    "composed entry filled",
    "violation reflected",
];

/// Reads tables, their roots and accesses from `data`, in this order.
pub fn nested_walk(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, walk_all)
}

fn walk_all(input: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let memory = tables(input, 7)?;
    let guest = guest(input)?;
    let (upper, lower) = (ept(input)?, ept(input)?);
    let mut composed = ComposedEpt::new(8);
    for _ in 0..input.int_in_range(1..=ACCESSES_MAX)? {
        let gva = Gva(address(input)? & 0x7fff_ffff_ffff);
        let access = *input.choose(&Access::ALL)?;
        compare(&memory, &guest, &upper, &lower, gva, access, reached);
        let gpa = Gpa(address(input)? & 0xffff_ffff_ffff);
        compose(
            &memory,
            &mut composed,
            &upper,
            &lower,
            gpa,
            access.kind,
            reached,
        );
    }
    Ok(())
}

/// Compares walks without side effects, then runs one that sets accessed and dirty bits.
fn compare(
    memory: &GuestMemoryMmap,
    guest: &Context,
    upper: &ept::Context,
    lower: &ept::Context,
    gva: Gva,
    access: Access,
    reached: &mut Reached,
) {
    let pinned = PinnedMemory::new(memory).expect("one aligned region");
    let silent = Stage::new(2, lower, BackingMemory::new(&pinned, 2), ()).probing();
    let silent = Stage::new(1, upper, silent, ()).probing();
    let expected = nested::probe(&silent, guest, gva, access, &mut ());
    let trace = Trace::default();
    let traced = Stage::new(2, lower, BackingMemory::new(&pinned, 2), &trace).probing();
    let traced = Stage::new(1, upper, traced, &trace).probing();
    let found: std::result::Result<Nested, Failure> =
        nested::probe(&traced, guest, gva, access, &mut &trace);
    assert_eq!(found, expected, "with an observer");
    reached.add("translated through three stages", found.is_ok());
    reached.add("walk failed", found.is_err());
    let references = trace.take().len();
    assert!(references < 5 * 5 * 5, "{references} references");
    let marking = Stage::new(2, lower, BackingMemory::new(&pinned, 2), ());
    let marking = Stage::new(1, upper, marking, ());
    if let (Ok(marked), Ok(probed)) = (
        nested::walk(&marking, guest, gva, access, &mut ()),
        expected,
    ) {
        // Setting A/D bits may alter an entry that another table aliases, so compare only page
        // sizes.
        assert_eq!(marked.guest.size, probed.guest.size);
    }
}

fn compose(
    memory: &GuestMemoryMmap,
    composed: &mut ComposedEpt,
    upper: &ept::Context,
    lower: &ept::Context,
    gpa: Gpa,
    kind: AccessKind,
    reached: &mut Reached,
) {
    let access = StageAccess {
        kind,
        purpose: Purpose::Translated,
        user_address: false,
    };
    let pinned = PinnedMemory::new(memory).expect("one aligned region");
    // A/D updates may have changed entries of these tables too.
    composed.invept();
    let outcome = composed.violation(&pinned, lower, upper, gpa, access);
    let hardware =
        ept::Context::new(&CAPABILITIES, ComposedEpt::eptp(upper)).expect("4 or 5 levels");
    let found = ept::walk(&*composed, &hardware, gpa, access, &mut ());
    reached.add("composed entry filled", matches!(outcome, Composed::Filled));
    reached.add(
        "violation reflected",
        matches!(outcome, Composed::Reflect(_)),
    );
    match outcome {
        Composed::Filled => {
            let probing = Stage::new(2, lower, BackingMemory::new(&pinned, 2), ()).probing();
            let below = Stage::new(1, upper, probing, ()).probing();
            let expected: std::result::Result<Gpa, Failure> = below.descend(gpa, access);
            if let (Ok(found), Ok(expected)) = (found, expected) {
                assert_eq!(found.address, expected);
            }
        }
        Composed::Reflect(_) | Composed::Own(_) => assert!(found.is_err(), "nothing was filled"),
    }
}

fn guest(input: &mut Unstructured<'_>) -> Result<Context> {
    let processor = Processor {
        vendor: *input.choose(&[Vendor::Intel, Vendor::Amd])?,
        maxphyaddr: 40,
        gib_pages: input.arbitrary()?,
        pse36: true,
    };
    let registers = Registers {
        cr0: 1 << 31 | input.arbitrary::<u64>()? & 1 << 16,
        cr3: near(input)?,
        cr4: 1 << 5,
        efer: 1 << 10 | 1 << 11,
        ..Registers::default()
    };
    Ok(Context::new(&processor, &registers))
}

fn ept(input: &mut Unstructured<'_>) -> Result<ept::Context> {
    let flags = input.arbitrary::<u64>()? & 1 << 6;
    Ok(ept::Context::new(&CAPABILITIES, near(input)? | flags | 3 << 3 | 6).expect("4 or 5 levels"))
}

const CAPABILITIES: ept::Capabilities = ept::Capabilities {
    maxphyaddr: 40,
    execute_only: true,
    mib_pages: true,
    gib_pages: true,
    mode_based_execute: false,
};
const ACCESSES_MAX: usize = 8;

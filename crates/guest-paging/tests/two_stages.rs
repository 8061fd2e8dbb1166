//! Tests two-stage translation for Arm and VT-d by comparing nested walks with separate walks of
//! each stage.

use guest_paging::arm;
use guest_paging::model::arena::Random;
use guest_paging::nested::{
    self, BackingMemory, Cause, Failure, GuestPaging, Purpose, Stage, StageAccess, StageFault,
    Structures, Trace,
};
use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use guest_paging::x86::{Access, AccessKind, Privilege};
use guest_paging::{
    Exchange, Gpa, Gva, Paging, PinnedMemory, Reference, TableMemory, Unbacked, WalkError, vtd,
};
use proptest::prelude::*;

/// Number of pages in the backing memory; the upper half contains the tables of the lower stage.
const PAGES: u64 = 32;
const LOWER_ROOT: u64 = PAGES / 2;

fn memory() -> GuestMemoryMmap {
    let size = usize::try_from(PAGES << 12).unwrap();
    GuestMemoryMmap::from_ranges(&[(GuestAddress(0), size)]).unwrap()
}

/// Memory that translates every access with a full walk of the lower stage.
struct TranslatedMemory<'m, S> {
    backing: &'m PinnedMemory<'m>,
    structures: &'m S,
}

impl<S: Structures> TranslatedMemory<'_, S> {
    fn find(&self, at: Gpa, kind: AccessKind, purpose: Purpose, user: bool) -> Option<Gpa> {
        let access = StageAccess {
            kind,
            purpose,
            user_address: user,
        };
        let walked = self.structures.walk::<_, _, true>(
            self.backing,
            at,
            access,
            &mut Vec::<Reference>::new(),
        );
        walked.ok().map(|mapping| mapping.address)
    }

    fn entry(&self, at: Gpa, kind: AccessKind) -> Result<Gpa, Unbacked> {
        self.find(at, kind, Purpose::Table, false).ok_or(Unbacked)
    }
}

impl<S: Structures> TableMemory for TranslatedMemory<'_, S> {
    type Error = Unbacked;

    fn load_u32(&self, _: Gpa) -> Result<u32, Unbacked> {
        Err(Unbacked)
    }

    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        self.backing.load_u64(self.entry(at, AccessKind::Read)?)
    }

    fn compare_exchange_u32(&self, _: Gpa, _: u32, _: u32) -> Exchange<u32, Unbacked> {
        Err(Unbacked)
    }

    fn compare_exchange_u64(&self, at: Gpa, current: u64, new: u64) -> Exchange<u64, Unbacked> {
        let at = self.entry(at, AccessKind::Write)?;
        self.backing.compare_exchange_u64(at, current, new)
    }
}

/// The result of a walk: an address, the guest's fault, or a failure of the stage below.
#[derive(Debug, PartialEq)]
enum Outcome<F> {
    Address(Gpa),
    Fault(F),
    Below,
}

/// Checks that a nested walk agrees with a walk through `TranslatedMemory`. Each walk gets its own
/// copy of memory. Returns whether the translation succeeded.
fn compare<C, S>(words: &[u64], upper: &C, lower: &S, input: C::Input, access: C::Access) -> bool
where
    C: GuestPaging<Input: Copy, Fault: std::fmt::Debug + PartialEq>,
    Cause: From<C::Fault>,
    S: Structures,
    C::Fault: TryFrom<Cause>,
{
    let memories = [memory(), memory()];
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
    for memory in &memories {
        memory.write_slice(&bytes, GuestAddress(0)).unwrap();
    }
    let [backing, other] = memories.each_ref().map(|of| PinnedMemory::new(of).unwrap());
    let stack = Stage::new(1, lower, BackingMemory::new(&backing, 1), ());
    let found = match nested::walk(&stack, upper, input, access, &mut ()) {
        Ok(found) => Outcome::Address(found.address),
        Err(Failure {
            dimension: 0,
            cause,
        }) => Outcome::Fault(C::Fault::try_from(cause).ok().expect("the guest's fault")),
        Err(_) => Outcome::Below,
    };
    let translated_memory = TranslatedMemory {
        backing: &other,
        structures: lower,
    };
    let expected =
        match guest_paging::walk(&translated_memory, upper, input, access, &mut Vec::new()) {
            Ok(translation) => {
                let (gpa, access) = C::to_stage(&translation, access);
                let last =
                    translated_memory.find(gpa, access.kind, access.purpose, access.user_address);
                last.map_or(Outcome::Below, Outcome::Address)
            }
            Err(WalkError::Fault(fault)) => Outcome::Fault(fault),
            Err(_) => Outcome::Below,
        };
    assert_eq!(found, expected);
    let [left, right] = memories.each_ref().map(|memory| {
        let mut bytes = bytes.clone();
        memory.read_slice(&mut bytes, GuestAddress(0)).unwrap();
        bytes
    });
    assert!(left == right, "the flags differ");
    matches!(found, Outcome::Address(_))
}

/// Generates a memory image with random upper-stage tables in the first 8 pages. The lower stage
/// identity-maps these pages, but some of its entries are corrupted.
fn words(random: &mut Random, entry: impl Fn(u64, u64) -> u64, lower_flags: u64) -> Vec<u64> {
    let mut words = vec![0; usize::try_from(PAGES * 512).unwrap()];
    let mut store = |page: u64, index: u64, word| {
        words[usize::try_from(page * 512 + index).unwrap()] = word;
    };
    for page in 0..8 {
        for index in 0..8 {
            let number = random.next();
            store(page, index, entry(number % 8, number >> 3));
        }
    }
    for level in 0..3 {
        store(
            LOWER_ROOT + level,
            0,
            (LOWER_ROOT + level + 1) << 12 | lower_flags,
        );
    }
    for page in 0..8 {
        let number = random.next();
        let bad = if number.is_multiple_of(16) {
            number & 0xfff
        } else {
            0
        };
        store(LOWER_ROOT + 3, page, page << 12 | lower_flags ^ bad);
    }
    words
}

/// Returns a random address whose table indices are all below 8.
fn address(random: &mut Random) -> u64 {
    let index = |shift: u32, number: u64| (number >> shift & 7) << (12 + 9 * (shift / 3));
    let number = random.next();
    [0, 3, 6, 9]
        .map(|shift| index(shift, number))
        .iter()
        .sum::<u64>()
        | number >> 40 & 0xff8
}

const KINDS: [AccessKind; 3] = [AccessKind::Read, AccessKind::Write, AccessKind::Fetch];

/// Four levels of 4 KiB at address 0. The low two bits of `flags` are HA and HD.
fn arm_stage_1(flags: u64) -> arm::Context {
    let tcr = (flags & 3) << 39 | 5 << 32 | 16;
    arm::Context::new(&arm::Registers {
        sctlr: 1,
        tcr,
        ttbr0: 0,
        ttbr1: 0,
    })
    .unwrap()
}

/// The same for stage 2, at `LOWER_ROOT`.
fn arm_stage_2(flags: u64) -> arm::Context {
    arm::Context::stage_2(&arm::Stage2Registers {
        vtcr: (flags & 3) << 21 | 5 << 16 | 2 << 6 | 16,
        vttbr: LOWER_ROOT << 12,
    })
}

/// Builds a stage 1 descriptor from the random bits in `number`. Most results are valid.
fn descriptor(frame: u64, number: u64) -> u64 {
    let mut entry = frame << 12 | number & 0xc0 | 0x403;
    if number >> 12 & 15 == 0 {
        entry &= !(1 << (number >> 16 & 1));
    }
    if number >> 20 & 7 == 0 {
        entry &= !0x400;
    }
    entry | (number >> 24 & 1) << 51 | (number >> 32 & number >> 36 & 3) << 53
}

/// The flags of a valid stage 2 table or page descriptor that is accessed, readable and writable.
const STAGE_2: u64 = 0x4c3;

fn first_stage_entry(frame: u64, number: u64) -> u64 {
    let mut entry = frame << 12 | 7 | number & 0x360;
    if number >> 12 & 7 == 0 {
        entry &= !(1 << (number >> 16 & 3));
    }
    if number >> 20 & 15 == 0 {
        entry |= 1 << 7;
    }
    entry
}

/// The read and write permission bits of a VT-d second-stage entry.
const SECOND_STAGE: u64 = 3;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(200)))]
    #[test]
    fn arm_stages_match_independent_walks(seed: u64) {
        let mut random = Random(seed);
        let words = words(&mut random, descriptor, STAGE_2);
        let pan = random.next() & 1 != 0;
        let mut upper = arm_stage_1(random.next());
        upper.set_pan(pan);
        let lower = arm_stage_2(random.next());
        for _ in 0..8 {
            let number = random.next();
            let kind = KINDS[usize::try_from(number % 3).unwrap()];
            let access = arm::Access { kind, el0: number & 64 != 0 };
            compare(&words, &upper, &lower, address(&mut random), access);
        }
    }

    #[test]
    fn vtd_stages_match_independent_walks(seed: u64) {
        let mut random = Random(seed);
        let words = words(&mut random, first_stage_entry, SECOND_STAGE);
        let (upper, lower) = vtd_stages(random.next() & 1 != 0);
        for _ in 0..8 {
            let number = random.next();
            let kind = KINDS[usize::try_from(number % 3).unwrap()];
            let privilege = [Privilege::User, Privilege::Supervisor];
            let access = Access::new(kind, privilege[usize::from(number & 64 != 0)]);
            compare(&words, &upper, &lower, Gva(address(&mut random)), access);
        }
    }
}

fn vtd_stages(flags: bool) -> (guest_paging::x86::Context, vtd::Context) {
    let first = vtd::FirstStage {
        table: 0,
        five_levels: false,
        write_protect: true,
        haw: 48,
        gib_pages: true,
    };
    let capabilities = vtd::Capabilities {
        haw: 48,
        mib_pages: true,
        gib_pages: true,
        snoop_control: false,
        flags,
    };
    let second = vtd::Context::new(&capabilities, Gpa(LOWER_ROOT << 12), 4);
    (first.context(), second)
}

#[test]
fn random_stages_include_valid_mappings() {
    let (mut arm_through, mut vtd_through) = (0, 0);
    let mut random = Random(1);
    for _ in 0..200 {
        let tables = words(&mut random, descriptor, STAGE_2);
        let upper = arm_stage_1(1);
        let lower = arm_stage_2(1);
        let access = arm::Access {
            kind: AccessKind::Read,
            el0: true,
        };
        let input = address(&mut random);
        arm_through += u32::from(compare(&tables, &upper, &lower, input, access));
        let tables = words(&mut random, first_stage_entry, SECOND_STAGE);
        let (upper, lower) = vtd_stages(true);
        let access = Access::new(AccessKind::Read, Privilege::User);
        let input = Gva(address(&mut random));
        vtd_through += u32::from(compare(&tables, &upper, &lower, input, access));
    }
    assert!(
        arm_through > 5 && vtd_through > 5,
        "{arm_through}, {vtd_through}"
    );
}

/// Asserts that a walk of two 4-level stages makes 24 references. The lower stage has to translate
/// four table addresses and the final address.
fn count<C, S>(memory: &GuestMemoryMmap, upper: &C, lower: &S, input: C::Input, access: C::Access)
where
    C: GuestPaging,
    Cause: From<C::Fault>,
    S: Structures,
    Failure: std::fmt::Debug,
    <C as Paging>::Translation: std::fmt::Debug,
{
    let pinned = PinnedMemory::new(memory).unwrap();
    let trace = Trace::default();
    let stack = Stage::new(1, lower, BackingMemory::new(&pinned, 1), &trace);
    let walked = nested::walk(&stack, upper, input, access, &mut &trace).unwrap();
    assert_eq!(walked.address, Gpa(0x5678));
    let references = trace.take();
    let upper = references.iter().filter(|of| of.dimension == 0).count();
    assert_eq!((references.len(), upper), (24, 4));
}

/// Builds a 4-level identity map of all memory, with its root in page `first`. `table` and `page`
/// are the flags for non-leaf and leaf entries.
fn identity(memory: &GuestMemoryMmap, first: u64, table: u64, page: u64) {
    let store = |at: u64, entry: u64| memory.write_obj(entry, GuestAddress(at)).unwrap();
    for level in 0..3 {
        store((first + level) << 12, (first + level + 1) << 12 | table);
    }
    for number in 0..PAGES {
        store(((first + 3) << 12) + 8 * number, number << 12 | page);
    }
}

#[test]
fn nested_4_level_walk_makes_24_references() {
    let arm_memory = memory();
    identity(&arm_memory, 0, 3, 0x443);
    identity(&arm_memory, LOWER_ROOT, 3, 0x4c3);
    let upper = arm_stage_1(0);
    let lower = arm_stage_2(0);
    let access = arm::Access {
        kind: AccessKind::Read,
        el0: true,
    };
    count(&arm_memory, &upper, &lower, 0x5678, access);

    let vtd_memory = memory();
    identity(&vtd_memory, 0, 0x27, 0x67);
    identity(&vtd_memory, LOWER_ROOT, 3, 3);
    let (upper, lower) = vtd_stages(false);
    let access = Access::new(AccessKind::Read, Privilege::User);
    count(&vtd_memory, &upper, &lower, Gva(0x5678), access);
}

#[test]
fn stage2_fault_identifies_its_origin() {
    let memory = memory();
    identity(&memory, 0, 3, 0x443);
    identity(&memory, LOWER_ROOT, 3, 0x4c3);
    // In stage 2, unmap the page that holds the guest's level 2 table.
    let at = GuestAddress(((LOWER_ROOT + 3) << 12) + 8 * 2);
    memory.write_obj(0_u64, at).unwrap();
    let upper = arm_stage_1(0);
    let lower = arm_stage_2(0);
    let pinned = PinnedMemory::new(&memory).unwrap();
    let stack = Stage::new(1, &lower, BackingMemory::new(&pinned, 1), ());
    let access = arm::Access {
        kind: AccessKind::Read,
        el0: true,
    };
    let failure = nested::walk(&stack, &upper, 0x5678, access, &mut ()).unwrap_err();
    let fault = arm::Fault {
        kind: arm::FaultKind::Translation,
        level: 1,
    };
    let cause = Cause::Stage(StageFault::Arm(fault));
    assert_eq!(
        failure,
        Failure {
            dimension: 1,
            cause
        }
    );
}

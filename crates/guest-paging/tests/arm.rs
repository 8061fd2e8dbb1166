//! Compares Armv8 table walks with a reference model, for every granule size.

use guest_paging::arm::{self, Access, Context, Fault, FaultKind};
use guest_paging::model::arena::Random;
use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use guest_paging::x86::AccessKind;
use guest_paging::{AddressError, AddressSpace, Gpa, Gva, PinnedMemory, Reference, WalkError};
use proptest::prelude::*;

/// Memory size in 64 KiB pages.
const PAGES: u64 = 8;
const WORDS: u64 = PAGES << 13;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Stage {
    One {
        upper: bool,
        pan: bool,
        tagged: bool,
    },
    Two,
}

/// The fields of the registers. The root table is at address 0, which suits any size.
#[derive(Debug)]
struct Fields {
    stage: Stage,
    granule: u32,
    tsz: u32,
    /// The code in IPS or PS.
    output_size: u64,
    levels: u32,
    ds: bool,
    hardware_access: bool,
    hardware_dirty: bool,
}

impl Fields {
    fn tg0(&self) -> u64 {
        [0, 2, 1][(self.granule as usize - 12) / 2]
    }

    fn flags(&self) -> u64 {
        u64::from(self.hardware_access) | u64::from(self.hardware_dirty) << 1
    }

    /// The other half is left unset.
    fn stage_1(&self, upper: bool, tagged: bool) -> arm::Registers {
        let tg1 = [2, 1, 3][(self.granule as usize - 12) / 2];
        let half = if upper {
            u64::from(tagged) << 38 | tg1 << 30 | u64::from(self.tsz) << 16
        } else {
            u64::from(tagged) << 37 | self.tg0() << 14 | u64::from(self.tsz)
        };
        let tcr = u64::from(self.ds) << 59 | self.flags() << 39 | self.output_size << 32 | half;
        arm::Registers {
            sctlr: 1,
            tcr,
            ttbr0: 0,
            ttbr1: 0,
        }
    }

    fn stage_2(&self) -> arm::Stage2Registers {
        let start = match (self.granule, self.levels) {
            (12, 5) => 1 << 33,
            (12, 1) => 3 << 6,
            (12, levels) => u64::from(levels - 2) << 6,
            (_, levels) => u64::from(levels - 1) << 6,
        };
        let sizes = self.output_size << 16 | self.tg0() << 14 | u64::from(self.tsz);
        let vtcr = u64::from(self.ds) << 32 | self.flags() << 21 | start | sizes;
        arm::Stage2Registers { vtcr, vttbr: 0 }
    }
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Mapped(u64),
    Fault(u8),
    Absent,
}

/// A reference implementation of Arm ARM D8.2 to D8.5, with the manual's level numbers.
fn model(words: &mut [u64], r: &Fields, input: u64, access: Access) -> Outcome {
    let bit = |value: u64, n: u32| value >> n & 1 == 1;
    let granule = r.granule;
    let index_bits = granule - 3;
    let input_bits = 64 - r.tsz;
    let (stage_1, upper, pan, tagged) = match r.stage {
        Stage::One { upper, pan, tagged } => (true, upper, pan, tagged),
        Stage::Two => (false, false, false, false),
    };
    let lpa = granule == 16 && r.output_size == 6;
    let output_bits = [32, 36, 40, 42, 44, 48, 52][usize::try_from(r.output_size).unwrap()];
    if (input_bits..if tagged { 56 } else { 64 }).any(|n| bit(input, n) != upper) {
        return Outcome::Fault(4);
    }
    let input = input & ((1 << input_bits) - 1);
    let mut table = 0;
    let (mut no_el0, mut no_write, mut no_exec_0, mut no_exec_1) = (false, false, false, false);
    let first = 4 - r.levels.cast_signed();
    for level in first..4 {
        let shift = granule + index_bits * (3 - level).cast_unsigned();
        let mut index = input >> shift;
        if level != first {
            index %= 1 << index_bits;
        }
        let Ok(word) = usize::try_from(table / 8 + index) else {
            return Outcome::Absent;
        };
        let Some(&entry) = words.get(word) else {
            return Outcome::Absent;
        };
        let code = |kind: u8| match u8::try_from(level) {
            Ok(level) => Outcome::Fault(kind | level),
            Err(_) => Outcome::Fault(if kind == 0 { 0x29 } else { 0x2b }),
        };
        let table_or_page = bit(entry, 1);
        let allows_block = match level {
            2 => true,
            1 => granule == 12 || r.ds || lpa,
            0 => granule == 12 && r.ds,
            _ => false,
        };
        if !bit(entry, 0) || !table_or_page && !allows_block {
            return code(0b0100);
        }
        let mut address = (entry % (1 << 48)) >> granule << granule;
        if r.ds {
            address += ((entry >> 48) % 4 + (entry >> 8) % 4 * 4) << 48;
        } else if lpa {
            address += ((entry >> 12) % 16) << 48;
        }
        if address >> output_bits != 0 {
            return code(0);
        }
        if level < 3 && table_or_page {
            no_el0 |= bit(entry, 61);
            no_write |= bit(entry, 62);
            no_exec_0 |= bit(entry, 60);
            no_exec_1 |= bit(entry, 59);
            table = address;
            continue;
        }
        if !bit(entry, 10) && !r.hardware_access {
            return code(0b1000);
        }
        let dirty_managed = r.hardware_access && r.hardware_dirty && bit(entry, 51);
        let allowed = if stage_1 {
            let el0 = bit(entry, 6) && !no_el0;
            let write = (!bit(entry, 7) || dirty_managed) && !no_write;
            match (access.kind, access.el0) {
                (AccessKind::Read, true) => el0,
                (AccessKind::Read, false) => !(pan && el0),
                (AccessKind::Write, true) => el0 && write,
                (AccessKind::Write, false) => write && !(pan && el0),
                (AccessKind::Fetch, true) => !bit(entry, 54) && !no_exec_0,
                (AccessKind::Fetch, false) => !(bit(entry, 53) || no_exec_1 || el0 && write),
            }
        } else {
            match access.kind {
                AccessKind::Read => bit(entry, 6),
                AccessKind::Write => bit(entry, 7) || dirty_managed,
                AccessKind::Fetch => !bit(entry, 54),
            }
        };
        if !allowed {
            return code(0b1100);
        }
        if r.hardware_access {
            words[word] |= 1 << 10;
        }
        if dirty_managed && access.kind == AccessKind::Write {
            words[word] = words[word] & !(1 << 7) | u64::from(!stage_1) << 7;
        }
        return Outcome::Mapped((address >> shift << shift) + input % (1 << shift));
    }
    unreachable!("level 3 maps or faults")
}

fn random_words(random: &mut Random) -> Vec<u64> {
    (0..WORDS)
        .map(|_| {
            let mut entry = (random.next() % (PAGES + 1)) << 16 | 3 | random.next() & 0x4c0;
            if !random.next().is_multiple_of(4) {
                entry |= 0x400;
            }
            // Occasionally set DBM, execute-never and table attributes.
            entry |= random.next() & random.next() & random.next() & 0x7868_0000_0000_0000;
            match random.next() % 16 {
                0 => entry &= !2,
                1 => entry &= !1,
                2 => entry |= 1 << (random.next() % 50),
                _ => {}
            }
            entry
        })
        .collect()
}

fn fields(random: &mut Random) -> Fields {
    let granule = [12, 14, 16][usize::try_from(random.next() % 3).unwrap()];
    let ds = granule != 16 && random.chance(50);
    let least_tsz = if ds || granule == 16 { 12 } else { 16 };
    let tsz = least_tsz + u32::try_from(random.next() % 28).unwrap();
    let index_bits = granule - 3;
    let needed = (64 - tsz - granule).div_ceil(index_bits);
    // Stage 2 can skip the top level if at most 16 concatenated tables can replace it. With 16 KiB
    // and without DS it must.
    let short = needed - 1;
    let fits = short >= 1 && 64 - tsz <= granule + index_bits * short + 4;
    let may_be_long = granule != 14 || ds;
    let two = random.chance(50);
    let is_short = two && fits && (!may_be_long || random.chance(50));
    Fields {
        stage: if two {
            Stage::Two
        } else {
            Stage::One {
                upper: random.chance(50),
                pan: random.chance(50),
                tagged: random.chance(50),
            }
        },
        granule,
        tsz,
        output_size: (random.next() % 10).min(6),
        levels: if is_short { short } else { needed },
        ds,
        hardware_access: random.chance(50),
        hardware_dirty: random.chance(50),
    }
}

/// Checks walks of random tables against the model. Returns the number of successful translations.
fn run(seed: u64) -> u32 {
    let mut random = Random(seed);
    let mut words = random_words(&mut random);
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), bytes.len())]).unwrap();
    memory.write_slice(&bytes, GuestAddress(0)).unwrap();
    let pinned = PinnedMemory::new(&memory).unwrap();
    let mut mapped = 0;
    for _ in 0..100 {
        let registers = fields(&mut random);
        let upper = matches!(registers.stage, Stage::One { upper: true, .. });
        let spread = random.next() >> registers.tsz;
        let ones = if upper {
            !(u64::MAX >> registers.tsz)
        } else {
            0
        };
        let beyond = u64::from(random.next().is_multiple_of(8)) << 63;
        let input = (spread | ones) ^ beyond;
        let kinds = [AccessKind::Read, AccessKind::Write, AccessKind::Fetch];
        let access = Access {
            kind: kinds[usize::try_from(random.next() % 3).unwrap()],
            el0: random.next().is_multiple_of(2),
        };
        let context;
        let inspected;
        if let Stage::One { upper, pan, tagged } = registers.stage {
            let raw = registers.stage_1(upper, tagged);
            let mut stage_1 = Context::new(&raw).unwrap();
            stage_1.set_pan(pan);
            context = stage_1;
            inspected = AddressSpace::arm64(&memory, &raw)
                .translate(Gva(input))
                .map(|page| page.gpa);
        } else {
            let raw = registers.stage_2();
            context = Context::stage_2(&raw);
            let space = AddressSpace::arm64_stage_2(&memory, &raw);
            inspected = space.translate(Gpa(input)).map(|page| page.gpa);
        }
        let expected = model(&mut words, &registers, input, access);
        let found = match arm::walk(&pinned, &context, input, access, &mut ()) {
            Ok(found) => Outcome::Mapped(found.address.0),
            Err(WalkError::Fault(fault)) => Outcome::Fault(fault.status_code()),
            Err(_) => Outcome::Absent,
        };
        match expected {
            Outcome::Mapped(address) => assert_eq!(inspected, Ok(Gpa(address))),
            Outcome::Absent => assert!(matches!(inspected, Err(AddressError::Table { .. }))),
            // Translation faults, then faults of the access flag and of permissions.
            Outcome::Fault(4..8 | 0x2b) => assert!(inspected.is_err()),
            Outcome::Fault(8..16) => assert!(inspected.is_ok()),
            Outcome::Fault(_) => {}
        }
        mapped += u32::from(matches!(found, Outcome::Mapped(_)));
        assert_eq!(
            found, expected,
            "{:x?} {:x?} {:x}",
            registers, access, input
        );
    }
    let mut held = vec![0; bytes.len()];
    memory.read_slice(&mut held, GuestAddress(0)).unwrap();
    let held = held
        .as_chunks::<8>()
        .0
        .iter()
        .map(|word| u64::from_le_bytes(*word));
    assert!(held.eq(words), "flags differ");
    mapped
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(256)))]

    #[test]
    fn walk_matches_model(seed: u64) {
        run(seed);
    }
}

#[test]
fn random_tables_include_valid_mappings() {
    let mapped: u32 = (0..10).map(run).sum();
    assert!(mapped > 100, "{mapped} of 1000");
}

#[test]
fn concatenated_tables_replace_one_level() {
    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x4_0000)]).unwrap();
    // A 43-bit input with 4 KiB granules fits in three levels by concatenating 16 tables, here at
    // 0x1_0000. The walk uses the last entry of the last table.
    for (at, entry) in [
        (0x1_fff8, 0x2_0003_u64),
        (0x2_0000, 0x2_1003),
        (0x2_1000, 0x5_57c3),
    ] {
        memory.write_obj(entry, GuestAddress(at)).unwrap();
    }
    let registers = arm::Stage2Registers {
        vtcr: 2 << 16 | 1 << 6 | 21,
        vttbr: 0x1_0000,
    };
    let pinned = PinnedMemory::new(&memory).unwrap();
    let context = Context::stage_2(&registers);
    let read = Access {
        kind: AccessKind::Read,
        el0: false,
    };
    let mut seen: Vec<Reference> = Vec::new();
    let input = 0x1fff << 30 | 0x123;
    let found = arm::probe(&pinned, &context, input, read, &mut seen).unwrap();
    assert_eq!((found.address, found.inside_bits), (Gpa(0x5_5123), 12));
    assert_eq!(seen.len(), 3);
    let beyond = arm::probe(&pinned, &context, 1 << 43, read, &mut ()).unwrap_err();
    let fault = Fault {
        kind: FaultKind::Translation,
        level: 4,
    };
    assert_eq!(beyond, WalkError::Fault(fault));
}

#[test]
fn controls_outside_the_tables_decide_an_access() {
    use AccessKind::{Fetch, Read, Write};
    const TAG: u64 = 0x5a << 56;
    const TBI0: u64 = 1 << 37;
    const TRANSLATION: Option<u8> = Some(0b0100);
    const PERMISSION: Option<u8> = Some(0b1110);
    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x2000)]).unwrap();
    // A table that excludes EL0's data accesses, and a writable block below it.
    memory
        .write_obj(1 << 61 | 0x1003_u64, GuestAddress(0))
        .unwrap();
    memory.write_obj(0x441_u64, GuestAddress(0x1000)).unwrap();
    let pinned = PinnedMemory::new(&memory).unwrap();
    for (name, sctlr, tcr, input, kind, el0, expected) in [
        ("hierarchy", 1, 25, 0, Write, true, PERMISSION),
        ("HPD0", 1, 1 << 41 | 25, 0, Write, true, None),
        ("E0PD0", 1, 1 << 55 | 25, 0, Fetch, true, TRANSLATION),
        ("EPD0", 1, 1 << 7 | 25, 0, Read, false, TRANSLATION),
        ("no WXN", 1, 25, 0, Fetch, false, None),
        ("WXN", 1 << 19 | 1, 25, 0, Fetch, false, PERMISSION),
        ("PAN", 1, 25, 0, Read, false, None),
        ("EPAN", 1 << 57 | 1, 25, 0, Read, false, PERMISSION),
        (
            "TBID0 on data",
            1,
            1 << 51 | TBI0 | 25,
            TAG,
            Read,
            false,
            None,
        ),
        (
            "TBID0 on code",
            1,
            1 << 51 | TBI0 | 25,
            TAG,
            Fetch,
            false,
            TRANSLATION,
        ),
        ("TCR unset", 1, 0, 0, Read, false, TRANSLATION),
        ("MMU off", 0, 0, 1 << 40, Write, true, None),
        ("MMU off, too wide", 0, 0, !0, Read, false, Some(0)),
    ] {
        let registers = arm::Registers {
            sctlr,
            tcr,
            ttbr0: 0,
            ttbr1: 0,
        };
        let mut context = Context::new(&registers).unwrap();
        context.set_pan(true);
        let status = match arm::probe(&pinned, &context, input, Access { kind, el0 }, &mut ()) {
            Ok(_) => None,
            Err(WalkError::Fault(fault)) => Some(fault.status_code()),
            Err(error) => panic!("{name}: {error}"),
        };
        assert_eq!(status, expected, "{name}");
    }
}

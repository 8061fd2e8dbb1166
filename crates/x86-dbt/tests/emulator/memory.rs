//! Tests memory mappings and snapshots against a reference model.

use seeded_rng::splitmix64;
use x86_dbt::emulator::Error;

use super::*;

#[test]
fn code_and_data_work_at_the_edges_of_the_address_space() {
    for address in [
        0,
        0xffff_f000,
        0x7fff_ffff_f000,
        0xffff_8000_0000_0000,
        !0xfff,
    ] {
        let mut emulator = emulator(Mode::Bits64, Some(0), &[]);
        emulator.map(address, 0x1000, Protection::all()).unwrap();
        // inc byte [rdi]; movzx eax, byte [rdi]; ret
        emulator
            .write(address, b"\xfe\x07\x0f\xb6\x07\xc3")
            .unwrap();
        emulator.write(address + 0xfff, &[41]).unwrap();
        assert_eq!(emulator.call(address, &[address + 0xfff], 99).unwrap(), 42);
        emulator.unmap(address, 0x1000).unwrap();
        emulator.prepare_call(address, &[]).unwrap();
        assert_eq!(fault(emulator.run(99)), (address, AccessKind::Fetch, false));
    }
}

#[test]
fn invalid_requests_change_nothing() {
    let mut emulator = emulator(Mode::Bits64, None, &[]);
    let (regions, all) = (emulator.regions(), Protection::all());
    for (address, size) in [(1, 0x1000), (0, 1), (0, 0)] {
        assert!(matches!(
            emulator.map(address, size, all),
            Err(Error::Unaligned { .. })
        ));
    }
    for (address, size) in [(0x7fff_ffff_f000, 0x2000), (!0xfff, 0x2000), (0, !0xfff)] {
        assert!(matches!(
            emulator.map(address, size, all),
            Err(Error::OutOfRange { .. })
        ));
    }
    assert!(matches!(
        emulator.map(0, DATA, all),
        Err(Error::AlreadyMapped(CODE))
    ));
    for size in [1 << 20, u64::MAX] {
        assert!(matches!(
            emulator.map_anywhere(size, all),
            Err(Error::OutOfMemory(_))
        ));
    }
    assert!(matches!(
        emulator.protect(DATA, 0x3000, all),
        Err(Error::Unmapped(0x2_2000))
    ));
    assert!(matches!(
        emulator.write(DATA + 0x1fff, &[1, 1]),
        Err(Error::Unmapped(0x2_2000))
    ));
    assert!(matches!(
        emulator.read_vec(DATA, 1 << 60),
        Err(Error::Unmapped(0x2_2000))
    ));
    assert_eq!(emulator.read_vec(DATA + 0x1fff, 1).unwrap(), [0]);
    assert_eq!(emulator.regions(), regions);
}

#[test]
fn foreign_snapshots_are_refused() {
    let [mut one, mut other] = MODES.map(|mode| emulator(mode, None, &[]));
    let (first, second, foreign) = (one.snapshot(), one.snapshot(), other.snapshot());
    assert!(matches!(one.restore(&foreign), Err(Error::InvalidSnapshot)));
    one.restore(&first).unwrap();
    one.restore(&second).unwrap();
}

/// Applies random operations to the emulator and to a model. Each mapped page holds either zeros or
/// the code `mov al, VALUE; ret`.
#[test]
fn mappings_and_snapshots_match_a_model() {
    const START: u64 = 0x5555_0000_0000;
    const LOAD: u64 = CODE;
    const STORE: u64 = CODE + 3;
    for mut seed in 0..test_support::sized(4, 40) {
        // mov eax, [rdi]; ret; mov [rdi], esi; ret
        let mut emulator = emulator(Mode::Bits64, Some(0), b"\x8b\x07\xc3\x89\x37\xc3");
        let mut model: [Option<(Protection, u32)>; 8] = [None; 8];
        let mut snapshots = Vec::new();
        for _ in 0..2_000 {
            let [step, page, count, bits, value, ..] = splitmix64(&mut seed).to_le_bytes();
            let page = usize::from(page % 8);
            let pages = page..(page + 1 + usize::from(count % 3)).min(8);
            let (address, size) = (START + page as u64 * 0x1000, pages.len() as u64 * 0x1000);
            let protection = Protection::from_bits_truncate(bits | bits >> 3);
            let code = u32::from_le_bytes([0xb0, value, 0xc3, 0]);
            let entry = model[page];
            let mut access = |function, kind, needs| {
                emulator
                    .prepare_call(function, &[address, code.into()])
                    .unwrap();
                let exit = emulator.run(99);
                let content = entry
                    .filter(|(has, _)| has.intersects(needs))
                    .map(|(_, word)| word);
                match content {
                    Some(_) => assert_eq!(exit, Exit::Returned),
                    None => assert_eq!(fault(exit), (address, kind, entry.is_some())),
                }
                content.map(|word| (u64::from(word), emulator.register(Register::Rax)))
            };
            match step % 16 {
                0 | 1 => {
                    let is_free = model[pages.clone()].iter().all(Option::is_none);
                    assert_eq!(emulator.map(address, size, protection).is_ok(), is_free);
                    if is_free {
                        model[pages].fill(Some((protection, 0)));
                    }
                }
                2 => {
                    emulator.unmap(address, size).unwrap();
                    model[pages].fill(None);
                }
                3 => {
                    let is_mapped = model[pages.clone()].iter().all(Option::is_some);
                    assert_eq!(
                        emulator.protect(address, size, protection).is_ok(),
                        is_mapped
                    );
                    if is_mapped {
                        model[pages]
                            .iter_mut()
                            .flatten()
                            .for_each(|page| page.0 = protection);
                    }
                }
                4 => snapshots.push((emulator.snapshot(), model)),
                5 if !snapshots.is_empty() => {
                    let index = usize::from(value) % snapshots.len();
                    if count % 2 == 0 {
                        snapshots.remove(index);
                    } else {
                        emulator.restore(&snapshots[index].0).unwrap();
                        model = snapshots[index].1;
                    }
                }
                6 | 7 => {
                    assert_eq!(
                        emulator.write(address, &code.to_le_bytes()).is_ok(),
                        entry.is_some()
                    );
                    model[page] = entry.map(|(protection, _)| (protection, code));
                }
                8 | 9 => {
                    if access(STORE, AccessKind::Write, Protection::WRITE).is_some() {
                        model[page] = entry.map(|(protection, _)| (protection, code));
                    }
                }
                10..13 if entry.is_none_or(|(_, word)| word != 0) => {
                    if let Some((word, result)) =
                        access(address, AccessKind::Fetch, Protection::EXECUTE)
                    {
                        assert_eq!(result & 0xff, word >> 8 & 0xff);
                    }
                }
                _ => {
                    if let Some((word, result)) =
                        access(LOAD, AccessKind::Read, !Protection::EXECUTE)
                    {
                        assert_eq!(result, word);
                    }
                }
            }
        }
    }
}

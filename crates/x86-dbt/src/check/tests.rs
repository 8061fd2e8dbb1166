//! Tests the checker on the code generator's output, without running it.

mod corpus;
mod mutations;

use iced_x86::{Decoder, DecoderOptions, Mnemonic};

use super::{Checker, CodeCache, Invariant, Level2, UncheckedUnit, decode};
use crate::codegen::unit::UnitId;
use crate::host::arena::Arena;
use corpus::{Generator, USER};

/// The 64-bit guest code `jmp +0x1000`.
const JUMP: &[u8] = b"\xe9\x00\x10\x00\x00";

fn check_result(unit: &UncheckedUnit) -> Result<(), Invariant> {
    Checker::default()
        .check(unit)
        .map_err(|found| found.invariant)
}

#[test]
fn table_agrees_with_decoder() {
    let (mut rng, mut decoder) = (corpus::rng(), decode::Decoder::default());
    let mut accepted = 0;
    for _ in 0..test_support::sized(5_000, 200_000) {
        let mut bytes = corpus::random_bytes(&mut rng);
        // Vary the displacement and immediate, then the leading bytes.
        for at in (2..8).rev() {
            bytes[at] = rng.below(256) as u8;
            let expected = decoder.decode_uncached(&bytes);
            assert_eq!(decoder.decode(&bytes).copied(), expected, "{bytes:02x?}");
            accepted += usize::from(expected.is_ok());
        }
    }
    assert!(accepted > 1000, "{accepted}");
}

#[test]
fn random_blocks_are_accepted() {
    let (mut generator, mut checker) = (Generator::new(), Checker::default());
    for _ in 0..test_support::sized(500, 50_000) {
        let (guest, unit) = generator.random_unit(true);
        assert_eq!(checker.check(&unit), Ok(()), "{:?} {guest:02x?}", unit.mode);
    }
}

#[test]
fn segment_prefix_on_spill_slot_is_rejected() {
    // fs add rax, r13; cmc
    let mut unit = Generator::new().unit(&[b"\x64\x4c\x01\xe8\xf5", JUMP].concat(), USER);
    assert_eq!(check_result(&unit), Ok(()));
    let mut host = Decoder::new(64, &unit.hot, DecoderOptions::NONE).into_iter();
    let add = host.find(|i| i.mnemonic() == Mnemonic::Add).unwrap();
    let add_and_cmc = &mut unit.hot[add.ip() as usize..=add.next_ip() as usize];
    add_and_cmc.rotate_right(1);
    add_and_cmc[0] = 0x64;
    assert_eq!(check_result(&unit), Err(Invariant::Prefix));
}

#[test]
fn instruction_modified_after_decoding_is_rejected() {
    let admitted = [b"\x0f\x12\x00", JUMP].concat(); // movlps xmm0, [rax]
    for (emitted, expected) in [
        (b"\x0f\x12\x00", Ok(())),
        (b"\x0f\x10\x00", Err(Invariant::GuestAccess)), // movups xmm0, [rax]
        (b"\x0f\x13\x00", Err(Invariant::GuestAccess)), // movlps [rax], xmm0
        (b"\x0f\xae\x00", Err(Invariant::Instruction)), // fxsave [rax]
        (b"\x0f\x01\xef", Err(Invariant::Instruction)), // wrpkru
    ] {
        let emitted = [emitted, JUMP].concat();
        let unit = Generator::new().mismatched_unit(&admitted, &emitted, USER);
        assert_eq!(check_result(&unit), expected, "{emitted:02x?}");
    }
}

#[test]
fn rejected_unit_is_not_written() {
    let mut cache = CodeCache::new(Arena::new(corpus::CACHE_BYTES).unwrap(), Level2::All);
    let mut unit = Generator::new().unit(JUMP, USER);
    unit.start += 1;
    assert!(cache.insert(unit).is_err());
    assert!(
        cache
            .bytes(0, corpus::CACHE_BYTES)
            .iter()
            .all(|&byte| byte == 0)
    );
}

#[test]
fn chaining_respects_calling_convention() {
    let mut cache = CodeCache::new(Arena::new(corpus::CACHE_BYTES).unwrap(), Level2::All);
    // A call has one link for the callee and one for the return.
    let mut unit = Generator::new().unit(b"\xe8\x00\x10\x00\x00", USER);
    cache.insert(unit.clone()).unwrap();
    for (link, expected) in [
        (0, (Mnemonic::Call, 0)),
        (1, (Mnemonic::Jmp, unit.checked_entry)),
    ] {
        assert!(cache.chain(link, UnitId(0), false));
        let at = unit.links[link as usize];
        let i = Decoder::with_ip(64, cache.bytes(at, 5), at.into(), DecoderOptions::NONE).decode();
        assert_eq!((i.mnemonic(), i.near_branch64() as u32), expected);
    }
    unit.checked_entry = 0;
    assert_eq!(check_result(&unit), Err(Invariant::StackPointer));
}

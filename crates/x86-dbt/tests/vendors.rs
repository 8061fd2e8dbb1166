//! Tests the encodings that AMD and Intel execute differently.

use x86_dbt::debug::StopReason;
use x86_dbt::jit::TranslationStore;
use x86_dbt::{ExitReason, Vendor};

use crate::common::{CODE, Guest, STACK};

const START: u64 = 0x1_0000;

/// Runs `code` in memory that is full of HLT. Returns where it has branched to, and the number of
/// bytes pushed.
fn branch(code: &[u8], vendor: Vendor, store: Option<&TranslationStore>) -> (u64, i64) {
    let mut guest = Guest::long_mode(|a| a.hlt().unwrap()).with_vendor(vendor);
    guest.load(0, &vec![0xf4; 0x2_0000]);
    guest.load(START, code);
    guest.load_words(STACK, 8, &[0x1_0200]);
    match vendor {
        Vendor::Amd => guest.load_words(0x3000, 4, &[0x1_0100, 8]),
        Vendor::Intel => guest.load_words(0x3000, 8, &[0x1_0100, 8]),
    }
    guest.load_words(0x4000, 8, &[0, 0x00af_9b00_0000_ffff]);
    let mut state = guest.cpu.state();
    (state.gdtr.base, state.registers.rip) = (0x4000, START);
    state.registers.gpr[..4].copy_from_slice(&[0x1_0300, 5, 0, 0x3000]);
    guest.cpu.set_state(&state);
    guest.cpu.jit_mut().set_threshold(store.map(|_| 0));
    guest.cpu.jit_mut().set_store(store.cloned());
    assert_eq!(guest.run(), ExitReason::Halt);
    let [_, rip, _, rsp] = guest.position();
    (rip - 1, STACK.wrapping_sub(rsp).cast_signed())
}

#[test]
fn branches_follow_the_vendor_when_interpreted_translated_and_loaded() {
    let directory = tempfile::tempdir().unwrap();
    let store = TranslationStore::open(directory.path()).unwrap();
    for (name, code, amd, intel) in [
        ("call", &b"\x66\xe8\x02\0\0\0"[..], (6, 2), (START + 8, 8)),
        (
            "REX.W call",
            b"\x66\x48\xe8\x02\0\0\0",
            (START + 9, 8),
            (START + 9, 8),
        ),
        ("jmp", b"\x66\xe9\x02\0\0\0", (6, 0), (START + 8, 0)),
        ("jmp short", b"\x66\xeb\x02", (5, 0), (START + 5, 0)),
        ("jne", b"\x66\x0f\x85\x02\0\0\0", (7, 0), (START + 9, 0)),
        ("je", b"\x66\x0f\x84\x02\0", (START + 5, 0), (START + 7, 0)),
        ("loop", b"\x66\xe2\x02", (5, 0), (START + 5, 0)),
        (
            "repne loope",
            b"\xf2\xe1\x02",
            (START + 5, 0),
            (START + 3, 0),
        ),
        ("jmp rax", b"\x66\xff\xe0", (0x300, 0), (0x1_0300, 0)),
        ("call rax", b"\x66\xff\xd0", (0x300, 2), (0x1_0300, 8)),
        ("ret", b"\x66\xc3", (0x200, -2), (0x1_0200, -8)),
        ("call far", b"\x48\xff\x1b", (0x1_0100, 16), (0x1_0100, 16)),
        ("jmp far", b"\x48\xff\x2b", (0x1_0100, 0), (0x1_0100, 0)),
    ] {
        for used in [None, Some(&store), Some(&store)] {
            assert_eq!(branch(code, Vendor::Intel, used), intel, "{name}");
            store.flush();
            assert_eq!(branch(code, Vendor::Amd, used), amd, "{name}");
        }
    }
    assert!(store.loaded_units() > 0);
}

#[test]
fn a_prefetch_of_a_register_is_undefined_on_amd() {
    for (vendor, fault) in [(Vendor::Amd, Some((6, 0))), (Vendor::Intel, None)] {
        let mut guest = Guest::long_mode(|a| a.hlt().unwrap()).with_vendor(vendor);
        let state = guest.cpu.state();
        assert_eq!(guest.execute(&state, b"\x0f\x0d\xc0").err(), fault);
    }
}

#[test]
fn a_caught_interrupt_has_a_length() {
    let mut guest = Guest::real_mode(|a| a.db(b"\x2e\x66\xcd\x13").unwrap());
    guest.cpu.debug_mut().catch_system_calls(true);
    let call = StopReason::SystemCall { vector: Some(0x13) };
    assert_eq!(guest.run(), ExitReason::Debug(call));
    assert_eq!(guest.cpu.instruction_length(), Some(4));
    guest.load(CODE, b"\xff\xff");
    assert_eq!(guest.cpu.instruction_length(), None);
}

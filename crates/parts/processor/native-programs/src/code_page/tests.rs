//! Scans and masks of constructed pages.

use super::*;
use crate::scans::{PageUse, Scan, Scans};

const ALL_TRAPS: Traps = Traps {
    cpuid: true,
    rdtsc: true,
};
const MIDDLE: usize = MARGIN + 1000;

fn page(at: usize, code: &[u8]) -> CodePage {
    let mut bytes = [NOP; LENGTH];
    bytes[at..][..code.len()].copy_from_slice(code);
    CodePage(bytes)
}

#[test]
fn scan_cache_is_keyed_by_page_contents_page_use_and_traps() {
    let mut scans = Scans::default();
    let (running, none) = (PageUse::Running(None), Traps::default());
    let cpuid = page(MIDDLE, b"\x0f\xa2");
    // mov eax, 0xa20f
    let operand = page(MIDDLE, b"\xb8\x0f\xa2\0\0");
    let masked = |offsets: &[usize]| Scan::Sensitive(Some(offsets.iter().copied().collect()));
    let cases = [
        (&cpuid, running, none, masked(&[1000])),
        (&cpuid, running, ALL_TRAPS, Scan::Harmless),
        (&cpuid, PageUse::Neighbour, none, Scan::Postponed),
        (&operand, running, none, Scan::Harmless),
        (
            &operand,
            PageUse::Running(Some(1001)),
            none,
            masked(&[1000, 1001]),
        ),
    ];
    for (code, page_use, traps, expected) in cases.iter().chain(&cases) {
        assert_eq!(scans.scan(code, *page_use, *traps), expected);
    }
}

#[test]
fn scan_finds_instructions_across_page_boundaries() {
    let all: [(&str, &[u8]); 13] = [
        ("rdtsc", b"\x0f\x31"),
        ("rdtscp", b"\x0f\x01\xf9"),
        ("cpuid", b"\x0f\xa2"),
        ("xgetbv", b"\x0f\x01\xd0"),
        ("xsavec64", b"\x48\x0f\xc7\x27"),
        ("xsave through a pointer", b"\x0f\xae\x27"),
        ("rdpid", b"\xf3\x0f\xc7\xf8"),
        ("lsl", b"\x0f\x03\xc0"),
        ("sgdt", b"\x0f\x01\x00"),
        ("sysenter", b"\x0f\x34"),
        ("vmcall", b"\x0f\x01\xc1"),
        ("vmmcall", b"\x0f\x01\xd9"),
        ("vmfunc", b"\x0f\x01\xd4"),
    ];
    for (name, code) in all {
        for at in [MARGIN, MARGIN + PAGE]
            .into_iter()
            .flat_map(|border| border - 5..border + 2)
        {
            let is_inside = at + code.len() > MARGIN && at < MARGIN + PAGE;
            assert_eq!(
                page(at, code).is_sensitive(None, Traps::default()),
                is_inside,
                "{name} at {at}"
            );
        }
        assert_eq!(
            page(MIDDLE, code).is_sensitive(None, ALL_TRAPS),
            !matches!(name, "cpuid" | "rdtsc" | "rdtscp")
        );
    }
}

#[test]
fn scan_ignores_operands_and_small_integers() {
    let all: [(&str, &[u8]); 4] = [
        ("mov eax, 0xa20f", b"\xb8\x0f\xa2\0\0"),
        ("and eax, 15; add eax, edx", b"\x83\xe0\x0f\x01\xd0"),
        ("mfence", b"\x0f\xae\xf0"),
        (".long 15", b"\x0f\0\0\0"),
    ];
    for (name, code) in all {
        assert!(
            !page(MARGIN, code).is_sensitive(None, Traps::default()),
            "{name}"
        );
    }
}

#[test]
fn sensitive_bytes_in_jit_data_are_ignored_unless_reachable() {
    for data in [
        &b"\x0f\0\0\xe8\x10\0\0"[..],
        b"\x0f\xa2\x01\x01\x01\x01\0\0",
        // Data as found in V8's safepoint tables. The first decodes as XSAVEOPT, and the second as
        // STR followed by a call.
        b"\x0f\xae\x77\x39\xaf\x14\0\0\0",
        b"\x0f\0\xc8\xe8\x01\xfe\xff\x01\0\0",
        // Data as found in HotSpot's debug information. It decodes as LAR followed by INT3.
        b"\x0f\x02\x06\xcc\x04\0\0\xd6",
    ] {
        let page = page(MIDDLE - 1, &[b"\xc3", data].concat());
        assert!(!page.is_sensitive(Some(0), Traps::default()));
        assert!(page.is_sensitive(Some(MIDDLE - MARGIN), Traps::default()));
    }
}

#[test]
fn masked_page_executes_only_hlt_or_safe_original_instructions() {
    let mut seed = 1_u64;
    for _ in 0..200 {
        let mut code = [(); 80].map(|()| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            seed.to_be_bytes()[0]
        });
        code[60..62].copy_from_slice(b"\x0f\xa2");
        let original = page(MIDDLE, &code);
        let mask = original.mask(&[]).unwrap();
        let masked = page(MARGIN, &original.masked_bytes(&mask));
        for at in (MIDDLE - 20..MIDDLE + 100).filter(|&at| masked.0[at] != HLT) {
            let instruction = masked.decoder(at).decode();
            let bytes = at..at + instruction.len();
            assert_eq!(masked.0[bytes.clone()], original.0[bytes]);
            assert_ne!(instruction.mnemonic(), Mnemonic::Cpuid);
        }
    }
}

#[test]
fn mask_is_minimal_and_stays_inside_page() {
    assert_eq!(
        page(MIDDLE, b"\x66\x0f\xa2").mask(&[]),
        Some([1000, 1001].into())
    );
    assert_eq!(page(MARGIN + 3, b"\x0f\xa2").mask(&[]), None);
}

#[test]
fn scan_finds_overlapping_instructions() {
    let all: [(&str, &[u8]); 3] = [
        ("a jump", b"\xeb\x01\xb8\x0f\xa2"),
        ("an address", b"\x48\x8d\x05\x01\0\0\0\xb8\x0f\xa2"),
        ("padding", b"\0\0\0\x0f\xa2"),
    ];
    for (name, code) in all {
        assert!(
            page(MIDDLE, code).is_sensitive(None, Traps::default()),
            "{name}"
        );
    }
    assert!(page(MARGIN, b"\xb8\x0f\xa2").is_sensitive(Some(1), Traps::default()));
}

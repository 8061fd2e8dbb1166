//! Tests the x86-64-v3 instructions. Compares the translator with the interpreter on random
//! programs, and checks feature enabling and saved vector state.

use iced_x86::code_asm::*;
use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::Value;
use vm_memory::{Bytes, GuestAddress};
use x86_dbt::debug::StopReason;
use x86_dbt::{Cpuid, ExitReason, Features, InvalidState, SavedCpu, Vector, VectorState, Vendor};

use crate::common::{Guest, STACK};
use crate::translator;

/// An address near the end of a page, so that some operands cross into the next page.
const DATA: u64 = 0x1_0fc0;
const CR4_OSXSAVE: u64 = 1 << 18;
const XCR0: u64 = 7;

/// Returns a `Cpuid` with x86-64-v3. Prints a message and returns `None` if the host lacks support.
fn cpuid() -> Option<Cpuid> {
    let plain = Cpuid::new(Vendor::Amd, Features::ALL, 1_000_000_000);
    Some(test_support::require!("avx2", plain.with_x86_64_v3()))
}

/// Creates a 64-bit guest with AVX enabled, or returns `None` if the host lacks support.
pub(crate) fn guest(assemble: impl FnOnce(&mut CodeAssembler)) -> Option<Guest> {
    let mut guest = Guest::long_mode(assemble).with_cpuid(cpuid()?);
    let mut state = guest.cpu.state();
    state.cr4 |= CR4_OSXSAVE;
    (state.registers.gpr[4], state.registers.gpr[5]) = (STACK, DATA);
    guest.cpu.set_state(&state);
    let mut vectors = VectorState::default();
    vectors.xcr0 = XCR0;
    guest.cpu.set_vector_state(&vectors).unwrap();
    guest.platform.deadline = u64::MAX;
    Some(guest)
}

/// Runs `guest` and returns the first exception that it raises, if any.
fn exception(mut guest: Guest) -> Option<Vector> {
    guest.cpu.debug_mut().catch_exceptions(u32::MAX);
    match guest.run() {
        ExitReason::Debug(StopReason::Exception { vector, .. }) => Some(vector),
        _ => None,
    }
}

/// Generates a VEX-encoded instruction with either register operands or a page-crossing memory
/// operand.
fn vex() -> impl Strategy<Value = Vec<u8>> {
    // Each entry is (opcode map, implied prefix, opcode).
    let opcodes = vec![
        (1u8, 0u8, 0x58u8), // vaddps
        (1, 1, 0x59),       // vmulpd
        (1, 3, 0x5e),       // vdivsd
        (1, 2, 0x51),       // vsqrtss
        (1, 1, 0xef),       // vpxor
        (1, 1, 0xfe),       // vpaddd
        (1, 1, 0xd4),       // vpaddq
        (1, 2, 0x6f),       // vmovdqu
        (1, 2, 0x7f),       // vmovdqu to memory
        (1, 1, 0x6f),       // vmovdqa, usually misaligned
        (1, 0, 0x11),       // vmovups to memory
        (1, 1, 0x2f),       // vcomisd
        (2, 1, 0x00),       // vpshufb
        (2, 1, 0x17),       // vptest
        (2, 1, 0x36),       // vpermd
        (2, 1, 0x45),       // vpsrlvd
        (2, 1, 0x58),       // vpbroadcastd
        (2, 1, 0x8c),       // vpmaskmovd
        (2, 1, 0x8e),       // vpmaskmovd to memory
        (2, 1, 0x98),       // vfmadd132ps
        (2, 1, 0xb9),       // vfmadd231ss
        (2, 1, 0x13),       // vcvtph2ps
    ];
    let opcode = prop::sample::select(opcodes);
    let registers = (0u8..16, 0u8..16, 0u8..16);
    let forms = (any::<bool>(), any::<bool>(), any::<bool>());
    (opcode, registers, forms, any::<i8>()).prop_map(
        |((map, prefix, opcode), (to, first, second), (wide, is_256, memory), displacement)| {
            let has_first = !matches!(
                (map, opcode),
                (1, 0x6f | 0x7f | 0x11 | 0x2f) | (2, 0x17 | 0x58 | 0x13)
            );
            let first = if has_first { first } else { 0 };
            let rm = if memory { 5 } else { second };
            let wide = wide && (map, opcode) != (2, 0x58);
            let mut bytes = vec![
                0xc4,
                (!to >> 3 & 1) << 7 | 0x40 | (!rm >> 3 & 1) << 5 | map,
                u8::from(wide) << 7 | (!first & 15) << 3 | u8::from(is_256) << 2 | prefix,
                opcode,
            ];
            if memory {
                bytes.extend([0x45 | (to & 7) << 3, displacement.cast_unsigned() & 0x7f]);
            } else {
                bytes.push(0xc0 | (to & 7) << 3 | rm & 7);
            }
            bytes
        },
    )
}

/// Generates a BMI1 or BMI2 instruction that leaves RSP, RBP and R15 unchanged.
fn bits() -> impl Strategy<Value = Vec<u8>> {
    let free = || prop::sample::select(vec![0u8, 1, 2, 3, 6, 7, 8, 9, 10, 11, 12, 13, 14]);
    // Implied prefix, opcode, and the required value of ModRM.reg.
    let opcodes = vec![
        (0u8, 0xf2u8, None), // andn
        (0, 0xf3, Some(1)),  // blsr
        (0, 0xf3, Some(3)),  // blsi
        (0, 0xf5, None),     // bzhi
        (0, 0xf7, None),     // bextr
        (1, 0xf7, None),     // shlx
        (2, 0xf5, None),     // pext
        (3, 0xf5, None),     // pdep
        (3, 0xf6, None),     // mulx
        (3, 0xf7, None),     // shrx
    ];
    let opcode = prop::sample::select(opcodes);
    (opcode, free(), free(), free(), any::<[bool; 2]>()).prop_map(
        |((prefix, opcode, fixed), to, first, rm, [wide, memory])| {
            let to = fixed.unwrap_or(to);
            let rm = if memory { 5 } else { rm };
            let mut bytes = vec![
                0xc4,
                (!to >> 3 & 1) << 7 | 0x40 | (!rm >> 3 & 1) << 5 | 2,
                u8::from(wide) << 7 | (!first & 15) << 3 | prefix,
                opcode,
            ];
            if memory {
                bytes.extend([0x45 | (to & 7) << 3, 0x3c]);
            } else {
                bytes.push(0xc0 | (to & 7) << 3 | rm & 7);
            }
            bytes
        },
    )
}

/// Generates instructions to mix in with vector code. They include instructions that fall back to
/// the interpreter, and instructions that save or load all vector state.
fn interleaved_instruction() -> impl Strategy<Value = Vec<u8>> {
    prop::sample::select(vec![
        vec![0xc5, 0xf8, 0x77],                                        // vzeroupper
        vec![0xc5, 0xfc, 0x77],                                        // vzeroall
        vec![0x0f, 0x01, 0x7d, 0x00],                                  // invlpg [rbp]
        vec![0xe7, 0x80],                                              // out 0x80, eax
        vec![0x66, 0x0f, 0x58, 0xc1],                                  // addpd xmm0, xmm1
        vec![0xd9, 0xe8],                                              // fld1
        vec![0xdd, 0xd8],                                              // fstp st(0)
        vec![0xc4, 0xe2, 0x6d, 0x90, 0x4c, 0x05, 0x00], // vpgatherdd ymm1, [rbp + ymm0], ymm2
        [SELECT_XSAVE_COMPONENTS, &[0x0f, 0xae, 0x65, 0x40]].concat(), // xsave [rbp + 64]
        [SELECT_XSAVE_COMPONENTS, &[0x0f, 0xc7, 0x65, 0x40]].concat(), // xsavec [rbp + 64]
        [SELECT_XSAVE_COMPONENTS, &[0x0f, 0xae, 0x6d, 0x40]].concat(), // xrstor [rbp + 64]
    ])
}

/// `mov eax, 7; xor edx, edx`, which selects the x87, SSE and AVX components for XSAVE and XRSTOR.
const SELECT_XSAVE_COMPONENTS: &[u8] = &[0xb8, 7, 0, 0, 0, 0x31, 0xd2];

fn steps() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let step = prop_oneof![
        6 => vex(),
        2 => bits(),
        2 => interleaved_instruction(),
        3 => translator::step(),
    ];
    vec(step, 1..24)
}

/// Runs `code` to completion, cycling through the instruction `budgets`. The result includes the
/// saved state after each run and the number of translated units.
fn run(
    code: &[u8],
    seed: u64,
    translate: Option<u32>,
    budgets: &[u64],
) -> Option<(Vec<SavedCpu>, Vec<u8>, u64)> {
    let mut guest = guest(|a| a.db(code).unwrap())?;
    guest.cpu.jit_mut().set_threshold(translate);
    let mut registers = guest.cpu.registers();
    for (n, value) in (0u32..).zip(&mut registers.gpr) {
        if !matches!(n, 4 | 5) {
            *value = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(7 * n);
        }
    }
    guest.cpu.set_registers(&registers);
    let mut vectors = guest.cpu.vector_state().unwrap();
    for (n, word) in (1u64..).zip(vectors.ymm_upper.as_flattened_mut()) {
        *word = seed.wrapping_mul(n);
    }
    guest.cpu.set_vector_state(&vectors).unwrap();
    let mut seen = Vec::new();
    for &budget in budgets.iter().cycle() {
        let exit = guest.cpu.resume(&mut guest.platform, budget);
        seen.push(guest.cpu.save());
        if exit != ExitReason::Deadline || guest.cpu.retired() > 3000 {
            break;
        }
    }
    let mut data = vec![0; 0x2000];
    let at = GuestAddress(DATA & !0xfff);
    guest.memory.read_slice(&mut data, at).unwrap();
    Some((seen, data, guest.cpu.jit().counters().units))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(500)))]

    #[test]
    fn translated_vector_code_matches_interpreter(
        steps in steps(),
        seed in any::<u64>(),
        threshold in 0u32..4,
        budgets in vec(1u64..200, 1..5),
    ) {
        let code = translator::program(&steps);
        let Some((expected, memory, _)) = run(&code, seed, None, &budgets) else {
            return Ok(());
        };
        let (found, found_memory, _) = run(&code, seed, Some(threshold), &budgets).unwrap();
        prop_assert_eq!(expected.len(), found.len());
        for (expected, found) in expected.iter().zip(&found) {
            prop_assert_eq!(&expected.state, &found.state);
            prop_assert_eq!(&expected.vectors, &found.vectors);
            prop_assert_eq!(expected.ticks, found.ticks);
        }
        prop_assert!(memory == found_memory, "memory differs");
    }
}

#[test]
fn avx_requires_cpuid_and_os_support() {
    let avx = |a: &mut CodeAssembler| a.vaddps(ymm0, ymm1, ymm2).unwrap();
    let bmi = |a: &mut CodeAssembler| a.andn(eax, ecx, edx).unwrap();
    let get = |a: &mut CodeAssembler| {
        a.xor(ecx, ecx).unwrap();
        a.xgetbv().unwrap();
    };
    // CPUID does not report AVX or BMI.
    for assemble in [avx, bmi] {
        assert_eq!(
            exception(Guest::long_mode(assemble)),
            Some(Vector::InvalidOpcode)
        );
    }
    assert_eq!(
        exception(Guest::long_mode(get)),
        Some(Vector::InvalidOpcode)
    );
    let Some(cpuid) = cpuid() else { return };
    // CPUID reports AVX and BMI, but the guest has not enabled AVX. BMI needs no enabling.
    let offered = |assemble: fn(&mut CodeAssembler)| {
        Guest::long_mode(|a| {
            assemble(a);
            a.hlt().unwrap();
        })
        .with_cpuid(cpuid.clone())
    };
    assert_eq!(exception(offered(avx)), Some(Vector::InvalidOpcode));
    assert_eq!(exception(offered(get)), Some(Vector::InvalidOpcode));
    assert_eq!(exception(offered(bmi)), None);
    // CR4.OSXSAVE is set, but AVX is still disabled in XCR0.
    let mut osxsave_only = offered(avx);
    let mut state = osxsave_only.cpu.state();
    state.cr4 |= CR4_OSXSAVE;
    osxsave_only.cpu.set_state(&state);
    assert_eq!(exception(osxsave_only), Some(Vector::InvalidOpcode));
    // With CR0.TS set, AVX instructions raise #NM.
    let mut switched = guest(avx).unwrap();
    let mut state = switched.cpu.state();
    state.cr0 |= 8;
    switched.cpu.set_state(&state);
    assert_eq!(exception(switched), Some(Vector::DeviceNotAvailable));
    // There are no VEX prefixes in real mode.
    let mut real = Guest::real_mode(|a| a.db(&[0xc4, 0xe2, 0x70, 0xf2, 0xc2]).unwrap());
    real = real.with_cpuid(cpuid);
    assert_eq!(exception(real), Some(Vector::InvalidOpcode));
}

#[test]
fn xcr0_rejects_invalid_combinations() {
    let set = |value: u32, register: u32| {
        guest(|a| {
            a.mov(eax, value).unwrap();
            a.xor(edx, edx).unwrap();
            a.mov(ecx, register).unwrap();
            a.xsetbv().unwrap();
            a.hlt().unwrap();
        })
    };
    if cpuid().is_none() {
        return;
    }
    for value in [1, 3, 7, 0x207] {
        assert_eq!(exception(set(value, 0).unwrap()), None, "{value:#x}");
    }
    for (value, register) in [(0, 0), (6, 0), (5, 0), (0xf, 0), (0xe7, 0), (7, 1)] {
        let found = exception(set(value, register).unwrap());
        assert_eq!(found, Some(Vector::GeneralProtection), "{value:#x}");
    }
}

#[test]
fn ymm_state_is_saved_and_validated() {
    let Some(mut used) = guest(|a| {
        a.vpcmpeqd(ymm3, ymm3, ymm3).unwrap();
        a.nop().unwrap();
        a.vpaddd(ymm4, ymm3, ymm3).unwrap();
        a.hlt().unwrap();
    }) else {
        return;
    };
    used.run_for(2);
    let saved = used.cpu.save();
    let json = serde_json::to_value(&saved).unwrap();
    let saved: SavedCpu = serde_json::from_value(json).unwrap();
    let mut copy = guest(|a| a.hlt().unwrap()).unwrap();
    let code = used.read_u64(crate::common::CODE);
    copy.load(crate::common::CODE, &code.to_le_bytes());
    let more = used.read_u64(crate::common::CODE + 8);
    copy.load(crate::common::CODE + 8, &more.to_le_bytes());
    copy.cpu.restore(&saved).unwrap();
    assert_eq!(
        (used.run(), copy.run()),
        (ExitReason::Halt, ExitReason::Halt)
    );
    assert_eq!(copy.cpu.vector_state(), used.cpu.vector_state());
    let upper = used.cpu.vector_state().unwrap().ymm_upper;
    assert_eq!(
        (upper[3], upper[4]),
        ([u64::MAX; 2], [0xffff_fffe_ffff_fffe; 2])
    );

    let mut without = Guest::long_mode(|a| a.hlt().unwrap());
    let before = without.cpu.save();
    assert_eq!(without.cpu.restore(&saved), Err(InvalidState::Vectors));
    assert_eq!(without.cpu.save(), before);
    let vectors = used.cpu.vector_state().unwrap();
    assert_eq!(
        without.cpu.set_vector_state(&vectors),
        Err(InvalidState::Vectors)
    );
    let mut odd = vectors;
    odd.xcr0 = 4;
    let rejected = Err(InvalidState::Register { register: "XCR0" });
    assert_eq!(used.cpu.set_vector_state(&odd), rejected);
}

#[test]
fn unused_avx_keeps_snapshot_format() {
    let Some(cpuid) = cpuid() else { return };
    let plain = Guest::long_mode(|a| a.hlt().unwrap());
    let mut offered = Guest::long_mode(|a| a.hlt().unwrap()).with_cpuid(cpuid);
    let saved = serde_json::to_value(offered.cpu.save()).unwrap();
    assert_eq!(saved, serde_json::to_value(plain.cpu.save()).unwrap());
    assert_eq!(saved.get("vectors"), None::<&Value>);
    // States that were saved before AVX was supported can be restored.
    let saved: SavedCpu = serde_json::from_value(saved).unwrap();
    offered.cpu.restore(&saved).unwrap();
    assert_eq!(offered.cpu.vector_state(), Some(VectorState::default()));
}

#[test]
fn translated_stmxcsr_stores_the_guests_modes_and_exception_flags() {
    // Intel SDM volume 1, figure 10-3: rounding toward zero, all exceptions masked, and ZE.
    const MODES: u32 = 0x7f80;
    const DIVISION_BY_ZERO: u32 = 1 << 2;
    let Some(mut guest) = guest(|a| {
        let mut again = a.create_label();
        // Vector code is translated only while the x87 exceptions are masked too.
        a.fninit().unwrap();
        a.mov(dword_ptr(rbp), MODES).unwrap();
        a.ldmxcsr(dword_ptr(rbp)).unwrap();
        a.mov(ecx, 100).unwrap();
        a.set_label(&mut again).unwrap();
        a.stmxcsr(dword_ptr(rbp + 4)).unwrap();
        a.cvtsi2sd(xmm0, ebp).unwrap();
        // The divisor is 1, except in the last iteration.
        a.dec(ecx).unwrap();
        a.setne(bl).unwrap();
        a.cvtsi2sd(xmm1, ebx).unwrap();
        a.divsd(xmm0, xmm1).unwrap();
        a.vstmxcsr(dword_ptr(rbp + 8)).unwrap();
        a.jne(again).unwrap();
        a.hlt().unwrap();
    }) else {
        return;
    };
    assert_eq!(guest.run(), ExitReason::Halt);
    let stored = [4, 8].map(|offset| guest.read_u32(DATA + offset));
    assert_eq!(stored, [MODES, MODES | DIVISION_BY_ZERO]);
    let counters = guest.cpu.jit().counters();
    assert!(counters.units > 0 && counters.simulated < 9, "{counters:?}");
}

//! Hostile instructions on hostile floating-point state, executed by the host.

use arbitrary::{Result, Unstructured};
use iced_x86::{Decoder, DecoderOptions};
use x86_dbt::FxState;
use x86_dbt::internal::native::{FSW_B, FSW_ES, MXCSR_MASK, NativeIo, NativeOutcome, NativeUnit};

use crate::Reached;

const GOALS: &[&str] = &["instruction executed", "exception pending"];

/// Decodes `data` as instructions of any mode and executes those that are native.
///
/// # Panics
///
/// When a state breaks an invariant of [`FxState`], a refused instruction changed it, or two
/// executions from one state differ.
pub fn native_unit(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, run)
}

fn run(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let mut unit = NativeUnit::with_budget(BUDGET).expect("the host gives executable memory");
    // The registers would use up a short input, so they come from a seed.
    let mut values = [0; 1024];
    fastrand::Rng::with_seed(u.arbitrary()?).fill(&mut values);
    let mask = *u.choose(&[0xff, 0x81, 0])?;
    values[16..].iter_mut().for_each(|byte| *byte &= mask);
    let values = &mut Unstructured::new(&values);
    let mut state = arbitrary_state(values)?;
    let mut io = NativeIo::new();
    values.fill_buffer(&mut io.memory)?;
    io.gpr = values.arbitrary()?;
    let bitness = u.choose(&[16, 32, 64]).copied()?;
    while !u.is_empty() {
        let bytes = arbitrary_bytes(u)?;
        let instruction = Decoder::new(bitness, &bytes, DecoderOptions::NONE).decode();
        let Ok(op) = unit.prepare(&instruction) else {
            continue;
        };

        io.eflags = u.arbitrary()?;
        io.real_mode = u.arbitrary()?;
        let (mut again, mut io_again) = (state.clone(), io.clone());
        let before = state.clone();
        let outcome = unit.execute(&op, &mut state, &mut io);
        assert_eq!(
            outcome,
            unit.execute(&op, &mut again, &mut io_again),
            "{bytes:02x?}"
        );
        assert_eq!(state, again, "{bytes:02x?}");
        assert_eq!(io.memory, io_again.memory, "{bytes:02x?}");
        check(outcome, &before, &state);
        reached.add(
            "instruction executed",
            matches!(outcome, NativeOutcome::Done { .. }),
        );
        reached.add("exception pending", outcome == NativeOutcome::Pending);
    }
    Ok(())
}

fn check(outcome: NativeOutcome, before: &FxState, after: &FxState) {
    assert_eq!(after.mxcsr() & !MXCSR_MASK, 0);
    let summary = after.fsw() & (FSW_ES | FSW_B);
    assert_eq!(
        summary,
        if after.x87_pending() {
            FSW_ES | FSW_B
        } else {
            0
        }
    );
    match outcome {
        NativeOutcome::Done { .. } => {}
        NativeOutcome::Pending | NativeOutcome::ReservedMxcsr => assert_eq!(before, after),
        NativeOutcome::SimdException => {
            assert!((0..16).all(|i| before.xmm(i) == after.xmm(i)));
            assert!((0..8).all(|i| before.mm(i) == after.mm(i)));
        }
        NativeOutcome::Stale => panic!("it was prepared just now"),
    }
}

/// Generates instruction bytes, biased towards the x87, MMX and SSE opcode maps.
fn arbitrary_bytes(u: &mut Unstructured<'_>) -> Result<[u8; 15]> {
    let mut bytes = [0; 15];
    let escapes: [&[u8]; 7] = [
        &[],
        &[0x0f],
        &[0x66, 0x0f],
        &[0xf2, 0x0f],
        &[0xf3, 0x0f],
        &[0x66, 0x0f, 0x38],
        &[0x66, 0x0f, 0x3a],
    ];
    let escape = u.choose(&escapes)?;
    bytes[..escape.len()].copy_from_slice(escape);
    u.fill_buffer(&mut bytes[escape.len()..][..3])?;
    if escape.is_empty() {
        bytes[0] = 0xd8 | bytes[0] & 7;
    }
    Ok(bytes)
}

fn arbitrary_state(u: &mut Unstructured<'_>) -> Result<FxState> {
    let mut state = FxState::power_on();
    state.set_fcw(u.arbitrary()?);
    state.set_fsw(u.arbitrary()?);
    state.set_ftw_abridged(u.arbitrary()?);
    // A value with a reserved bit is refused, and the state stays valid.
    let _ = state.set_mxcsr(u.int_in_range(0..=0x1_0fff)?);
    for i in 0..8 {
        state.set_st(i, u.arbitrary()?);
    }
    for i in 0..16 {
        state.set_xmm(i, u.arbitrary()?);
    }
    Ok(state)
}

/// A small code cache, so that long inputs force a flush.
const BUDGET: usize = 4096;

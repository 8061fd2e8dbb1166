//! SIMD floating-point exceptions: runs the instruction with all exceptions masked, then checks
//! whether one must be raised (SDM volume 1, 11.5).

use super::call::Call;
use super::fx_state::{FxState, MXCSR_FLAGS};
use super::io::{NativeIo, NativeOp, NativeOutcome};
use super::{NativeUnit, done, merge_flags};
use crate::check::{FxArgs, Stub};

impl NativeUnit {
    #[inline]
    pub(super) fn execute_simd(
        &self,
        op: &NativeOp,
        call: Call,
        state: &mut FxState,
        io: &mut NativeIo,
    ) -> NativeOutcome {
        let mxcsr = state.mxcsr();
        io.mxcsr = mxcsr & !MXCSR_FLAGS | MASKS;
        if mxcsr & MASKS == MASKS {
            let ran = self.arena.call(call, io, state);
            add_flags(state, io.mxcsr);
            return done(ran, op, io);
        }
        let before = state.clone();
        let Some(flags) = self.flags_when_unmasked(call, state, io) else {
            return NativeOutcome::Stale;
        };
        settle(op, flags, &before, state, io)
    }

    pub(super) fn execute_mmx_simd(
        &self,
        op: &NativeOp,
        stub: Stub<FxArgs>,
        state: &mut FxState,
        io: &mut NativeIo,
    ) -> NativeOutcome {
        let before = state.clone();
        let accepted = state.set_mxcsr(before.mxcsr() & !MXCSR_FLAGS | MASKS);
        debug_assert!(
            accepted,
            "clearing flags and setting masks keeps the reserved bits clear"
        );
        if !self.arena.call_fx(stub, io, state) {
            *state = before;
            return NativeOutcome::Stale;
        }
        let flags = state.mxcsr();
        state.adopt_host_image(before.fop(), before.fip(), before.fdp());
        let accepted = state.set_mxcsr(before.mxcsr());
        debug_assert!(accepted, "it was the state's own");
        settle(op, flags, &before, state, io)
    }

    /// Runs the instruction masked, and returns the flags that it would have set with the
    /// exceptions unmasked as in `state`.
    ///
    /// Only underflow differs: if masked, an exact tiny result does not set the flag; if unmasked,
    /// every tiny result does. Flush-to-zero sets it for every tiny result too and affects no other
    /// flag, so it is used to detect them.
    fn flags_when_unmasked(
        &self,
        call: Call,
        state: &mut FxState,
        io: &mut NativeIo,
    ) -> Option<u32> {
        let mxcsr = io.mxcsr;
        if state.mxcsr() & UNDERFLOW << MASK_SHIFT != 0 {
            return self.arena.call(call, io, state).then_some(io.mxcsr);
        }
        let before = state.clone();
        io.mxcsr = mxcsr | FLUSH_TO_ZERO;
        if !self.arena.call(call, io, state) {
            return None;
        }
        if io.mxcsr & UNDERFLOW == 0 {
            return Some(io.mxcsr);
        }
        // Flushing also set the precision flag: run again without it.
        state.clone_from(&before);
        io.mxcsr = mxcsr & !FLUSH_TO_ZERO;
        let ran = self.arena.call(call, io, state);
        ran.then_some(io.mxcsr | UNDERFLOW)
    }
}

/// Commits the result if no unmasked exception was raised, else restores everything except the
/// flags.
fn settle(
    op: &NativeOp,
    flags: u32,
    before: &FxState,
    state: &mut FxState,
    io: &mut NativeIo,
) -> NativeOutcome {
    let unmasked = !(before.mxcsr() >> MASK_SHIFT) & MXCSR_FLAGS;
    if flags & unmasked == 0 {
        add_flags(state, flags);
        merge_flags(op, io);
        return NativeOutcome::Done { store: true };
    }
    let entered_mmx = op.waits && state.top() == 0 && state.ftw_abridged() == 0xff;
    state.clone_from(before);
    if entered_mmx {
        // The change to MMX state happens before the exception and is kept.
        state.enter_mmx();
    }
    // An unmasked pre-computation exception ends the instruction before results are rounded.
    let computed = flags & unmasked & PRE_COMPUTATION == 0;
    add_flags(
        state,
        if computed {
            flags
        } else {
            flags & PRE_COMPUTATION
        },
    );
    NativeOutcome::SimdException
}

fn add_flags(state: &mut FxState, flags: u32) {
    let accepted = state.set_mxcsr(state.mxcsr() | flags & MXCSR_FLAGS);
    debug_assert!(accepted, "flags are not reserved bits");
}

/// IM DM ZM OM UM PM.
const MASKS: u32 = 0x3f << MASK_SHIFT;
const MASK_SHIFT: u32 = 7;
/// IE, DE and ZE, which are detected by checking the operands.
const PRE_COMPUTATION: u32 = 7;
const UNDERFLOW: u32 = 1 << 4;
const FLUSH_TO_ZERO: u32 = 1 << 15;

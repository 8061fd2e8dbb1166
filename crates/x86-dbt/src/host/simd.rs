//! SIMD floating-point exceptions: runs the instruction with all exceptions masked, then checks
//! whether one must be raised (SDM volume 1, 11.5).

mod dot_product;
mod exact;
mod unmasked;

use super::call::Call;
use super::fx_state::{FxState, MXCSR_FLAGS};
use super::io::{NativeIo, NativeOp, NativeOutcome};
use super::{NativeUnit, merge_eflags, merge_flags_unless_stale};
use crate::host::check::{FxArgs, Stub};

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
            return merge_flags_unless_stale(ran, op, io);
        }
        let before = state.clone();
        let Some(flags) = self.run_masked_for_flags(call, state, io) else {
            return NativeOutcome::Stale;
        };
        let flags = unmasked::correct_flags(op, call, &before, io, flags);
        commit_or_raise(op, flags, &before, state, io)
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
        let flags = reported_exception_flags(state.mxcsr(), !(before.mxcsr() >> MASK_SHIFT));
        state.adopt_host_image(before.fop(), before.fip(), before.fdp());
        let accepted = state.set_mxcsr(before.mxcsr());
        debug_assert!(accepted, "it was the state's own");
        commit_or_raise(op, flags, &before, state, io)
    }

    /// Runs the instruction with all exceptions masked, and returns its exception flags. The
    /// underflow flag is computed as it would be under the mask in `state`.
    ///
    /// If underflow is masked, an exact tiny result does not set the flag; if unmasked,
    /// every tiny result does. Flush-to-zero sets it for every tiny result too, so it is used to
    /// detect them.
    fn run_masked_for_flags(
        &self,
        call: Call,
        state: &mut FxState,
        io: &mut NativeIo,
    ) -> Option<u32> {
        if state.mxcsr() & UNDERFLOW << MASK_SHIFT == 0 {
            io.mxcsr |= FLUSH_TO_ZERO;
        }
        self.arena.call(call, io, state).then_some(io.mxcsr)
    }
}

/// Commits the result if no unmasked exception was raised, else restores everything except the
/// flags.
fn commit_or_raise(
    op: &NativeOp,
    flags: u32,
    before: &FxState,
    state: &mut FxState,
    io: &mut NativeIo,
) -> NativeOutcome {
    let unmasked = !(before.mxcsr() >> MASK_SHIFT) & MXCSR_FLAGS;
    if flags & unmasked == 0 {
        add_flags(state, flags);
        merge_eflags(op, io);
        return NativeOutcome::Done { store: true };
    }
    let entered_mmx = op.waits && state.top() == 0 && state.ftw_abridged() == 0xff;
    state.clone_from(before);
    if entered_mmx {
        // Re-enter MMX state, because that transition precedes the exception and is not rolled
        // back.
        state.enter_mmx();
    }
    add_flags(state, flags);
    NativeOutcome::SimdException
}

/// Returns the exception flags to report. An unmasked pre-computation exception aborts the
/// instruction before rounding, and so hides the post-computation flags.
fn reported_exception_flags(flags: u32, unmasked: u32) -> u32 {
    if flags & unmasked & PRE_COMPUTATION == 0 {
        flags
    } else {
        flags & PRE_COMPUTATION
    }
}

fn add_flags(state: &mut FxState, flags: u32) {
    let accepted = state.set_mxcsr(state.mxcsr() | flags & MXCSR_FLAGS);
    debug_assert!(accepted, "flags are not reserved bits");
}

/// The six exception mask bits of MXCSR: IM, DM, ZM, OM, UM and PM.
const MASKS: u32 = 0x3f << MASK_SHIFT;
const MASK_SHIFT: u32 = 7;
/// IE, DE and ZE, which are detected by checking the operands.
const PRE_COMPUTATION: u32 = 7;
const OVERFLOW: u32 = 1 << 3;
const UNDERFLOW: u32 = 1 << 4;
const PRECISION: u32 = 1 << 5;
const DENORMALS_ARE_ZERO: u32 = 1 << 6;
const FLUSH_TO_ZERO: u32 = 1 << 15;

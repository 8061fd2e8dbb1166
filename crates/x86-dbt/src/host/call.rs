//! Runs stubs.

use super::fx_state::FxState;
use super::io::NativeIo;
use crate::host::arena::Arena;
use crate::host::check::{FxArgs, Stub, VexArgs, XmmArgs};

/// A stub that operates on copies of the instruction's register operands, with those registers'
/// numbers.
#[derive(Clone, Copy, Debug)]
pub(super) enum Call {
    Xmm(Stub<XmmArgs>, (u8, u8)),
    Vex(Stub<VexArgs>, [u8; 4]),
}

/// A stub that works on copies of the XMM registers that the instruction names:
/// `(io, first, second, xmm0)`.
type XmmStub = unsafe extern "sysv64" fn(*mut NativeIo, *mut u8, *const u8, *mut u8);
/// A stub of a VEX-encoded instruction: `(io, first, second, third, fourth or xmm0)`.
type VexStub = unsafe extern "sysv64" fn(*mut NativeIo, *mut u8, *const u8, *const u8, *mut u8);
/// A stub that loads and stores the whole x87, MMX and SSE state: `(io, state)`.
type FxStub = unsafe extern "sysv64" fn(*mut NativeIo, *mut u8);

impl Arena {
    /// Runs a stub on the registers that the instruction names. Returns `false` and does nothing if
    /// the handle is from before a flush.
    #[inline]
    pub(super) fn call(&self, call: Call, io: &mut NativeIo, state: &mut FxState) -> bool {
        match call {
            Call::Xmm(stub, registers) => self.call_xmm(stub, io, state, registers),
            Call::Vex(stub, vectors) => self.call_vex(stub, io, state, vectors),
        }
    }

    /// Runs a stub that `vex` assembled, with `vectors` (below 16) as its operands.
    fn call_vex(
        &self,
        handle: Stub<VexArgs>,
        io: &mut NativeIo,
        state: &mut FxState,
        vectors: [u8; 4],
    ) -> bool {
        let Some(code) = handle.resolve(self) else {
            return false;
        };
        let image = state.as_mut_ptr();
        let [first, second, third, fourth] =
            vectors.map(|index| image.wrapping_add(FxState::xmm_offset(usize::from(index))));
        // SAFETY: `resolve` gives the start of a stub of the current generation, which was
        // checked for this signature.
        let stub: VexStub = unsafe { core::mem::transmute(code) };
        // SAFETY: the stub reads and writes only the two halves of each of the four registers, all
        // inside the state (`xmm_offset` asserts the index), and `io`'s fields; it keeps the
        // callee-saved registers and the host's MXCSR. The host has the instructions:
        // `NativeUnit::offer_vex` is called only where `Cpuid` has found them.
        unsafe { stub(io, first, second, third, fourth) };
        true
    }

    /// Runs a stub that `stub::xmm_stub` assembled, with `first` and `second` (below 16) as its XMM
    /// operands. Returns `false` and does nothing if the handle is from before a flush.
    #[inline]
    fn call_xmm(
        &self,
        handle: Stub<XmmArgs>,
        io: &mut NativeIo,
        state: &mut FxState,
        (first, second): (u8, u8),
    ) -> bool {
        let Some(code) = handle.resolve(self) else {
            return false;
        };
        let image = state.as_mut_ptr();
        let xmm = |index: u8| image.wrapping_add(FxState::xmm_offset(usize::from(index)));
        // SAFETY: `resolve` gives the start of a stub of the current generation, which was
        // checked for this signature.
        let stub: XmmStub = unsafe { core::mem::transmute(code) };
        // SAFETY: the stub reads and writes only 16 bytes at each of the three registers, all
        // inside the image (`xmm_offset` asserts it), and `io`'s fields; it keeps the callee-saved
        // registers and the host's MXCSR.
        unsafe { stub(io, xmm(first), xmm(second), xmm(0)) };
        true
    }

    /// Runs a stub that `stub::fx_stub` assembled. Returns `false` and does nothing if the handle
    /// is from before a flush.
    #[inline]
    pub(super) fn call_fx(
        &self,
        handle: Stub<FxArgs>,
        io: &mut NativeIo,
        state: &mut FxState,
    ) -> bool {
        let Some(code) = handle.resolve(self) else {
            return false;
        };
        // SAFETY: as in `call_xmm`.
        let stub: FxStub = unsafe { core::mem::transmute(code) };
        // SAFETY: `FxState` begins with 512 bytes aligned to 64 and keeps MXCSR free of reserved
        // bits, so FXRSTOR64 cannot fault; the stub leaves the host's x87 stack empty and its
        // control words as they were.
        unsafe { stub(io, state.as_mut_ptr()) };
        true
    }
}

//! The x87, SSE and AVX state in the standard format of XSAVE, and XCR0. Intel SDM volume 1, 13.4.

use kvm_bindings::{kvm_xcr, kvm_xcrs};
use x86_dbt::VectorState;

use crate::processor::VcpuState;

/// The XSAVE area that `KVM_GET_XSAVE` returns.
pub type Area = [u8; 4096];

const X87: u64 = 1;
const SSE: u64 = 2;
const AVX: u64 = 4;
/// The layout of the area: x87 and SSE as in FXSAVE, then the header and AVX.
const X87_REGISTERS: std::ops::Range<usize> = 32..160;
const XMM_REGISTERS: std::ops::Range<usize> = 160..416;
const HEADER: usize = 512;
const YMM_UPPER: std::ops::Range<usize> = 576..832;
const MXCSR: std::ops::Range<usize> = 24..28;
/// FCW and MXCSR after a reset. The other control registers are 0 then.
const CONTROL: [u8; 2] = 0x37f_u16.to_le_bytes();
const SSE_CONTROL: [u8; 4] = 0x1f80_u32.to_le_bytes();

/// Builds a vCPU's XSAVE area, with the upper halves of the YMM registers if XCR0 enables AVX.
pub fn area(state: &VcpuState) -> Area {
    encode(&state.fx, &state.vectors, state.vectors.xcr0 & AVX != 0)
}

/// Builds an XSAVE area from an FXSAVE64 image, with the upper halves of the YMM registers if
/// `has_avx`.
pub fn encode(fx: &[u8; 512], vectors: &VectorState, has_avx: bool) -> Area {
    let mut area = [0; 4096];
    area[..HEADER].copy_from_slice(fx);
    let components = X87 | SSE | if has_avx { AVX } else { 0 };
    area[HEADER..HEADER + 8].copy_from_slice(&components.to_le_bytes());
    if has_avx {
        let words = vectors.ymm_upper.as_flattened();
        for (bytes, word) in area[YMM_UPPER].as_chunks_mut::<8>().0.iter_mut().zip(words) {
            bytes.copy_from_slice(&word.to_le_bytes());
        }
    }
    area
}

/// Loads registers from an XSAVE area. Components absent from `XSTATE_BV` are reset.
pub fn take_area(state: &mut VcpuState, area: &Area) {
    decode(area, &mut state.fx, &mut state.vectors);
}

/// Like [`take_area`], but loads a separate FXSAVE64 image and the YMM registers.
pub fn decode(area: &Area, fx: &mut [u8; 512], vectors: &mut VectorState) {
    let word = |at: usize| u64::from_le_bytes(std::array::from_fn(|byte| area[at + byte]));
    let has = |component: u64| word(HEADER) & component != 0;
    fx.copy_from_slice(&area[..HEADER]);
    if !has(X87) {
        fx[..24].fill(0);
        fx[..2].copy_from_slice(&CONTROL);
        fx[X87_REGISTERS].fill(0);
    }
    if !has(SSE) {
        fx[XMM_REGISTERS].fill(0);
    }
    if !has(SSE | AVX) {
        fx[MXCSR].copy_from_slice(&SSE_CONTROL);
    }
    let upper = YMM_UPPER.step_by(16).map(|at| match has(AVX) {
        true => [word(at), word(at + 8)],
        false => [0; 2],
    });
    for (register, value) in vectors.ymm_upper.iter_mut().zip(upper) {
        *register = value;
    }
}

/// XCR0 for `KVM_SET_XCRS`.
pub fn xcrs(xcr0: u64) -> kvm_xcrs {
    let mut xcrs = kvm_xcrs {
        nr_xcrs: 1,
        ..kvm_xcrs::default()
    };
    xcrs.xcrs[0] = kvm_xcr {
        value: xcr0,
        ..kvm_xcr::default()
    };
    xcrs
}

/// Extracts XCR0 from the result of `KVM_GET_XCRS`, if present.
pub fn xcr0(xcrs: &kvm_xcrs) -> Option<u64> {
    let all = xcrs.xcrs.iter().take(xcrs.nr_xcrs as usize);
    all.clone().find(|xcr| xcr.xcr == 0).map(|xcr| xcr.value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::processor::to_kvm;
    use x86_dbt::vm_memory::GuestMemoryMmap;
    use x86_dbt::{Cpu, Cpuid, Features, Ram, Vendor};

    fn state() -> VcpuState {
        let memory = GuestMemoryMmap::<()>::new();
        let cpuid = Cpuid::new(Vendor::Amd, Features::DEFAULT, 0);
        let cpu = Cpu::new(cpuid, Ram::new(memory).unwrap()).unwrap();
        to_kvm(&cpu.save(), 0).unwrap()
    }

    #[test]
    fn xsave_area_round_trips() {
        let mut state = state();
        state.fx[..416].fill(0x55);
        for xcr0 in [3, 7] {
            state.vectors.xcr0 = xcr0;
            state.vectors.ymm_upper[15] = [1, if xcr0 == 7 { 2 } else { 0 }];
            let mut back = self::state();
            take_area(&mut back, &area(&state));
            assert_eq!(back.fx, state.fx);
            let expected = if xcr0 == 7 { [1, 2] } else { [0; 2] };
            assert_eq!(back.vectors.ymm_upper[15], expected);
        }
    }

    #[test]
    fn absent_xsave_components_are_reset() {
        let mut state = state();
        state.vectors.ymm_upper[1] = [9; 2];
        take_area(&mut state, &[0; 4096]);
        assert_eq!(state.fx[..4], [0x7f, 3, 0, 0]);
        assert_eq!(state.fx[MXCSR], SSE_CONTROL);
        assert_eq!(state.vectors.ymm_upper[1], [0; 2]);
    }

    #[test]
    fn xcr0_lookup_respects_nr_xcrs() {
        assert_eq!(xcr0(&xcrs(7)), Some(7));
        assert_eq!(xcr0(&kvm_xcrs::default()), None);
    }
}

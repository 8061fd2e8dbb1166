//! The x87, SSE and AVX state in `kvm_fpu`, `kvm_xsave` and `kvm_xcrs`.

use kvm_bindings::{KVM_MAX_XCRS, kvm_fpu, kvm_xcrs};
use kvm_state::vectors::{self, Area};
use x86_dbt::{Cpu, VectorState};

use crate::{IoctlResult, require};

/// The 512-byte FXSAVE64 area.
type Image = [u8; 512];

pub(super) fn fpu(image: &Image) -> kvm_fpu {
    let word = |at: usize| u16::from_le_bytes([image[at], image[at + 1]]);
    let long = |at: usize| u64::from_le_bytes(std::array::from_fn(|byte| image[at + byte]));
    kvm_fpu {
        fcw: word(0),
        fsw: word(2),
        ftwx: image[4],
        last_opcode: word(6),
        last_ip: long(8),
        last_dp: long(16),
        mxcsr: long(24) as u32,
        fpr: std::array::from_fn(|n| std::array::from_fn(|byte| image[32 + n * 16 + byte])),
        xmm: std::array::from_fn(|n| std::array::from_fn(|byte| image[160 + n * 16 + byte])),
        ..kvm_fpu::default()
    }
}

pub(super) fn set_fpu(cpu: &mut Cpu, fpu: &kvm_fpu) -> IoctlResult {
    let mut image = cpu.state().fx;
    copy_fpu_to_fxsave(fpu, &mut image);
    cpu.vmm_mut().set_fx(&image);
    Ok(0)
}

/// Copies `fpu` into the FXSAVE area, except for `mxcsr`. KVM ignores that field, and VMMs leave it
/// 0, which would unmask all exceptions.
fn copy_fpu_to_fxsave(fpu: &kvm_fpu, image: &mut Image) {
    let mut put = |at: usize, bytes: &[u8]| image[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &fpu.fcw.to_le_bytes());
    put(2, &fpu.fsw.to_le_bytes());
    put(4, &[fpu.ftwx]);
    put(6, &fpu.last_opcode.to_le_bytes());
    put(8, &fpu.last_ip.to_le_bytes());
    put(16, &fpu.last_dp.to_le_bytes());
    let registers = (32..).step_by(16).zip(fpu.fpr.iter().chain(&fpu.xmm));
    registers.for_each(|(at, register)| put(at, register));
}

pub(super) fn xsave(cpu: &Cpu) -> Area {
    let state = cpu.vector_state().unwrap_or_default();
    let has_avx = state.ymm_upper != VectorState::default().ymm_upper;
    vectors::encode(&cpu.state().fx, &state, has_avx)
}

pub(super) fn set_xsave(cpu: &mut Cpu, area: &Area) -> IoctlResult {
    /// The supported bits of `XSTATE_BV`: x87, SSE and AVX. The rest of the XSAVE header must be
    /// zero.
    const COMPONENTS: u8 = 7;
    let header = &area[512..576];
    require(header[0] & !COMPONENTS == 0 && header[1..].iter().all(|byte| *byte == 0))?;
    let has_reserved_mxcsr = area[26..28] != [0, 0];
    require(header[0] == 0 || !has_reserved_mxcsr)?;
    let (mut image, mut state) = ([0; 512], cpu.vector_state().unwrap_or_default());
    vectors::decode(area, &mut image, &mut state);
    set_vectors(cpu, &state)?;
    cpu.vmm_mut().set_fx(&image);
    Ok(0)
}

pub(super) fn xcrs(cpu: &Cpu) -> kvm_xcrs {
    vectors::xcrs(cpu.vector_state().unwrap_or_default().xcr0)
}

pub(super) fn set_xcrs(cpu: &mut Cpu, xcrs: &kvm_xcrs) -> IoctlResult {
    require(xcrs.flags == 0 && xcrs.nr_xcrs <= KVM_MAX_XCRS)?;
    let mut state = cpu.vector_state().unwrap_or_default();
    state.xcr0 = vectors::xcr0(xcrs).unwrap_or(state.xcr0);
    set_vectors(cpu, &state)
}

/// Without XSAVE, only the initial state is accepted.
fn set_vectors(cpu: &mut Cpu, state: &VectorState) -> IoctlResult {
    require(cpu.set_vector_state(state).is_ok() || *state == VectorState::default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fpu_round_trips_through_fxsave() {
        let image: Image = std::array::from_fn(|at| (at % 251) as u8);
        let mut back = [0; 512];
        copy_fpu_to_fxsave(&fpu(&image), &mut back);
        assert_eq!(back[32..416], image[32..416]);
        assert_eq!(back[6..24], image[6..24]);
        assert_eq!(back[24..28], [0; 4], "MXCSR");
        assert_eq!((back[5], back[28]), (0, 0), "KVM has no place for them");
    }
}

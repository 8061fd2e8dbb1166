//! The x87, MMX, SSE and AVX registers.

use x86_dbt::FxState;
use zerocopy::IntoBytes;

use super::numbers::Fpu;
use super::{StackWrites, get, put, require_zeros};
use crate::status::{Result, Status, require};

const TAG_EMPTY: u64 = 3;
/// These mask all exceptions.
const INITIAL_FCW: u16 = 0x37f;
const INITIAL_MXCSR: u32 = 0x1f80;

pub(super) fn read(fpu: &FxState, register: Fpu, bytes: &mut [u8]) {
    match register {
        Fpu::Physical(index) => read(fpu, on_stack(fpu, index), bytes),
        Fpu::Stack(index) => bytes.copy_from_slice(&fpu.st(index.into())),
        Fpu::Mmx(index) => put(bytes, fpu.mm(index.into())),
        Fpu::Vector(index) => bytes.copy_from_slice(&lanes(fpu, index).as_bytes()[..bytes.len()]),
        Fpu::Control => put(bytes, fpu.fcw()),
        Fpu::Status => put(bytes, fpu.fsw()),
        Fpu::Tags => put(bytes, fpu.ftw()),
        Fpu::Mxcsr => put(bytes, fpu.mxcsr()),
        Fpu::InstructionPointer => put(bytes, fpu.fip()),
        Fpu::DataPointer => put(bytes, fpu.fdp()),
        Fpu::Opcode => put(bytes, fpu.fop()),
    }
}

pub(super) fn write(
    fpu: &mut FxState,
    writes: &mut StackWrites,
    register: Fpu,
    bytes: &[u8],
) -> Result {
    match register {
        Fpu::Physical(index) => write(fpu, writes, on_stack(fpu, index), bytes)?,
        Fpu::Stack(index) => {
            writes.set_register(fpu, index, bytes.try_into().or(Err(Status::Argument))?);
        }
        Fpu::Mmx(index) if fpu.mm(index.into()) == get(bytes) => {}
        Fpu::Mmx(index) => fpu.set_mm(index.into(), get(bytes)),
        Fpu::Vector(index) => {
            let mut lanes = lanes(fpu, index);
            lanes.as_mut_bytes()[..bytes.len()].copy_from_slice(bytes);
            require_zeros(lanes[2..].as_bytes())?;
            fpu.set_xmm(index.into(), lanes[0]);
            fpu.set_ymm_upper(index.into(), lanes[1]);
        }
        // Unicorn starts with 0 in both, and raises no exceptions. Its users write 0 for a reset.
        Fpu::Control if get(bytes) == 0 => fpu.set_fcw(INITIAL_FCW),
        Fpu::Mxcsr if get(bytes) == 0 => _ = fpu.set_mxcsr(INITIAL_MXCSR),
        Fpu::Control => fpu.set_fcw(get(bytes) as u16),
        Fpu::Status => {
            // The physical registers keep their values when TOP changes.
            fpu.set_top(bytes[1] >> 3 & 7);
            fpu.set_fsw(get(bytes) as u16);
        }
        Fpu::Tags => {
            let valid = (0..8).filter(|index| get(bytes) >> (2 * index) & 3 != TAG_EMPTY);
            writes.set_tags(fpu, valid.map(|index| 1 << index).sum());
        }
        Fpu::Mxcsr => require(fpu.set_mxcsr(get(bytes) as u32), Status::Argument)?,
        Fpu::InstructionPointer => fpu.set_pointers(fpu.fop(), get(bytes), fpu.fdp()),
        Fpu::DataPointer => fpu.set_pointers(fpu.fop(), fpu.fip(), get(bytes)),
        Fpu::Opcode => fpu.set_pointers(get(bytes) as u16, fpu.fip(), fpu.fdp()),
    }
    Ok(())
}

fn on_stack(fpu: &FxState, physical: u8) -> Fpu {
    Fpu::Stack(physical.wrapping_sub(fpu.top()) % 8)
}

/// Returns a YMM register, zero-extended to the size of a ZMM register.
fn lanes(fpu: &FxState, index: u8) -> [u128; 4] {
    [fpu.xmm(index.into()), fpu.ymm_upper(index.into()), 0, 0]
}

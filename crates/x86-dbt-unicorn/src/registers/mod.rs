//! Reads and writes registers in the layouts of the C interface.

mod fpu;
mod numbers;
mod system;
mod tags;

use std::sync::Once;

use x86_dbt::emulator::{Register, SegmentRegister};
use x86_dbt::{FxState, State};

use crate::status::{Result, Status, require};
pub(crate) use numbers::{Location, Width, locate};
pub(crate) use tags::StackWrites;

pub(crate) const CR0_PE: u64 = 1;
pub(crate) const CR0_ET: u64 = 1 << 4;
pub(crate) const CR0_PG: u64 = 1 << 31;
pub(crate) const EFER_LMA: u64 = 1 << 10;

/// The registers of an engine or of a context.
pub(crate) trait RegisterFile {
    fn width(&self) -> Width;
    fn integer(&self, register: Register) -> u64;
    fn set_integer(&mut self, register: Register, value: u64);
    fn inspect_fpu(&self, inspect: impl FnOnce(&FxState));
    fn change_fpu(
        &mut self,
        change: impl FnOnce(&mut FxState, &mut StackWrites) -> Result,
    ) -> Result;
    fn state(&self) -> State;
    /// Sets the system registers. A context takes no others from `state`.
    fn set_state(&mut self, state: &State) -> Result;
    /// A context has no TLB.
    fn flush_tlb(&mut self) {}
    fn msr(&mut self, index: u32) -> Result<u64>;
    fn set_msr(&mut self, index: u32, value: u64) -> Result;
    /// Loads a segment register from its descriptor.
    fn load_segment(&mut self, register: SegmentRegister, selector: u16) -> Result;
}

/// Copies a register to `bytes`, which has the register's size.
#[inline]
pub(crate) fn read(file: &mut impl RegisterFile, location: Location, bytes: &mut [u8]) -> Result {
    match location {
        Location::Integer(register) => put(bytes, file.integer(register)),
        Location::HighByte(register) => put(bytes, file.integer(register) >> 8),
        Location::Selector(register) => {
            put(bytes, file.state().segments[register as usize].selector);
        }
        Location::System(register) => system::read(&file.state(), register, bytes),
        Location::Fpu(register) => file.inspect_fpu(|fpu| fpu::read(fpu, register, bytes)),
        Location::Msr => {
            let value = file.msr(get(&bytes[..4]) as u32)?;
            put(&mut bytes[8..], value);
        }
        Location::Zero => bytes.fill(0),
        Location::Undefined => warn_undefined()?,
    }
    Ok(())
}

/// Sets a register to `bytes`, which has the register's size.
#[inline]
pub(crate) fn write(file: &mut impl RegisterFile, location: Location, bytes: &[u8]) -> Result {
    match location {
        // As in Unicorn, only IP in a 64-bit engine keeps the upper bits of its register.
        Location::Integer(Register::Rip) if bytes.len() > 2 || file.width() != Width::Bits64 => {
            file.set_integer(Register::Rip, get(bytes));
        }
        Location::Integer(Register::Rflags) => file.set_integer(Register::Rflags, get(bytes)),
        Location::Integer(register) => {
            let mask = u64::MAX >> (64 - 8 * bytes.len());
            file.set_integer(register, file.integer(register) & !mask | get(bytes));
        }
        Location::HighByte(register) => {
            file.set_integer(register, file.integer(register) & !0xff00 | get(bytes) << 8);
        }
        Location::Selector(register) => set_selector(file, register, get(bytes) as u16)?,
        Location::System(register) => {
            let mut state = file.state();
            system::write(&mut state, register, bytes);
            file.set_state(&state)?;
            // A host that has edited a page table writes CR3 again, even with the same value.
            if state.cr0 & CR0_PG != 0 {
                file.flush_tlb();
            }
        }
        Location::Fpu(register) => {
            file.change_fpu(|fpu, writes| fpu::write(fpu, writes, register, bytes))?;
        }
        Location::Msr => file.set_msr(get(&bytes[..4]) as u32, get(&bytes[8..]))?,
        Location::Zero => require_zeros(bytes)?,
        Location::Undefined => warn_undefined()?,
    }
    Ok(())
}

fn set_selector(file: &mut impl RegisterFile, register: SegmentRegister, selector: u16) -> Result {
    let mut state = file.state();
    let segment = &mut state.segments[register as usize];
    let has_base = file.width() != Width::Bits64
        || matches!(register, SegmentRegister::Fs | SegmentRegister::Gs);
    if has_base && state.cr0 & CR0_PE == 0 {
        segment.base = u64::from(selector) << 4;
    } else if has_base && selector == 0 && file.width() == Width::Bits64 {
        segment.base = 0;
    } else if has_base && (selector, segment.selector) != (0, 0) {
        // The initial selectors are 0, and writing them back must keep the segments usable.
        return file.load_segment(register, selector);
    }
    segment.selector = selector;
    file.set_state(&state)
}

/// Unicorn 2.1 only warns too, and programs that save all registers rely on that.
#[cold]
fn warn_undefined() -> Result {
    static WARNING: Once = Once::new();
    // With this variable, Unicorn returns the error in place of its warning.
    if std::env::var_os("UC_IGNORE_REG_BREAK").is_some() {
        return Err(Status::Argument);
    }
    WARNING.call_once(|| {
        log::warn!("ignoring a register that the engine's mode does not have");
    });
    Ok(())
}

fn require_zeros(bytes: &[u8]) -> Result {
    require(bytes.iter().all(|&byte| byte == 0), Status::Argument)
}

/// Decodes a little-endian integer of up to 8 bytes.
#[inline]
pub(crate) fn get(bytes: &[u8]) -> u64 {
    match *bytes {
        [a, b, c, d, e, f, g, h] => u64::from_le_bytes([a, b, c, d, e, f, g, h]),
        [a, b, c, d] => u32::from_le_bytes([a, b, c, d]).into(),
        _ => bytes
            .iter()
            .rfold(0, |value, &byte| value << 8 | u64::from(byte)),
    }
}

/// Encodes a little-endian integer in up to 8 bytes. The usual sizes avoid a call of `memcpy`.
#[inline]
pub(crate) fn put(bytes: &mut [u8], value: impl Into<u64>) {
    let value = value.into().to_le_bytes();
    match bytes.len() {
        8 => bytes.copy_from_slice(&value),
        4 => bytes.copy_from_slice(&value[..4]),
        size => bytes.copy_from_slice(&value[..size]),
    }
}

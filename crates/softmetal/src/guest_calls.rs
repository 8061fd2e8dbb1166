//! Reads the arguments of a guest's system call, at which the emulator has stopped.

use machine::engines::DbtEngine;
use machine::x86_dbt::Cpu;

pub(crate) fn vcpu(engine: &mut DbtEngine, number: usize) -> &mut Cpu {
    let cpu = engine.all_processors().nth(number);
    cpu.expect("the engine has named it")
}

/// Reads a string from guest memory, up to the first unmapped page.
pub(crate) fn read_string(cpu: &Cpu, address: u64, length: u64) -> String {
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
    let length = cpu.read_linear(address, &mut bytes);
    String::from_utf8_lossy(&bytes[..length]).into_owned()
}

pub(crate) fn read_path(cpu: &Cpu, address: u64) -> String {
    let mut bytes = [0; PATH_MAX];
    cpu.read_linear(address, &mut bytes[..PATH_MAX - 1]);
    let path = std::ffi::CStr::from_bytes_until_nul(&bytes).unwrap_or_default();
    path.to_string_lossy().into_owned()
}

pub(crate) const RAX: usize = 0;
pub(crate) const RDX: usize = 2;
pub(crate) const RBX: usize = 3;
pub(crate) const RSP: usize = 4;
pub(crate) const RSI: usize = 6;
pub(crate) const RDI: usize = 7;
pub(crate) const R9: usize = 9;
pub(crate) const R10: usize = 10;
const PATH_MAX: usize = 4096;

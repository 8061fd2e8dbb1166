//! Sets up a 64-bit machine without devices for the benchmarks.

use iced_x86::code_asm::CodeAssembler;
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::{Cpu, Cpuid, Features, Ram, Segment, Vendor};

pub(crate) const CODE: u64 = 0x8000;
/// Start of the benchmarks' data area, which extends to the end of RAM.
pub(crate) const DATA: u64 = 2 << 20;
pub(crate) const RAM: usize = 64 << 20;

/// Creates a vCPU that is ready to run the code emitted by `assemble` in ring 0. All RAM is
/// identity-mapped with 4 KiB pages.
pub(crate) fn machine(assemble: impl FnOnce(&mut CodeAssembler)) -> Cpu {
    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), RAM)]).unwrap();
    let mut code = CodeAssembler::new(64).unwrap();
    assemble(&mut code);
    let code = code.assemble(CODE).unwrap();
    memory.write_slice(&code, GuestAddress(CODE)).unwrap();
    let entry = |at: u64, entry: u64| memory.write_obj(entry | 3, GuestAddress(at)).unwrap();
    entry(0x1000, 0x2000);
    entry(0x2000, 0x3000);
    let tables = 0x10_0000;
    for table in 0..RAM as u64 / DATA {
        entry(0x3000 + table * 8, tables + table * 4096);
        for page in 0..512 {
            entry(tables + table * 4096 + page * 8, table * DATA + page * 4096);
        }
    }
    let ram = Ram::new(memory).unwrap().with_reported_writes();
    let mut cpu = Cpu::new(Cpuid::new(Vendor::Amd, Features::ALL, 0), ram).unwrap();
    let mut state = cpu.state();
    (state.cr0, state.cr3, state.cr4, state.efer) = (0x8001_0033, 0x1000, 0x620, 0xd00);
    state.segments = [Segment::flat(0x10, 0xc000); 6];
    state.segments[1] = Segment::flat(0x08, 0xa008);
    state.registers.rip = CODE;
    state.registers.gpr[4] = CODE;
    cpu.set_state(&state);
    cpu
}

//! The translator and the interpreter beside the host processor, on the same machine code.
//!
//! Throughput is in guest instructions. Each engine must return the host's result.

use std::arch::naked_asm;

use criterion::{Criterion, Throughput};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Isolated, Ram, Segment, Vendor};

/// Position-independent code that takes a buffer and a number of iterations.
type Program = unsafe extern "sysv64" fn(*mut u8, u64) -> u64;

const ITERATIONS: u64 = 20_000;
/// Each program is padded to at least this length.
const CODE_BYTES: usize = 128;
const DATA_BYTES: usize = 1 << 20;
const CODE: u64 = 0x8000;
const HALT: u64 = 0x9000;
const STACK: u64 = 0xb800;
const DATA: u64 = 1 << 20;

macro_rules! program {
    ($name:ident, $body:literal $(, $functions:literal)?) => {
        #[unsafe(naked)]
        unsafe extern "sysv64" fn $name(_: *mut u8, _: u64) -> u64 {
            naked_asm!(
                "xor eax, eax; xorps xmm0, xmm0; 2:",
                $body,
                "dec rsi; jnz 2b; ret",
                $($functions,)?
                ".skip {}",
                const CODE_BYTES,
            )
        }
    };
}

program!(arithmetic, "add rax, rsi; imul rax, rax, 31; rol rax, 5");
program!(
    sequential,
    "mov [rdi + rsi * 8], rsi; add rax, [rdi + rsi * 8 + 8]"
);
program!(
    scattered,
    "imul ecx, esi, 4168; and ecx, 0xffff8; mov [rdi + rcx], rsi; add rax, [rdi + rcx]"
);
program!(calls, "call 3f", "3: push rbx; add rax, rsi; pop rbx; ret");
program!(
    indirect_calls,
    "lea rcx, [rip + 3f]; call rcx",
    "3: add rax, rsi; ret"
);
program!(
    floats,
    "xorps xmm1, xmm1; cvtsi2sd xmm1, rsi; addsd xmm0, xmm1; movq rax, xmm0"
);

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    programs(&mut criterion);
    criterion.final_summary();
}

fn programs(criterion: &mut Criterion) {
    let programs: [(&str, Program); 6] = [
        ("arithmetic", arithmetic),
        ("sequential memory", sequential),
        ("scattered memory", scattered),
        ("calls", calls),
        ("indirect calls", indirect_calls),
        ("floating point", floats),
    ];
    for (name, program) in programs {
        let mut group = criterion.benchmark_group(format!("x86-dbt/{name}"));
        let mut data = vec![0; DATA_BYTES];
        // SAFETY: the programs follow the calling convention, and stay within `DATA_BYTES`.
        let mut on_host = || unsafe { program(data.as_mut_ptr(), ITERATIONS) };
        for (engine, threshold) in [("translator", Some(16)), ("interpreter", None)] {
            let mut cpu = vcpu(program);
            cpu.jit_mut().set_threshold(threshold);
            assert_eq!(call(&mut cpu), on_host(), "{name}, {engine}");
            group.throughput(Throughput::Elements(cpu.ticks()));
            group.bench_function(engine, |b| b.iter(|| call(&mut cpu)));
        }
        group.bench_function("limit", |b| b.iter(&mut on_host));
    }
}

/// A vCPU in 64-bit mode with `program` at [`CODE`], and identity-mapped pages of 4 KiB.
fn vcpu(program: Program) -> Cpu {
    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 2 << 20)]).unwrap();
    // SAFETY: `program!` pads the function, and the text segment is readable.
    let code = unsafe { std::slice::from_raw_parts(program as *const u8, CODE_BYTES) };
    memory.write_slice(code, GuestAddress(CODE)).unwrap();
    let tables = [(0x1000, 0x2003), (0x2000, 0x3003), (0x3000, 0x4003)];
    let pages = (0..512).map(|page| (0x4000 + page * 8, page << 12 | 3));
    for (at, word) in pages.chain(tables).chain([(HALT, 0xf4), (STACK, HALT)]) {
        memory.write_obj(word, GuestAddress(at)).unwrap();
    }
    let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 0);
    let mut cpu = Cpu::new(cpuid, Ram::new(memory).unwrap().with_reported_writes()).unwrap();
    let mut state = cpu.state();
    (state.cr0, state.cr3, state.cr4, state.efer) = (0x8001_0033, 0x1000, 0x620, 0xd00);
    state.segments = [Segment::flat(0x10, 0xc000); 6];
    state.segments[1] = Segment::flat(0x08, 0xa008);
    // Masks x87 exceptions as kernels do. Otherwise floating-point code is interpreted.
    state.fx[..2].copy_from_slice(&0x37f_u16.to_le_bytes());
    cpu.set_state(&state);
    cpu
}

fn call(cpu: &mut Cpu) -> u64 {
    let mut registers = cpu.registers();
    registers.rip = CODE;
    // RSP, RBP, RSI and RDI.
    registers.gpr[4..8].copy_from_slice(&[STACK, 0, ITERATIONS, DATA]);
    cpu.set_registers(&registers);
    cpu.vmm_mut().wake();
    assert_eq!(cpu.resume(&mut Isolated, u64::MAX), ExitReason::Halt);
    cpu.registers().gpr[0]
}

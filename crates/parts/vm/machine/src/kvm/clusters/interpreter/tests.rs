//! Differential tests: random programs with bursts of device accesses must produce the same memory
//! and access log with and without clustering. The emulator stands in for KVM, except in `kvm_*`.

use std::time::Duration;

use guest_boot::kernel::{allocate_ram, write_boot_tables};
use guest_boot::{DescriptorTable, StartState};
use iced_x86::IcedError;
use iced_x86::code_asm::*;
use pc_board::{BoardConfig, Chipset, Claims, Context, Outcome, Place, SlotDevice};

use super::*;
use crate::Stop;
use crate::dbt::{CpuModel, DbtEngine};
use crate::engines::{Controllers, KvmEngine};

const CODE: u64 = 0x1_0000;
const HANDLER: u64 = 0x1_8000;
const IDT: u64 = 0x1_9000;
const DATA: u64 = 0x2_0000;
const STACK: u64 = 0x3_0000;
const DEVICE: u64 = 0xd000_0000;
const PORTS: (u16, u16) = (0xe0, 8);
/// An address that causes a page fault.
const UNMAPPED: u64 = 1 << 33;
const RAM: usize = 1 << 20;

/// A device that logs accesses and returns varying data.
#[derive(Default)]
struct Recorder {
    log: Vec<(Place, Option<Vec<u8>>)>,
    line: bool,
}

impl SlotDevice for Recorder {
    fn name(&self) -> &'static str {
        "recorder"
    }

    fn claims(&mut self) -> Claims {
        Claims::ports(&[PORTS]).and_memory(DEVICE, 4096)
    }

    fn read(&mut self, at: Place, data: &mut [u8], _: &mut Context<'_>) {
        for (byte, number) in data.iter_mut().zip(self.log.len()..) {
            *byte = number.wrapping_mul(37).to_le_bytes()[0];
        }
        self.log.push((at, None));
    }

    fn write(&mut self, at: Place, data: &[u8], _: &mut Context<'_>) {
        self.log.push((at, Some(data.to_vec())));
        self.line |= data == [0x99];
    }

    fn lines(&self) -> u32 {
        u32::from(self.line) << 5
    }
}

struct Random(u64);

impl Random {
    fn bytes(&mut self) -> [u8; 8] {
        seeded_rng::xorshift64(&mut self.0).to_be_bytes()
    }

    fn below(&mut self, end: u8) -> u8 {
        self.bytes()[1] % end
    }

    fn register(&mut self) -> AsmRegister32 {
        [eax, ebx, ecx, edx, ebp, r8d, r9d, r10d][usize::from(self.below(8))]
    }
}

/// Generates a random program from `seed`. It ends by storing its registers and flags in memory.
fn program(seed: u64) -> Result<Vec<u8>, IcedError> {
    let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let mut a = CodeAssembler::new(64)?;
    a.mov(rsp, STACK)?;
    a.mov(rsi, DATA)?;
    a.mov(rdi, DEVICE)?;
    a.mov(r15, UNMAPPED)?;
    for _ in 0..8 {
        let [a0, a1, a2, a3, ..] = random.bytes();
        a.mov(random.register(), u32::from_be_bytes([a0, a1, a2, a3]))?;
    }
    for _ in 0..120 {
        step(&mut a, &mut random)?;
    }
    a.pushfq()?;
    for register in [rax, rcx, rdx, rbx, rbp, rsi, rdi, r8, r9, r10, r15] {
        a.push(register)?;
    }
    a.mov(al, 7)?;
    a.out(0xf4, al)?;
    a.hlt()?;
    a.assemble(CODE)
}

fn step(a: &mut CodeAssembler, random: &mut Random) -> Result<(), IcedError> {
    let (one, other) = (random.register(), random.register());
    let at = 4 * i32::from(random.below(16));
    let port = i32::from(PORTS.0) + i32::from(random.below(4));
    match random.below(22) {
        0..3 => a.out(port, al),
        3..5 => a.in_(al, port),
        5 => {
            a.mov(edx, port)?;
            a.out(dx, eax)
        }
        6 | 7 => a.mov(dword_ptr(rdi + at), one),
        8 => a.mov(one, dword_ptr(rdi + at)),
        9 => a.add(dword_ptr(rdi + at), one),
        10 => a.adc(one, other),
        11 => a.xor(dword_ptr(rsi + at), one),
        12 => {
            a.push(rbx)?;
            a.sub(one, dword_ptr(rsp))?;
            a.pop(rbx)
        }
        13 => {
            let mut over = a.create_label();
            a.test(one, other)?;
            a.jnz(over)?;
            a.out(port, al)?;
            a.set_label(&mut over)?;
            // Rotate by one: OF is undefined for larger counts, and may differ on the host.
            a.rol(other, 1)
        }
        14 => {
            let mut again = a.create_label();
            a.mov(ecx, 1 + u32::from(random.below(20)))?;
            a.set_label(&mut again)?;
            a.in_(al, port)?;
            a.dec(ecx)?;
            a.jnz(again)
        }
        15 => a.cmovc(one, other),
        16 => a.xchg(dword_ptr(rsi + at), one),
        17 => a.bt(one, 3),
        // This load faults if R15 is unmapped. The handler then points R15 at RAM.
        18 => a.mov(one, dword_ptr(r15 + at)),
        19 => a.mov(r15, UNMAPPED),
        // Self-modifying code: patches the immediate of a following MOV.
        20 => {
            let mut number = a.create_label();
            a.mov(byte_ptr(number), al)?;
            a.out(port, al)?;
            a.db(&[0xb3])?;
            a.set_label(&mut number)?;
            a.db(&[random.below(255)])
        }
        _ => {
            a.pushfq()?;
            a.popfq()
        }
    }
}

/// A page fault handler that points R15 at RAM.
fn handler() -> Result<Vec<u8>, IcedError> {
    let mut a = CodeAssembler::new(64)?;
    a.mov(r15, rsi)?;
    a.add(rsp, 8)?;
    a.iretq()?;
    a.assemble(HANDLER)
}

fn memory(code: &[u8]) -> (Ram, StartState) {
    let ram = allocate_ram(RAM as u64).unwrap();
    write_boot_tables(&ram).unwrap();
    let mut start = StartState::linux_64(CODE);
    let gate = HANDLER & 0xffff | u64::from(start.cs.selector) << 16 | 0x8e << 40 | 1 << 48;
    for (bytes, at) in [
        (code, CODE),
        (&handler().unwrap()[..], HANDLER),
        (&gate.to_le_bytes()[..], IDT + 14 * 16),
    ] {
        ram.write_slice(bytes, GuestAddress(at)).unwrap();
    }
    start.idt = DescriptorTable {
        base: IDT,
        limit: 0xfff,
    };
    (ram, start)
}

fn board(chipset: Chipset) -> Board {
    let mut board = Board::new(BoardConfig {
        chipset,
        processors: 1,
        ram: RAM as u64,
        unix_seconds: 0,
        ns_per_instruction: 1,
        test_device: None,
        disk: None,
        firmware_files: Vec::new(),
        console: Box::new(std::io::sink()),
        network: None,
        x2apic: true,
        iommu: None,
    });
    board.add(Recorder::default()).unwrap();
    board.set_port_time(0);
    board
}

/// A program's final memory and device access log.
type Traces = (Vec<u8>, Vec<(Place, Option<Vec<u8>>)>);

fn traces(ram: &Ram, board: &mut Board) -> Traces {
    let mut bytes = vec![0; RAM];
    ram.read_slice(&mut bytes, GuestAddress(0)).unwrap();
    // Exclude the page tables from the comparison, because a vCPU may set accessed bits
    // speculatively.
    let tables = usize::try_from(StartState::linux_64(0).cr3).unwrap();
    bytes[tables..tables + 6 * 4096].fill(0);
    let log = board.with_device(|device: &mut Recorder| std::mem::take(&mut device.log));
    (bytes, log.unwrap())
}

/// Runs the program on the emulator, optionally with exit clustering.
fn run(code: &[u8], with_clusters: bool) -> (Traces, ClusterCounters) {
    let (ram, start) = memory(code);
    let mut board = board(Chipset::Legacy);
    let mut clusters = Clusters::new(&ram, ClusterPolicy::default()).unwrap();
    let mut engine = DbtEngine::new(&ram, &start, Chipset::Legacy, CpuModel::Default).unwrap();
    let cpu = engine.processor();
    let clock = (0, Instant::now());
    let mut counters = ClusterCounters::default();
    while board.outcome().is_none() {
        let from = cpu.registers().rip;
        let mut devices = ClusterPlatform {
            board: &mut board,
            clock,
            accesses: 0,
        };
        assert_eq!(cpu.debug_mut().step(&mut devices), None, "{cpu:?}");
        if devices.accesses == 0 {
            continue;
        }
        counters.exits += 1;
        if !with_clusters || board.outcome().is_some() {
            continue;
        }
        let log = |device: &mut Recorder| matches!(device.log.last(), Some((Place::Memory(_), _)));
        let is_mmio = board.with_device(log).unwrap();
        let state = processor::to_kvm(&cpu.save(), 0).unwrap();
        if !clusters.should_scan(&state.sregs, from) {
            continue;
        }
        let left = ExitState {
            from,
            regs: &state.regs,
            sregs: &state.sregs,
        };
        if let Some(regs) = clusters.interpret_after_exit(left, is_mmio, &mut board, clock) {
            cpu.memory_written(0, RAM as u64);
            cpu.mmu_mut().flush_tlb();
            cpu.set_registers(&processor::registers(&regs));
        }
    }
    let exits = counters.exits;
    (
        traces(&ram, &mut board),
        ClusterCounters {
            exits,
            ..clusters.counters
        },
    )
}

#[test]
fn clustering_preserves_random_program_results() {
    let mut all = ClusterCounters::default();
    for seed in 0..80 {
        let code = program(seed).unwrap();
        let (plain, without) = run(&code, false);
        let (clustered, with) = run(&code, true);
        assert_eq!(
            clustered.1, plain.1,
            "seed {seed}: what the device has seen"
        );
        assert!(clustered.0 == plain.0, "seed {seed}: memory differs");
        assert!(
            with.exits <= without.exits,
            "seed {seed}: {with:?}, {without:?}"
        );
        all.exits += with.exits;
        all.saved += with.saved;
    }
    // Check that clustering was exercised.
    assert!(all.saved > 2 * all.exits, "{all:?}");
}

#[test]
fn cluster_stops_for_interrupt_or_single_step() {
    // out 0xe0, al; out 0xe1, al; out 0xe2, al
    let code = [0xe6, 0xe0, 0xe6, 0xe1, 0xe6, 0xe2, 0xf4];
    let run = |flags: u64| {
        let (ram, start) = memory(&code);
        let mut board = board(Chipset::Legacy);
        for (port, value) in [(0x20, 0x11), (0x21, 0x20), (0x21, 4), (0x21, 1), (0x21, 0)] {
            board.port_write(port, &[value]);
        }
        let mut clusters = Clusters::new(&ram, ClusterPolicy::default()).unwrap();
        let mut engine = DbtEngine::new(&ram, &start, Chipset::Legacy, CpuModel::Default).unwrap();
        let mut state = processor::to_kvm(&engine.processor().save(), 0).unwrap();
        // Start just after the first OUT. The second OUT raises an interrupt.
        (state.regs.rip, state.regs.rax, state.regs.rflags) = (CODE + 2, 0x99, flags);
        let left = ExitState {
            from: CODE,
            regs: &state.regs,
            sregs: &state.sregs,
        };
        let regs = clusters.interpret_after_exit(left, false, &mut board, (0, Instant::now()));
        assert!(board.interrupt_pending());
        regs.map(|regs| regs.rip - CODE)
    };
    assert_eq!(run(2 | RFLAGS_IF), Some(4));
    // With IF clear, the pending interrupt does not end the cluster.
    assert_eq!(run(2), Some(6));
    // With TF set, nothing is interpreted, because the guest must trap after each instruction.
    let (ram, start) = memory(&code);
    let mut clusters = Clusters::new(&ram, ClusterPolicy::default()).unwrap();
    let mut engine = DbtEngine::new(&ram, &start, Chipset::Legacy, CpuModel::Default).unwrap();
    let mut state = processor::to_kvm(&engine.processor().save(), 0).unwrap();
    (state.regs.rip, state.regs.rflags) = (CODE + 2, 2 | RFLAGS_TF);
    let left = ExitState {
        from: CODE,
        regs: &state.regs,
        sregs: &state.sregs,
    };
    let mut board = board(Chipset::Legacy);
    let gone_on = clusters.interpret_after_exit(left, false, &mut board, (0, Instant::now()));
    assert!(gone_on.is_none());
}

#[test]
fn kvm_clustering_preserves_random_program_results() {
    let mut all = ClusterCounters::default();
    for seed in 0..100 {
        let code = program(seed).unwrap();
        let run = |with_clusters| {
            let (ram, start) = memory(&code);
            let mut board = board(Chipset::Legacy);
            let engine = if with_clusters {
                let policy = ClusterPolicy::default();
                KvmEngine::with_clusters(&ram, &start, Chipset::Legacy, policy)
            } else {
                KvmEngine::new(&ram, &start, Chipset::Legacy, Controllers::Board)
                    .map_err(Into::into)
            };
            let mut engine = test_support::require!("kvm", engine);
            let stop = engine.run(&mut board, Duration::from_secs(20)).unwrap();
            assert_eq!(stop, Stop::Outcome(Outcome::DebugExit(7)), "seed {seed}");
            Some((traces(&ram, &mut board), engine.cluster_counters()))
        };
        let Some(((plain, none), (clustered, counters))) = run(false).zip(run(true)) else {
            return;
        };
        assert_eq!(none, None);
        assert_eq!(
            clustered.1, plain.1,
            "seed {seed}: what the device has seen"
        );
        assert!(clustered.0 == plain.0, "seed {seed}: memory differs");
        let counters = counters.unwrap();
        all.exits += counters.exits;
        all.saved += counters.saved;
    }
    eprintln!("{all:?}");
    assert!(all.saved > 2 * all.exits, "{all:?}");
}

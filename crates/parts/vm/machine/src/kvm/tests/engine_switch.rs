//! Switching engines in the middle of a computation must not change its result.

use std::time::Duration;

use guest_boot::StartState;
use guest_boot::kernel::{Ram, allocate_ram, write_boot_tables};
use iced_x86::code_asm::*;
use pc_board::{Board, BoardConfig, Chipset, Outcome};
use vm_memory::{Bytes, GuestAddress};

use crate::dbt::{CpuModel, DbtEngine};
use crate::engine::Engine;
use crate::kvm::{Controllers, KvmEngine, KvmStateError};
use crate::snapshot::SavedMachine;
use crate::stop::Stop;

const CODE: u64 = 0x1_0000;
const MEMORY: u64 = 1 << 20;
/// Rounds of the computation, each some 20 instructions.
const ROUNDS: u32 = 2_000_000;

/// The guest's exit code if its TSC goes backwards.
const TIME_WENT_BACK: u32 = 0xbad_0003;

/// Builds a guest program that accumulates random numbers in a general register, in memory and in
/// XMM1, and also passes them through COM1's scratch register. It exits with the low bits of the
/// sum.
fn program() -> Vec<u8> {
    let mut a = CodeAssembler::new(64).unwrap();
    let (mut again, mut quiet) = (a.create_label(), a.create_label());
    let mut went_back = a.create_label();
    let mut write = || -> Result<(), IcedError> {
        a.mov(ecx, ROUNDS)?;
        a.mov(edi, 0x5_0000)?;
        a.mov(r8, 0x5851_f42d_4c95_7f2d_u64)?;
        a.mov(rax, 1_u64)?;
        // Enable SSE by setting CR4.OSFXSR, which the boot loader leaves clear.
        a.mov(rbx, cr4)?;
        a.or(rbx, 1 << 9)?;
        a.mov(cr4, rbx)?;
        a.pxor(xmm1, xmm1)?;
        a.xor(esi, esi)?;
        a.xor(r9d, r9d)?;
        a.set_label(&mut again)?;
        a.imul_2(rax, r8)?;
        a.add(rax, rcx)?;
        a.movzx(ebx, cl)?;
        a.add(qword_ptr(rdi + rbx * 8), rax)?;
        a.movq(xmm0, rax)?;
        a.paddq(xmm1, xmm0)?;
        a.test(ecx, 0x3ff)?;
        a.jne(quiet)?;
        a.push(rax)?;
        a.mov(edx, 0x3ff)?;
        a.shr(rax, 40)?;
        a.out(dx, al)?;
        a.xor(eax, eax)?;
        a.in_(al, dx)?;
        a.add(rsi, rax)?;
        a.rdtsc()?;
        a.shl(rdx, 32)?;
        a.or(rax, rdx)?;
        a.cmp(rax, r9)?;
        a.jb(went_back)?;
        a.mov(r9, rax)?;
        a.pop(rax)?;
        a.set_label(&mut quiet)?;
        a.dec(ecx)?;
        a.jne(again)?;
        a.movq(rax, xmm1)?;
        a.add(rax, rsi)?;
        a.add(rax, qword_ptr(rdi + 8 * 77))?;
        a.out(0xf4, eax)?;
        a.hlt()?;
        a.set_label(&mut went_back)?;
        a.mov(eax, TIME_WENT_BACK)?;
        a.out(0xf4, eax)?;
        a.hlt()
    };
    write().unwrap();
    a.assemble(CODE).unwrap()
}

struct Machine {
    engine: Engine,
    board: Board,
}

impl Machine {
    fn new(chipset: Chipset, engine: impl FnOnce(&Ram, &StartState) -> Engine) -> Self {
        let ram = allocate_ram(MEMORY).unwrap();
        write_boot_tables(&ram).unwrap();
        ram.write_slice(&program(), GuestAddress(CODE)).unwrap();
        let mut start = StartState::linux_64(CODE);
        start.rsp = 0x4_0000;
        Self {
            engine: engine(&ram, &start),
            board: Board::new(BoardConfig {
                chipset,
                ..BoardConfig::new(MEMORY, Box::new(std::io::sink()))
            }),
        }
    }

    fn dbt(chipset: Chipset) -> Self {
        Self::new(chipset, |ram, start| {
            let engine = DbtEngine::new(ram, start, chipset, CpuModel::Default);
            Engine::Dbt(Box::new(engine.unwrap()))
        })
    }

    /// Reports a skip and returns `None` if KVM cannot provide the emulator's CPU model.
    fn kvm(chipset: Chipset) -> Option<Self> {
        let (ram, start) = (allocate_ram(MEMORY).unwrap(), StartState::linux_64(CODE));
        let probe = KvmEngine::portable(&ram, &start, chipset, CpuModel::Default);
        test_support::require!("kvm", probe.map(drop));
        Some(Self::new(chipset, |ram, start| {
            let engine = KvmEngine::portable(ram, start, chipset, CpuModel::Default);
            Engine::Kvm(Box::new(engine.unwrap()))
        }))
    }

    /// Runs one slice. Returns the exit code if the guest terminated.
    fn run(&mut self) -> Option<u32> {
        let stop = match &mut self.engine {
            Engine::Dbt(engine) => engine.run_for(&mut self.board, 3_456_789),
            engine => match engine.run(&mut self.board, Duration::from_millis(1)) {
                Ok(Stop::TimeLimit) => None,
                stop => Some(stop.unwrap()),
            },
        };
        stop.map(|stop| match stop {
            Stop::Outcome(Outcome::DebugExit(code)) => code,
            other => panic!("it ended with {other:?}"),
        })
    }

    fn run_to_end(&mut self) -> u32 {
        loop {
            if let Some(code) = self.run() {
                return code;
            }
        }
    }

    fn save(&mut self) -> SavedMachine {
        self.engine.save(&mut self.board).unwrap()
    }

    fn restore(&mut self, saved: &SavedMachine) {
        self.engine.restore(&mut self.board, saved).unwrap();
    }
}

#[test]
fn kvm_engine_switches_preserve_result() {
    for chipset in [Chipset::Acpi, Chipset::Legacy] {
        let Some(mut here) = Machine::kvm(chipset) else {
            return;
        };
        let expected = Machine::dbt(chipset).run_to_end();
        let mut there = Machine::dbt(chipset);
        let mut moves = 0;
        let code = loop {
            if let Some(code) = here.run() {
                break code;
            }
            let saved = here.save();
            assert!(saved.engine().is_some());
            there.restore(&saved);
            std::mem::swap(&mut here, &mut there);
            moves += 1;
        };
        assert_ne!(code, TIME_WENT_BACK, "after {moves} moves");
        assert_eq!(code, expected, "{chipset:?}, after {moves} moves");
        assert!(moves > 2, "{moves} moves");
    }
}

#[test]
fn kvm_snapshot_restores_on_both_engines() {
    let Some(mut machine) = Machine::kvm(Chipset::Acpi) else {
        return;
    };
    assert_eq!(machine.run(), None);
    let saved = machine.save();
    assert_eq!(saved.engine(), Some("kvm"));
    let expected = machine.run_to_end();
    // Restore the snapshot into the same machine, into a new one, and on the other engine.
    machine.restore(&saved);
    let state = machine.engine.save_state(&mut machine.board).unwrap();
    let restored = machine.engine.restore_state(&mut machine.board, &state);
    restored.unwrap();
    assert_eq!(machine.run_to_end(), expected);
    let mut other = Machine::kvm(Chipset::Acpi).unwrap();
    other.restore(&saved);
    assert_eq!(other.run_to_end(), expected);
    let mut ours = Machine::dbt(Chipset::Acpi);
    ours.restore(&saved);
    assert_eq!(ours.run_to_end(), expected);
}

#[test]
fn kvm_save_rejects_host_cpu_model() {
    let (ram, start) = (allocate_ram(MEMORY).unwrap(), StartState::linux_64(CODE));
    let engine = KvmEngine::new(&ram, &start, Chipset::Acpi, Controllers::Kernel);
    let engine = test_support::require!("kvm", engine);
    let mut board = Board::new(BoardConfig::new(MEMORY, Box::new(std::io::sink())));
    let error = Engine::Kvm(Box::new(engine)).save(&mut board).unwrap_err();
    let expected = KvmStateError::Unlike.to_string();
    assert_eq!(error.to_string(), expected);
}

#[test]
fn kvm_resumes_dbt_snapshot() {
    let mut ours = crate::Machine::builder(guest_boot::greeting("one two three"))
        .memory(16 << 20)
        .build()
        .unwrap();
    ours.run_until("two").unwrap();
    let saved = ours.save().unwrap();
    let (ram, start) = (saved.allocate_ram().unwrap(), StartState::reset());
    let kvm = KvmEngine::portable(&ram, &start, Chipset::Acpi, CpuModel::Default);
    let kvm = test_support::require!("kvm", kvm);
    let mut engine = Engine::Kvm(Box::new(kvm));
    let mut board = Board::new(BoardConfig::new(16 << 20, Box::new(std::io::sink())));
    engine.restore(&mut board, &saved).unwrap();
    let again = engine.save(&mut board).unwrap();
    let stop = engine.run(&mut board, Duration::from_secs(20)).unwrap();
    assert_eq!(stop, Stop::Outcome(Outcome::DebugExit(0)));
    ours.restore(&again).unwrap();
    assert_eq!(ours.run_to_end().unwrap(), stop);
}

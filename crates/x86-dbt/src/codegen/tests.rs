//! Tests the code generator in isolation, without a `Cpu`.

use core::mem::offset_of;

use iced_x86::{Decoder, DecoderOptions, Instruction, Mnemonic, OpKind, Register};

use super::emit::Code;
use super::guest_code::{GuestCode, InstructionDetail};
use super::lower::{Lowering, Policy};
use super::lowered::LoweredBlock;
use super::register_swap::RegisterSwaps;
use super::unit::{CodeModel, Mode, UnitId};
use crate::memory::layout::{Bank, Header};

const START: u64 = 0x1000;

fn decode(bytes: &[u8], at: u64) -> Vec<Instruction> {
    let decoder = Decoder::with_ip(64, bytes, at, DecoderOptions::NONE);
    decoder.into_iter().collect()
}

/// Translates `bytes` as 64-bit code at [`START`]. The code must end with a jump.
fn lower(bytes: &[u8]) -> LoweredBlock {
    let instructions = decode(bytes, START);
    let details = instructions.iter().map(|i| InstructionDetail {
        is_followed_jump: false,
        start: usize::try_from(i.ip() - START).expect("a few bytes"),
        address_mask: u64::MAX,
        size: 8,
        is_repeated: false,
        is_exchange: false,
        native: None,
        x87_opcode: 0,
        is_trapping: false,
        is_taken: true,
    });
    let guest = GuestCode {
        stores_beside_code: false,
        linear: START,
        rip: START,
        instructions: instructions.clone(),
        swaps: RegisterSwaps::default(),
        bytes,
        details: details.collect(),
        omits_edge_counter: false,
        hooks: super::hooks::CodeHooks::default(),
        falls_through: false,
    };
    let mode = Mode::new(Bank::User, false, CodeModel::Long);
    let policy = Policy {
        hot_pins: None,
        has_pause_checks: false,
        counts_edges: false,
        is_parallel: false,
        is_unshared: false,
    };
    Lowering::new(&guest, mode, UnitId(0), policy).run()
}

#[test]
fn guest_registers_map_to_host_except_rsp() {
    // add rax, rbx; add rsp, 8; jmp 0x2000
    let lowered = lower(b"\x48\x01\xd8\x48\x83\xc4\x08\xe9\xf4\x0f\x00\x00");
    let host = decode(&lowered.code.bytes, 0);
    // Ignore additions to memory, which only update the instruction budget.
    let is_sum =
        |i: &&Instruction| i.mnemonic() == Mnemonic::Add && i.op0_kind() == OpKind::Register;
    let sums = host.iter().filter(is_sum);
    let sums: Vec<_> = sums.map(|i| (i.op0_register(), i.op1_register())).collect();
    assert_eq!(
        sums,
        [
            (Register::RAX, Register::RBX),
            (Register::R13, Register::None)
        ]
    );
    let targets: Vec<_> = lowered.links.iter().map(|link| link.target).collect();
    assert_eq!((targets, lowered.untranslated), (vec![0x2000], 0));
}

#[test]
fn missing_template_calls_interpreter() {
    // cpuid; jmp 0x2000
    let lowered = lower(b"\x0f\xa2\xe9\xf9\x0f\x00\x00");
    let host = decode(&lowered.code.bytes, 0);
    let calls = host.iter().filter(|i| i.mnemonic() == Mnemonic::Call);
    let calls: Vec<_> = calls
        .map(|i| (i.memory_base(), i.memory_displacement64() as usize))
        .collect();
    assert_eq!(calls, [(Register::RSP, offset_of!(Header, interpret))]);
    assert_eq!(lowered.untranslated, 1);
}

#[test]
fn truncated_code_keeps_only_its_own_relocations() {
    let code = |length: usize| Code {
        bytes: vec![0x90; length],
        resolved_jumps: (0..length).map(|at| (at, 0)).collect(),
        patches: (0..length)
            .map(|at| (at, super::template::Patch::Site))
            .collect(),
        ..Code::default()
    };
    let mut truncated = code(4);
    truncated.truncate(2);
    assert_eq!(truncated, code(2));
}

#[test]
fn nearby_accesses_share_a_tlb_lookup() {
    let tlb_reads = |loads: &[u8]| {
        let lowered = lower(&[loads, b"\xe9\x00\x10\x00\x00"].concat());
        let host = decode(&lowered.code.bytes, 0);
        let is_tlb = |i: &&Instruction| {
            i.memory_base() == Register::RSP && i.memory_index() != Register::None
        };
        let is_hot = |i: &&Instruction| {
            !lowered
                .cold
                .iter()
                .any(|cold| cold.contains(&(i.ip() as usize)))
        };
        host.iter().filter(is_hot).filter(is_tlb).count()
    };
    // mov eax, [rbx]; mov ecx, [rbx + 8]; mov ebp, [rbx + 16]. The second version uses three
    // different base registers.
    let shared = tlb_reads(b"\x8b\x03\x8b\x4b\x08\x8b\x6b\x10");
    let separate = tlb_reads(b"\x8b\x03\x8b\x4a\x08\x8b\x6e\x10");
    assert!(shared < separate, "{shared} {separate}");
}

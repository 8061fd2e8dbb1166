//! Finds the instructions in modules that may access shared memory.

use std::collections::HashMap;

use iced_x86::{
    Decoder, DecoderOptions, FlowControl, Instruction, InstructionInfoFactory, Mnemonic, OpAccess,
    Register, UsedMemory,
};
use machine::x86_dbt::{Cpu, Registers};

use crate::kernel::Kernel;
use crate::registers::RSP;
use crate::symbols::Symbols;

/// The memory operands of instructions in watched modules, by address.
#[derive(Debug, Default)]
pub(crate) struct MemoryInstructions(HashMap<u64, Operand>);

/// An operand in memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operand {
    memory: UsedMemory,
    pub(crate) reads: bool,
    pub(crate) writes: bool,
}

impl MemoryInstructions {
    /// Disassembles all watched modules and collects their memory operands.
    pub(crate) fn find(kernel: &Kernel, cpu: &Cpu) -> Self {
        let mut all = HashMap::new();
        let mut factory = InstructionInfoFactory::new();
        for code in &kernel.watched {
            for (start, end) in kernel.symbols.functions_in(code) {
                let mut bytes = vec![0; usize::try_from(end - start).unwrap_or(0)];
                let read = cpu.read_linear(start, &mut bytes);
                let decoder = Decoder::with_ip(64, &bytes[..read], start, DecoderOptions::NONE);
                all.extend(decoder.into_iter().filter_map(|instruction| {
                    let operand = Operand::decode(&instruction, &mut factory)?;
                    Some((instruction.ip(), operand))
                }));
            }
        }
        Self(all)
    }

    pub(crate) fn operand_at(&self, address: u64) -> Option<&Operand> {
        self.0.get(&address)
    }

    /// Returns the addresses of the instructions.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }
}

impl Operand {
    /// Returns the operand of an instruction with a single, non-atomic access to memory that may be
    /// shared.
    fn decode(instruction: &Instruction, factory: &mut InstructionInfoFactory) -> Option<Self> {
        if is_atomic(instruction) || instruction.has_rep_prefix() || instruction.has_repne_prefix()
        {
            return None;
        }
        // Stack and per-CPU operands are private to a vCPU.
        let is_shared = |memory: &&UsedMemory| {
            memory.base() != Register::RSP
                && !matches!(memory.segment(), Register::FS | Register::GS)
        };
        let mut used = factory.info(instruction).used_memory().iter();
        let memory = *used.find(is_shared)?;
        let (reads, writes) = match memory.access() {
            OpAccess::Read | OpAccess::CondRead => (true, false),
            OpAccess::Write | OpAccess::CondWrite => (false, true),
            OpAccess::ReadWrite | OpAccess::ReadCondWrite => (true, true),
            _ => return None,
        };
        let length = memory.memory_size().size();
        let is_plain = used.find(is_shared).is_none() && (1..=8).contains(&length);
        is_plain.then_some(Self {
            memory,
            reads,
            writes,
        })
    }

    /// Returns the address and length of the operand, or `None` if the operand is on the stack.
    pub(crate) fn address_range(&self, registers: &Registers) -> Option<(u64, u64)> {
        let value = |register: Register, _, _| match register {
            // Segment bases are 0 in 64-bit mode; FS and GS operands were filtered out earlier.
            _ if register.is_segment_register() => Some(0),
            _ => registers.gpr.get(register.number()).copied(),
        };
        let at = self.memory.virtual_address(0, value)?;
        // Stacks are aligned to their size, so addresses on one stack differ only in the low bits.
        let is_on_stack = (at ^ registers.gpr[RSP]) < STACK_SIZE;
        (!is_on_stack).then_some((at, self.memory.memory_size().size() as u64))
    }
}

/// Returns the addresses of the instructions in a function.
pub(crate) fn instruction_addresses(cpu: &Cpu, (start, end): (u64, u64)) -> Vec<u64> {
    let mut bytes = vec![0; usize::try_from((end - start).min(FUNCTION_BYTES_MAX)).unwrap_or(0)];
    let read = cpu.read_linear(start, &mut bytes);
    let decoder = Decoder::with_ip(64, &bytes[..read], start, DecoderOptions::NONE);
    decoder
        .into_iter()
        .map(|instruction| instruction.ip())
        .collect()
}

/// Returns whether the instruction before `address`, in a kernel function, accesses memory
/// atomically.
pub(crate) fn was_atomic(cpu: &Cpu, symbols: &Symbols, address: u64) -> bool {
    let Some(start) = symbols.function_start(address.wrapping_sub(1)) else {
        return false;
    };
    // x86 code cannot be decoded backwards, so decode from the start of the function.
    let length = address.wrapping_sub(start);
    let mut bytes = vec![0; usize::try_from(length.min(FUNCTION_BYTES_MAX)).unwrap_or(0)];
    let read = cpu.read_linear(start, &mut bytes);
    let decoder = Decoder::with_ip(64, &bytes[..read], start, DecoderOptions::NONE);
    let mut instructions = decoder.into_iter();
    instructions.any(|instruction| instruction.next_ip() == address && is_atomic(&instruction))
}

/// Returns the addresses at which execution can continue after the instruction at `address`.
/// Returns `None` if the instruction writes memory, or transfers control other than by a direct
/// jump.
pub(crate) fn next_instruction_addresses(cpu: &Cpu, address: u64) -> Option<Vec<u64>> {
    let mut bytes = [0; 15];
    let read = cpu.read_linear(address, &mut bytes);
    let mut decoder = Decoder::with_ip(64, &bytes[..read], address, DecoderOptions::NONE);
    let instruction = decoder.decode();
    let mut factory = InstructionInfoFactory::new();
    let mut used = factory.info(&instruction).used_memory().iter();
    let only_reads = used.all(|memory| {
        matches!(
            memory.access(),
            OpAccess::Read | OpAccess::CondRead | OpAccess::NoMemAccess
        )
    });
    let next = instruction.next_ip();
    let targets = match instruction.flow_control() {
        FlowControl::Next => vec![next],
        FlowControl::ConditionalBranch => vec![next, instruction.near_branch_target()],
        FlowControl::UnconditionalBranch => vec![instruction.near_branch_target()],
        _ => return None,
    };
    (only_reads && !instruction.is_invalid()).then_some(targets)
}

fn is_atomic(instruction: &Instruction) -> bool {
    // XCHG with a memory operand is atomic without a LOCK prefix.
    let exchanges = instruction.mnemonic() == Mnemonic::Xchg;
    instruction.has_lock_prefix() || exchanges
}

/// The kernel stack size, as in [`Stack`](crate::stack::Stack).
const STACK_SIZE: u64 = 16 << 10;
/// Maximum length of a function in bytes.
const FUNCTION_BYTES_MAX: u64 = 1 << 17;

#[cfg(test)]
mod tests {
    use super::*;

    fn operand(code: &[u8]) -> Option<Operand> {
        let instruction = Decoder::with_ip(64, code, 0x1000, DecoderOptions::NONE).decode();
        Operand::decode(&instruction, &mut InstructionInfoFactory::new())
    }

    #[test]
    fn shared_access_reports_address_and_size() {
        let mut registers = Registers::default();
        registers.gpr[3] = 0x5000;
        registers.gpr[RSP] = 0x9_0000;
        // The encodings of `mov [rbx + 8], eax`, `add dword [rbx], 1` and
        // `cmp qword [rip + 0x10], 0`.
        let all: [&[u8]; 3] = [
            &[0x89, 0x43, 8],
            &[0x83, 0x03, 1],
            &[0x48, 0x83, 0x3d, 0x10, 0, 0, 0, 0],
        ];
        let all = all.map(|code| {
            let operand = operand(code).unwrap();
            let (at, length) = operand.address_range(&registers).unwrap();
            (at, length, operand.reads, operand.writes)
        });
        assert_eq!(
            all,
            [
                (0x5008, 4, false, true),
                (0x5000, 4, true, true),
                (0x1018, 8, true, false)
            ]
        );
        registers.gpr[3] = 0x9_0100;
        assert_eq!(
            operand(&[0x89, 0x43, 8]).unwrap().address_range(&registers),
            None
        );
    }

    #[test]
    fn atomic_and_private_accesses_are_skipped() {
        // The encodings of `lock add dword [rbx], 1`, `xchg [rbx], eax`, `push rax`,
        // `mov rax, gs:[0]`, `lea rax, [rbx]` and `nop dword [rax]`.
        let all: [&[u8]; 6] = [
            &[0xf0, 0x83, 0x03, 1],
            &[0x87, 0x03],
            &[0x50],
            &[0x65, 0x48, 0x8b, 0x04, 0x25, 0, 0, 0, 0],
            &[0x48, 0x8d, 0x03],
            &[0x0f, 0x1f, 0],
        ];
        assert!(all.iter().all(|code| operand(code).is_none()));
    }
}

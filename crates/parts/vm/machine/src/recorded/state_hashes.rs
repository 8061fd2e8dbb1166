//! Per-component state hashes, which identify where two replicas differ.

use pc_board::Board;
use twox_hash::XxHash3_64;
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};
use x86_dbt::State;

use crate::dbt::DbtEngine;
use crate::memory::{CHUNK, chunk};
use crate::snapshot::MachineStateError;

/// The name and hash of each component covered by one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StateHashes(Vec<(String, u32)>);

impl StateHashes {
    /// Hashes registers, devices and one window of memory. The window rotates with `number`, so
    /// successive checks cover all memory.
    pub(super) fn from_machine(
        engine: &DbtEngine,
        board: &mut Board,
        number: u64,
    ) -> Result<Self, MachineStateError> {
        let mut parts = Vec::new();
        for (processor, state) in engine.processors.states().enumerate() {
            for (name, bytes) in named_register_bytes(&state) {
                parts.push((format!("{name} of processor {processor}"), hash(&bytes)));
            }
        }
        for (name, state) in board.save()?.parts() {
            parts.push((name.to_owned(), hash(state.bytes())));
        }
        let mut chunks = Vec::new();
        for region in engine.ram().iter() {
            let offsets = (0..region.len()).step_by(CHUNK);
            chunks.extend(offsets.map(|offset| (region, offset)));
        }
        let windows = chunks.chunks(WINDOW);
        let turn = number % (windows.len() as u64).max(1);
        let window = windows.into_iter().nth(usize::try_from(turn).unwrap_or(0));
        for (region, offset) in window.into_iter().flatten() {
            let at = region.start_addr().0 + offset;
            let bytes = chunk(*region, *offset)?;
            parts.push((format!("memory from {at:#x} on"), hash(&bytes)));
        }
        Ok(Self(parts))
    }

    /// A combined hash of all components.
    pub(super) fn hash(&self) -> u64 {
        let hashes = self.hashes();
        let bytes: Vec<u8> = hashes.iter().flat_map(|hash| hash.to_le_bytes()).collect();
        XxHash3_64::oneshot(&bytes)
    }

    pub(super) fn hashes(&self) -> Vec<u32> {
        self.0.iter().map(|(_, hash)| *hash).collect()
    }

    /// Names the components whose hashes differ from `other`.
    pub(super) fn differences(&self, other: &[u32]) -> Vec<String> {
        let other = other.iter().copied().map(Some);
        let pairs = self.0.iter().zip(other.chain(std::iter::repeat(None)));
        let different = pairs.filter(|((_, own), other)| Some(*own) != *other);
        different.map(|((name, _), _)| name.clone()).collect()
    }
}

fn hash(bytes: &[u8]) -> u32 {
    let [a, b, c, d, ..] = XxHash3_64::oneshot(bytes).to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

fn named_register_bytes(state: &State) -> Vec<(&'static str, Vec<u8>)> {
    let words = |words: &[u64]| words.iter().flat_map(|word| word.to_le_bytes()).collect();
    let registers = &state.registers;
    let mut parts: Vec<(_, Vec<u8>)> = GPR
        .into_iter()
        .zip(registers.gpr)
        .map(|(name, value)| (name, words(&[value])))
        .collect();
    let others = (
        state.segments,
        (state.ldtr, state.tr, state.gdtr, state.idtr),
        (state.cpl, state.pkru, state.pkrs, state.halted),
    );
    parts.extend([
        ("RIP", words(&[registers.rip])),
        ("RFLAGS", words(&[registers.rflags])),
        (
            "control registers",
            words(&[state.cr0, state.cr2, state.cr3, state.cr4, state.efer]),
        ),
        ("debug registers", words(&state.debug)),
        ("model-specific registers", words(&state.msrs)),
        ("x87 and SSE registers", state.fx.to_vec()),
        ("segments and modes", format!("{others:?}").into_bytes()),
    ]);
    parts
}

/// The names of the general-purpose registers, in encoding order.
const GPR: [&str; 16] = [
    "RAX", "RCX", "RDX", "RBX", "RSP", "RBP", "RSI", "RDI", "R8", "R9", "R10", "R11", "R12", "R13",
    "R14", "R15",
];
/// The number of memory chunks that each state check hashes.
const WINDOW: usize = 4;

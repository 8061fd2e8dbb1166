//! Level 1 of the checker: structural checks. It verifies invariants 1 to 7 in one linear pass,
//! like Native Client's validator.

use super::code_cache::{HALF_LINK_BYTES, NOP};
use super::decode::Decoder;
use super::form::{Flow, Memory};
use super::slots::Slot;
use super::{Invariant, UncheckedUnit, Violation};
use crate::codegen::unit::Mode;

#[derive(Default)]
pub(super) struct Structure {
    /// For each byte of the unit, the instruction that starts there.
    starts: Vec<Option<Flow>>,
    /// Direct branches: their position, and the distance from there to the target.
    branches: Vec<(usize, i64)>,
}

impl Structure {
    // Checks the structure of `unit`. This is never inlined, so that its cost shows up in profiles.
    #[inline(never)]
    pub(super) fn check(
        &mut self,
        decoder: &mut Decoder,
        unit: &UncheckedUnit,
    ) -> Result<(), Violation> {
        self.starts.clear();
        self.starts.resize(unit.hot.len() + unit.cold.len(), None);
        self.branches.clear();
        self.check_part(decoder, unit, &unit.hot, 0)?;
        self.check_part(decoder, unit, &unit.cold, unit.hot.len())?;
        for &(from, distance) in &self.branches {
            let is_call = self.starts[from] == Some(Flow::Call);
            self.check_target(unit.target(from, distance), is_call)
                .map_err(|violated| violated.at(from))?;
        }
        self.check_entries(decoder, unit)
            .map_err(|violated| violated.at(0))?;
        self.check_patches(unit)
    }

    /// Checks the hot or the cold code, which begins at `position`.
    fn check_part(
        &mut self,
        decoder: &mut Decoder,
        unit: &UncheckedUnit,
        mut code: &[u8],
        mut position: usize,
    ) -> Result<(), Violation> {
        let (mode, mut previous) = (unit.mode, Flow::Trap);
        while !code.is_empty() {
            let (length, flow) =
                check_instruction(decoder, code, mode).map_err(|violated| violated.at(position))?;
            if ALLOWED_NEXT_FLOWS[previous as usize] >> flow as u8 & 1 == 0 {
                return Err(Invariant::StackPointer.at(position));
            }
            if flow.is_direct() {
                let distance = i32::from_le_bytes(*code[..length].last_chunk().expect("rel32"));
                self.branches
                    .push((position, i64::from(length as u8) + i64::from(distance)));
            }
            self.starts[position] = Some(flow);
            previous = flow;
            position += length;
            code = &code[length..];
        }
        match previous.falls_through() {
            true => Err(Invariant::Branch.at(position)),
            false => Ok(()),
        }
    }

    /// Checks a branch target. A call must target a POP, which restores RSP, and no other branch
    /// may do so. No branch may target a RET, because that would skip the PUSH before it.
    #[inline]
    fn check_target(&self, target: Option<usize>, is_call: bool) -> Result<(), Invariant> {
        let target = target.ok_or(Invariant::Branch)?;
        let flow = self.starts[target].ok_or(Invariant::Branch)?;
        Invariant::StackPointer.require((flow == Flow::Pop) == is_call && flow != Flow::Return)?;
        // The second half of a link is not a valid target, because chaining may overwrite it with a
        // NOP.
        Invariant::Patch
            .require(self.flow_at(target.wrapping_sub(HALF_LINK_BYTES)) != Some(Flow::Link))
    }

    fn check_entries(&self, decoder: &mut Decoder, unit: &UncheckedUnit) -> Result<(), Invariant> {
        for entry in [unit.checked_entry, unit.start] {
            self.check_target(
                unit.position(entry).filter(|&at| at < unit.hot.len()),
                false,
            )?;
        }
        if unit.checked_entry == unit.at.hot {
            return Ok(());
        }
        // The call entry point must be a single POP into the return cache, at the index that the
        // caller passes in R15.
        let pop = decoder.decode(&unit.hot)?;
        let ends_at_entry = unit.offset(pop.length.into()) == unit.checked_entry;
        Invariant::StackPointer.require(pop.flow == Flow::Pop && pop.index == 15 && ends_at_entry)
    }

    fn check_patches(&self, unit: &UncheckedUnit) -> Result<(), Violation> {
        let instruction = |offset| {
            let position = unit.position(offset)?;
            self.flow_at(position)?;
            Some(match position.checked_sub(unit.hot.len()) {
                Some(cold) => &unit.cold[cold..],
                None => &unit.hot[position..],
            })
        };
        // A link must be a NOP followed by CALL or JMP.
        let is_link = |offset| {
            let exit = instruction(offset).and_then(|code| code.strip_prefix(&NOP));
            matches!(exit, Some([0xe8 | 0xe9, ..]))
        };
        // A relocation must point to the immediate of a `mov r64, imm64`.
        let is_immediate = |offset: u32| {
            matches!(
                instruction(offset.wrapping_sub(2)),
                Some([0x48 | 0x49, 0xb8..=0xbf, ..])
            )
        };
        let links = unit.links.iter().filter(|&&at| !is_link(at));
        let relocations = unit.relocations.iter().filter(|&&at| !is_immediate(at));
        match links.chain(relocations).next() {
            Some(&offset) => Err(Invariant::Patch.at(unit.position(offset).unwrap_or(0))),
            None => Ok(()),
        }
    }

    fn flow_at(&self, position: usize) -> Option<Flow> {
        *self.starts.get(position)?
    }
}

/// Checks the first instruction of `code` in isolation, and returns its length and control flow.
#[inline(always)]
fn check_instruction(
    decoder: &mut Decoder,
    code: &[u8],
    mode: Mode,
) -> Result<(usize, Flow), Invariant> {
    let form = decoder.decode(code)?;
    Invariant::VectorState.require(form.vectors == 0 || mode.has_native_fp())?;
    if matches!(form.memory, Memory::Frame | Memory::Table) {
        Slot::of(form, form.displacement(code), mode).ok_or(Invariant::FrameSlot)?;
    }
    Ok((form.length.into(), form.flow))
}

/// For each [`Flow`], a bitmap of the flows that the next instruction may have. PUSH and RET occur
/// only as a pair, and execution never falls through into a POP.
static ALLOWED_NEXT_FLOWS: [u16; 16] = {
    const RETURN: u16 = 1 << Flow::Return as u8;
    let mut table = [!(RETURN | 1 << Flow::Pop as u8); 16];
    table[Flow::Push as usize] = RETURN;
    table[Flow::Jump as usize] = !RETURN;
    table[Flow::IndirectJump as usize] = !RETURN;
    table[Flow::Return as usize] = !RETURN;
    table[Flow::Trap as usize] = !RETURN;
    table
};

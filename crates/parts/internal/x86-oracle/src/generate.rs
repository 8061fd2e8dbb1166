//! Generates random cases of one form: an encoding, and a state in which its memory accesses are
//! harmless.

use iced_x86::{
    Code, CpuidFeature, Instruction, InstructionInfoFactory, Mnemonic, OpKind, Register,
};

use crate::case::{CODE, DATA, Mode, PAGE, RSP, STACK, State};
use crate::encode::{Encoded, encode};
use crate::forms::{Form, Template};
use crate::operands::{self, register_mask, set_special_operands};
use crate::rng::Rng;
use crate::segments::{FLAT_CS, FLAT_DS, LONG_CS, SHORT_CS, WORD_CS};
use crate::values;

/// Generates cases.
pub(crate) struct Generator {
    factory: InstructionInfoFactory,
    /// Whether 32-bit cases also use the segments of the LDT.
    ldt: bool,
}

impl Generator {
    pub(crate) fn new(ldt: bool) -> Self {
        Self {
            factory: InstructionInfoFactory::new(),
            ldt,
        }
    }

    /// Generates a random case of `form`. Returns `None` if no acceptable case was found within a
    /// limited number of attempts.
    pub(crate) fn generate_case(
        &mut self,
        form: Form,
        templates: &[Template],
        rng: &mut Rng,
    ) -> Option<Box<State>> {
        (0..ATTEMPTS_MAX).find_map(|attempt| self.try_generate_case(form, templates, attempt, rng))
    }

    fn try_generate_case(
        &mut self,
        form: Form,
        templates: &[Template],
        attempt: usize,
        rng: &mut Rng,
    ) -> Option<Box<State>> {
        let template = rng.pick(templates);
        // The first attempts vary the encoding; the last ones use the template unchanged.
        let vary = attempt < ATTEMPTS_MAX * 3 / 4;
        let mut state = Box::new(random_state(form.mode, self.ldt, rng));
        let mut encoded = encode(form, &template, vary, state.rip, rng)?;
        self.aim_addresses_at_mapped_pages(&mut encoded, &mut state, rng);
        set_special_operands(&encoded.instruction, &mut state, rng);
        state.code = encoded.bytes;
        state.len = encoded.instruction.len();
        // Treat a gather like a repeated string instruction, because the trap flag also stops it
        // between two elements.
        state.repeats = is_repeated(&encoded.instruction)
            || encoded.instruction.memory_index().is_vector_register();
        if form.mode != Mode::Long {
            state.gpr = state.gpr.map(|value| value & 0xffff_ffff);
        }
        let accepted = self.is_harmless(&encoded.instruction, &state)
            && !is_model_specific(&encoded.instruction, &state)
            && !switches_to_16_bit_stack(&encoded.instruction, &state);
        accepted.then_some(state)
    }

    /// Chooses register values and displacements so that addresses are in or near the mapped pages.
    fn aim_addresses_at_mapped_pages(
        &mut self,
        encoded: &mut Encoded,
        state: &mut State,
        rng: &mut Rng,
    ) {
        let instruction = encoded.instruction;
        if is_repeated(&instruction) {
            let high = if rng.chance(50) {
                0
            } else {
                !string_address_mask(&instruction)
            };
            state.gpr[RCX] = rng.next() & high | rng.below(20);
        }
        for memory in self.factory.info(&instruction).used_memory() {
            let (base, index) = (memory.base(), memory.index());
            if !base.is_gpr() || base.full_register() == Register::RSP {
                continue;
            }
            let size = memory.memory_size().size() as u64;
            let offset = random_target_address(size, memory.segment(), state, rng)
                .wrapping_sub(state.segment_base(memory.segment()));
            let rest = offset.wrapping_sub(memory.displacement());
            let scale = u64::from(memory.scale());
            let value = if index == Register::None || index.is_vector_register() {
                rest
            } else if index.full_register() == base.full_register() {
                rest / (1 + scale)
            } else {
                rest.wrapping_sub(state.register(index).wrapping_mul(scale))
            };
            let mask = if rng.chance(50) {
                register_mask(base)
            } else {
                u64::MAX
            };
            state.gpr[base.full_register().number()] = value & mask;
        }
        if let Some(op) = memory_operand_index(&instruction) {
            let size = instruction.memory_size().size() as u64;
            let target = random_target_address(size, instruction.memory_segment(), state, rng);
            let offset = target.wrapping_sub(state.segment_base(instruction.memory_segment()));
            place_displacement(encoded, op, offset, state);
            place_index(&instruction, offset, state);
        }
    }

    /// Returns whether every byte that the instruction may access is in one of the pages or
    /// certainly unmapped.
    fn is_harmless(&mut self, instruction: &Instruction, state: &State) -> bool {
        let bits = bit_offset_bytes(instruction, state);
        self.factory
            .info(instruction)
            .used_memory()
            .iter()
            .all(|memory| {
                let address =
                    memory.virtual_address(0, |register, _, _| Some(state.value(register)));
                let Some(address) = address else { return false };
                let from = address.wrapping_add(bits as u64);
                let size = memory.memory_size().size() as u64 + 16;
                is_unmapped_or_ours(state.mode, from)
                    && is_unmapped_or_ours(state.mode, from.wrapping_add(size))
            })
    }
}

fn random_state(mode: Mode, ldt: bool, rng: &mut Rng) -> State {
    let mut state = State {
        mode,
        code: [0; 16],
        len: 0,
        repeats: false,
        gpr: std::array::from_fn(|_| values::random_integer(rng)),
        rip: 0,
        rflags: values::random_rflags(rng),
        selectors: random_selectors(mode, ldt, rng),
        gs_base: DATA + rng.below(PAGE as u64) / 16 * 16,
        fx: values::random_fxsave_image(rng),
        ymm_upper: values::random_ymm_upper(rng),
        data: [0; PAGE],
        stack: [0; PAGE],
    };
    rng.fill(&mut state.data);
    rng.fill(&mut state.stack);
    state.rip = CODE + 0x100 + rng.below(0xe00) - state.segment_base(Register::CS);
    let top = STACK
        + match rng.below(16) {
            0 => rng.pick(&[0, 2, 4, 8, PAGE as u64 - 8, PAGE as u64 - 4, PAGE as u64]),
            1 => 64 + rng.below(PAGE as u64 - 128),
            _ => 64 + rng.below(PAGE as u64 / 8 - 16) * 8,
        };
    let offset = top - state.segment_base(Register::SS);
    let high = if state.is_stack_short() {
        rng.next() & 0xffff_0000
    } else {
        0
    };
    state.gpr[RSP] = offset | high;
    if mode != Mode::Long {
        state.gpr[8..].fill(0);
    }
    state
}

/// Returns random valid selectors for CS, SS, DS, ES, FS and GS, in this order.
fn random_selectors(mode: Mode, ldt: bool, rng: &mut Rng) -> [u16; 6] {
    if mode == Mode::Long {
        return [LONG_CS, FLAT_DS, FLAT_DS, FLAT_DS, 0, 0];
    }
    if mode == Mode::Compat && (!ldt || rng.chance(60)) {
        return [FLAT_CS, FLAT_DS, FLAT_DS, FLAT_DS, 0, 0];
    }
    let cs = if mode == Mode::Word {
        WORD_CS
    } else {
        rng.pick(&[FLAT_CS, SHORT_CS])
    };
    let ss = rng.pick(&[FLAT_DS, 0x1f, 0x1f, 0x3f]);
    let mut data = || rng.pick(&[FLAT_DS, 0x0f, 0x0f, 0x0f, 0x17, 0x17, 0x27, 0x47, 0x0f, 0]);
    [cs, ss, data(), data(), data(), data()]
}

fn memory_operand_index(instruction: &Instruction) -> Option<u32> {
    (0..instruction.op_count()).find(|&op| instruction.op_kind(op) == OpKind::Memory)
}

/// Sets the displacement of an absolute or RIP-relative operand, so that the operand addresses
/// `offset`.
fn place_displacement(encoded: &mut Encoded, op: u32, offset: u64, state: &State) {
    let instruction = &encoded.instruction;
    let relative = instruction.is_ip_rel_memory_operand();
    let absolute = instruction.op_kind(op) == OpKind::Memory
        && instruction.memory_base() == Register::None
        && instruction.memory_index() == Register::None;
    if !(relative || absolute) {
        return;
    }
    let value = if relative {
        offset.wrapping_sub(instruction.next_ip())
    } else {
        offset
    };
    let at = encoded.offsets.displacement_offset();
    let size = encoded.offsets.displacement_size();
    encoded.bytes[at..at + size].copy_from_slice(&value.to_le_bytes()[..size]);
    encoded.decode_again(state.mode, state.rip);
}

/// Sets the index register of an operand without a base register, so that the operand addresses
/// `offset`.
fn place_index(instruction: &Instruction, offset: u64, state: &mut State) {
    let index = instruction.memory_index();
    if instruction.memory_base() != Register::None || !index.is_gpr() {
        return;
    }
    let rest = offset.wrapping_sub(instruction.memory_displacement64());
    let value = rest / u64::from(instruction.memory_index_scale());
    state.gpr[index.full_register().number()] = value & register_mask(index);
}

/// A linear address for `size` bytes: mostly aligned and inside the segment's page, sometimes
/// across its boundaries or elsewhere.
fn random_target_address(size: u64, segment: Register, state: &State, rng: &mut Rng) -> u64 {
    let page = PAGE as u64;
    let room = page - size.min(page);
    let home = match state.segment_base(segment) {
        base @ (CODE | STACK) => base,
        _ => DATA,
    };
    match rng.below(32) {
        0..=21 => home + rng.below(room / 64 + 1) * 64,
        22..=26 => home + rng.below(room + 1),
        27 => home + page - rng.below(size + 2),
        28 => home - rng.below(size + 2),
        29 => STACK + rng.below(room + 1),
        30 => CODE + rng.below(room + 1),
        _ if state.mode == Mode::Long => rng.pick(&[1 << 47, 1 << 63, 0x7fff_ffff_ffff_ff00]),
        _ => 0x3800_0000,
    }
}

fn is_repeated(instruction: &Instruction) -> bool {
    instruction.is_string_instruction()
        && (instruction.has_rep_prefix() || instruction.has_repne_prefix())
}

fn string_address_mask(instruction: &Instruction) -> u64 {
    let pointer = (0..instruction.op_count())
        .map(|op| instruction.op_kind(op))
        .find_map(|kind| {
            Some(match kind {
                OpKind::MemorySegSI | OpKind::MemoryESDI => 0xffff,
                OpKind::MemorySegESI | OpKind::MemoryESEDI => 0xffff_ffff,
                OpKind::MemorySegRSI | OpKind::MemoryESRDI => u64::MAX,
                _ => return None,
            })
        });
    pointer.unwrap_or(u64::MAX)
}

/// Returns whether vendors and models differ in this case, and the manuals allow this.
fn is_model_specific(instruction: &Instruction, state: &State) -> bool {
    let value = |register, _, _| Some(state.value(register));
    let alignment_check = state.rflags & values::AC != 0;
    if matches!(
        instruction.mnemonic(),
        Mnemonic::Maskmovq | Mnemonic::Maskmovdqu | Mnemonic::Vmaskmovdqu
    ) {
        // Processors differ in whether a masked move checks alignment, and in whether masked-out
        // bytes can fault.
        let address = instruction.virtual_address(0, 0, value).unwrap_or(0);
        return alignment_check || !is_in_writable_page(address, 16);
    }
    // If both operands of CMPS fault, AMD's family 26 reports the source, and other processors the
    // destination.
    if matches!(
        instruction.code(),
        Code::Cmpsb_m8_m8 | Code::Cmpsw_m16_m16 | Code::Cmpsd_m32_m32 | Code::Cmpsq_m64_m64
    ) {
        let size = instruction.memory_size().size() as u64;
        let address = |op| instruction.virtual_address(op, 0, value).unwrap_or(0);
        return !is_in_writable_page(address(0), size) && !is_in_writable_page(address(1), size);
    }
    // Skip selectors taken from RSP. The generator cannot choose that value, and the host's GDT has
    // entries that `segments` does not model.
    let source = operands::selector_source(instruction).unwrap_or_default();
    if source.full_register() == Register::RSP {
        return true;
    }
    let Some(op) = memory_operand_index(instruction) else {
        return false;
    };
    let address = instruction.virtual_address(op, 0, value).unwrap_or(0);
    let misaligned = !address.is_multiple_of(16);
    let features = instruction.code().cpuid_features();
    // On AMD, the SHA instructions accept unaligned addresses; on Intel they raise #GP.
    let sha = features.contains(&CpuidFeature::SHA);
    let on_stack = instruction.memory_segment() == Register::SS;
    // For a misaligned FXSAVE or FXRSTOR, processors may raise either #AC or #GP, and either #SS or
    // #GP (SDM volume 2, FXSAVE and FXRSTOR).
    let fx = features.contains(&CpuidFeature::FXSR) && (alignment_check || on_stack);
    // AMD reads four bytes for this form of MOVSXD, although its operand has only two.
    let movsxd = instruction.code() == Code::Movsxd_r16_rm16;
    // Models differ in whether CVTPI2PS from memory counts as an MMX instruction, and therefore
    // raises a pending x87 exception.
    let pending = instruction.mnemonic() == Mnemonic::Cvtpi2ps && state.fx[2] & 0x80 != 0;
    // An x87 environment is read or written in several accesses, and processor models differ in
    // which one they check first.
    let environment = matches!(
        instruction.mnemonic(),
        Mnemonic::Fldenv | Mnemonic::Fnstenv | Mnemonic::Frstor | Mnemonic::Fnsave
    );
    let over_an_edge = !is_in_writable_page(address, instruction.memory_size().size() as u64);
    pending || environment && alignment_check && over_an_edge || misaligned && (sha || fx || movsxd)
}

fn is_in_writable_page(address: u64, size: u64) -> bool {
    [DATA, STACK]
        .into_iter()
        .any(|page| address >= page && address <= page + PAGE as u64 - size)
}

/// Whether the instruction switches to a 16-bit stack. When Linux returns to a 16-bit stack, the
/// upper half of RSP contains part of a kernel address, which 64-bit code would see.
fn switches_to_16_bit_stack(instruction: &Instruction, state: &State) -> bool {
    let operand = instruction.code().op_code().operand_size() as u64 / 8;
    let selector = match instruction.mnemonic() {
        Mnemonic::Retf | Mnemonic::Iret | Mnemonic::Iretd | Mnemonic::Iretq => {
            state.peek(state.stack_top().wrapping_add(operand))
        }
        Mnemonic::Call | Mnemonic::Jmp => match memory_operand_index(instruction) {
            Some(op) => {
                let offset = instruction.memory_size().size() as u64 - 2;
                let value = |register, _, _| Some(state.value(register));
                let address = instruction.virtual_address(op, 0, value).unwrap_or(0);
                state.peek((address & 0xffff_ffff).wrapping_add(offset))
            }
            None => instruction.far_branch_selector(),
        },
        _ => return false,
    };
    state.is_stack_short() && selector | 3 == LONG_CS
}

/// For a bit test with a register offset, the distance from the operand's address to the accessed
/// byte.
fn bit_offset_bytes(instruction: &Instruction, state: &State) -> i64 {
    let tests_bits = matches!(
        instruction.mnemonic(),
        Mnemonic::Bt | Mnemonic::Bts | Mnemonic::Btr | Mnemonic::Btc
    );
    if !tests_bits || instruction.op1_kind() != OpKind::Register {
        return 0;
    }
    let value = state.register(instruction.op1_register());
    match instruction.op1_register().size() {
        2 => i64::from(value as i16) >> 3,
        4 => i64::from(value as i32) >> 3,
        _ => (value as i64) >> 3,
    }
}

/// Whether an address is certainly unmapped, or in one of the case's pages. Below 4 GiB only the
/// three pages are mapped. Non-canonical addresses are never mapped.
fn is_unmapped_or_ours(mode: Mode, address: u64) -> bool {
    let canonical = ((address << 16) as i64 >> 16) as u64 == address;
    mode != Mode::Long || address < 1 << 32 || !canonical
}

const RCX: usize = 1;
const ATTEMPTS_MAX: usize = 64;

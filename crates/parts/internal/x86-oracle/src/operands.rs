//! Generates operand values that random bytes would rarely produce: selectors, branch targets, bit
//! offsets and numbers in memory.

use iced_x86::{Code, Instruction, MemorySize, Mnemonic, OpKind, Register};

use crate::case::{CODE, PAGE, RSP, STACK, State};
use crate::rng::Rng;
use crate::segments;
use crate::values;

/// Sets the operands of `instruction` to values that random bytes would rarely produce.
pub(crate) fn set_special_operands(instruction: &Instruction, state: &mut State, rng: &mut Rng) {
    let memory = (0..instruction.op_count()).find(|&op| instruction.op_kind(op) == OpKind::Memory);
    let address = memory.and_then(|op| {
        instruction.virtual_address(op, 0, |register, _, _| Some(state.value(register)))
    });
    if let Some(address) = address {
        fill_memory_operand(instruction, address, state, rng);
    }
    if let Some(register) = selector_source(instruction) {
        set_selector_in_register(register, state, rng);
    }
    match instruction.mnemonic() {
        Mnemonic::Pop => {
            let selector = random_selector(rng);
            state.poke(state.stack_top(), &selector.to_le_bytes());
        }
        Mnemonic::Ret if rng.chance(70) => {
            let target = random_branch_target(rng);
            state.poke(state.stack_top(), &target.to_le_bytes());
        }
        Mnemonic::Retf | Mnemonic::Iret | Mnemonic::Iretd | Mnemonic::Iretq => {
            write_far_return_frame(instruction.code(), state, rng);
        }
        Mnemonic::Bt | Mnemonic::Bts | Mnemonic::Btr | Mnemonic::Btc
            if memory.is_some() && instruction.op1_kind() == OpKind::Register =>
        {
            let register = instruction.op1_register();
            let value = (rng.below(1024) as i64 - 512) as u64;
            let number = register.full_register().number();
            let mask = register_mask(register);
            state.gpr[number] = state.gpr[number] & !mask | value & mask;
        }
        Mnemonic::Cmpxchg if rng.chance(50) => make_cmpxchg_succeed(instruction, address, state),
        Mnemonic::Cmpxchg8b | Mnemonic::Cmpxchg16b if rng.chance(50) => {
            make_cmpxchg_pair_succeed(instruction, address, state);
        }
        Mnemonic::Xsave
        | Mnemonic::Xsave64
        | Mnemonic::Xsaveopt
        | Mnemonic::Xsaveopt64
        | Mnemonic::Xsavec
        | Mnemonic::Xsavec64
        | Mnemonic::Xrstor
        | Mnemonic::Xrstor64 => set_up_xsave_area(instruction, address, state, rng),
        _ if instruction.memory_index().is_vector_register() => {
            set_gather_indices(state, rng);
            let mask = instruction.op2_register().number();
            state.fx[160 + 16 * mask..][..16].copy_from_slice(&values::random_vector(rng));
            state.ymm_upper[16 * mask..][..16].copy_from_slice(&values::random_vector(rng));
        }
        Mnemonic::Div | Mnemonic::Idiv if rng.chance(60) => {
            state.gpr[RDX] = if rng.chance(70) {
                0
            } else {
                state.gpr[RDX] >> 60
            };
        }
        _ => {}
    }
}

/// Prepares an XSAVE or XRSTOR instruction. It requests only state components that both the host
/// and the tested implementation have enabled, and writes a save area that XRSTOR accepts in most
/// cases.
fn set_up_xsave_area(
    instruction: &Instruction,
    address: Option<u64>,
    state: &mut State,
    rng: &mut Rng,
) {
    const COMPONENTS: u64 = 7;
    state.gpr[RAX] &= COMPONENTS;
    state.gpr[RDX] = 0;
    let Some(address) = address else { return };
    // Sometimes put the XMM registers and MXCSR into their initial state.
    if rng.chance(30) {
        state.fx[160..416].fill(0);
    }
    if rng.chance(30) {
        state.fx[24..28].copy_from_slice(&0x1f80u32.to_le_bytes());
    }
    let mut area = [0; 832];
    area[..512].copy_from_slice(&values::random_fxsave_image(rng));
    area[576..].copy_from_slice(&values::random_ymm_upper(rng));
    let present = rng.next() & if rng.chance(90) { COMPONENTS } else { 15 };
    let is_packed = rng.chance(40) && instruction.mnemonic() != Mnemonic::Xsave;
    let layout = match is_packed {
        true => {
            1 << 63
                | if rng.chance(80) {
                    COMPONENTS
                } else {
                    rng.next() & 7
                }
        }
        false if rng.chance(90) => 0,
        false => 1,
    };
    area[512..520].copy_from_slice(&present.to_le_bytes());
    area[520..528].copy_from_slice(&u64::to_le_bytes(layout));
    if rng.chance(10) {
        area[528 + rng.below(48) as usize] = 1;
    }
    state.poke(address, &area);
}

/// Sets the indices of a gather so that its addresses are in or near the page.
fn set_gather_indices(state: &mut State, rng: &mut Rng) {
    let wide = rng.chance(50);
    let mut index = || {
        let value = rng.below(600) as i64 - if rng.chance(20) { 500 } else { 0 };
        if wide {
            value as u64
        } else {
            let other = rng.below(300);
            u64::from(value as i32 as u32) | other << 32
        }
    };
    for i in 0..32 {
        let bytes = index().to_le_bytes();
        state.fx[160 + 8 * i..][..8].copy_from_slice(&bytes);
        let bytes = index().to_le_bytes();
        state.ymm_upper[8 * i..][..8].copy_from_slice(&bytes);
    }
}

/// The operand that contains a selector; [`Register::None`] if it is in memory.
pub(crate) fn selector_source(instruction: &Instruction) -> Option<Register> {
    match instruction.mnemonic() {
        Mnemonic::Mov if instruction.op0_register().is_segment_register() => {
            Some(instruction.op1_register())
        }
        Mnemonic::Lar | Mnemonic::Lsl => Some(instruction.op1_register()),
        Mnemonic::Verr | Mnemonic::Verw => Some(instruction.op0_register()),
        _ => None,
    }
}

fn fill_memory_operand(instruction: &Instruction, address: u64, state: &mut State, rng: &mut Rng) {
    match instruction.memory_size() {
        MemorySize::SegPtr16 | MemorySize::SegPtr32 | MemorySize::SegPtr64 => {
            let size = instruction.memory_size().size() as u64 - 2;
            let target = random_branch_target(rng).to_le_bytes();
            state.poke(address, &target[..size as usize]);
            let selector = random_selector(rng);
            state.poke(address.wrapping_add(size), &selector.to_le_bytes());
        }
        MemorySize::UInt16 if selector_source(instruction).is_some() || rng.chance(50) => {
            let selector = random_selector(rng);
            state.poke(address, &selector.to_le_bytes());
        }
        MemorySize::QwordOffset | MemorySize::DwordOffset if rng.chance(70) => {
            let target = random_branch_target(rng).to_le_bytes();
            state.poke(address, &target[..instruction.memory_size().size()]);
        }
        MemorySize::Float80 | MemorySize::Bcd => {
            let value = values::random_f80(rng);
            state.poke(address, &value);
        }
        MemorySize::FpuEnv14
        | MemorySize::FpuEnv28
        | MemorySize::FpuState94
        | MemorySize::FpuState108 => {
            write_x87_environment(instruction, address, state, rng);
        }
        MemorySize::Fxsave_512Byte | MemorySize::Fxsave64_512Byte => {
            let image = values::random_fxsave_image(rng);
            state.poke(address, &image);
        }
        MemorySize::UInt32 if instruction.mnemonic() == Mnemonic::Ldmxcsr && rng.chance(80) => {
            let image = values::random_fxsave_image(rng);
            state.poke(address, &image[24..28]);
        }
        size if rng.chance(60) => {
            let value = values::random_vector(rng);
            state.poke(address, &value[..size.size().min(16)]);
        }
        _ => {}
    }
}

fn write_x87_environment(
    instruction: &Instruction,
    address: u64,
    state: &mut State,
    rng: &mut Rng,
) {
    let wide = matches!(
        instruction.memory_size(),
        MemorySize::FpuEnv28 | MemorySize::FpuState108
    );
    let (step, length) = if wide { (4, 28) } else { (2, 14) };
    let image = values::random_fxsave_image(rng);
    state.poke(address, &image[..2]);
    state.poke(address.wrapping_add(step), &image[2..4]);
    if matches!(
        instruction.memory_size(),
        MemorySize::FpuState94 | MemorySize::FpuState108
    ) {
        for i in 0..8 {
            let value = values::random_f80(rng);
            state.poke(address.wrapping_add(length + 10 * i), &value);
        }
    }
}

fn write_far_return_frame(code: Code, state: &mut State, rng: &mut Rng) {
    let size = match code.op_code().operand_size() {
        16 => 2,
        64 => 8,
        _ => 4,
    };
    let target = random_branch_target(rng);
    // Combine an out-of-range target only with valid selectors, because processors differ in which
    // of several faults they report.
    let canonical = target < 1 << 47;
    let within_limits = target < PAGE as u64;
    let cs = if canonical {
        random_selector(rng)
    } else {
        segments::LONG_CS
    };
    let ss = if within_limits && rng.chance(40) {
        random_selector(rng)
    } else {
        segments::FLAT_DS
    };
    let frame = [
        target,
        u64::from(cs),
        state.rflags | 0x202,
        STACK + 64 + rng.below(PAGE as u64 / 8 - 16) * 8,
        u64::from(ss),
    ];
    for (i, value) in frame.into_iter().enumerate() {
        let at = state.stack_top().wrapping_add(size * i as u64);
        state.poke(at, &value.to_le_bytes()[..size as usize]);
    }
}

fn make_cmpxchg_succeed(instruction: &Instruction, address: Option<u64>, state: &mut State) {
    let size = instruction.op1_register().size();
    let mut bytes = state.gpr[RAX].to_le_bytes();
    match address {
        Some(address) => state.poke(address, &bytes[..size]),
        None => {
            let number = instruction.op0_register().full_register().number();
            bytes[size..].copy_from_slice(&state.gpr[number].to_le_bytes()[size..]);
            if (Register::AH..=Register::BH).contains(&instruction.op0_register()) || number == RSP
            {
                return;
            }
            state.gpr[number] = u64::from_le_bytes(bytes);
        }
    }
}

fn make_cmpxchg_pair_succeed(instruction: &Instruction, address: Option<u64>, state: &mut State) {
    let half = instruction.memory_size().size() / 2;
    let Some(address) = address else { return };
    let (low, high) = (state.gpr[RAX].to_le_bytes(), state.gpr[RDX].to_le_bytes());
    state.poke(address, &low[..half]);
    state.poke(address.wrapping_add(half as u64), &high[..half]);
}

fn set_selector_in_register(register: Register, state: &mut State, rng: &mut Rng) {
    if register.is_gpr() && register.full_register() != Register::RSP {
        let number = register.full_register().number();
        state.gpr[number] = state.gpr[number] & !0xffff | u64::from(random_selector(rng));
    }
}

/// Returns a random selector: null, a user or kernel segment with one of several RPLs, an LDT
/// segment, or a selector beyond the limit of its table.
fn random_selector(rng: &mut Rng) -> u16 {
    match rng.below(4) {
        0 => rng.pick(&segments::LDT).selector & !rng.pick(&[0, 0, 0, 3]),
        1 => rng.pick(&segments::GDT).selector ^ rng.pick(&[0, 0, 1, 3]),
        2 => rng.pick(&[0x23, 0x2b, 0x33]),
        _ => rng.pick(&[0, 1, 2, 3, 0x0080, 0x0088, 0xfffb, 0x0104, 0xffff, 0x1234]),
    }
}

/// Returns a random branch target. It is usually an offset into the code page, relative to either
/// the flat code segment or a segment based at that page.
fn random_branch_target(rng: &mut Rng) -> u64 {
    match rng.below(16) {
        0 => rng.next(),
        1 => rng.pick(&[1 << 47, 1 << 63, 0x1234]),
        n => CODE * (n & 1) + rng.below(PAGE as u64 - 64),
    }
}

pub(crate) fn register_mask(register: Register) -> u64 {
    match register.size() {
        8 => u64::MAX,
        4 => 0xffff_ffff,
        2 => 0xffff,
        _ => 0xff,
    }
}

const RAX: usize = 0;
const RDX: usize = 2;

//! Assembles host code, one instruction after the other.

use iced_x86::{Code, Encoder, IcedError, Instruction, MemoryOperand, Register};

/// A memory operand: an offset from a register.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemoryLocation {
    pub(super) base: Register,
    pub(super) offset: usize,
}

impl From<MemoryLocation> for MemoryOperand {
    fn from(place: MemoryLocation) -> Self {
        let offset = i64::try_from(place.offset).expect("a place in a structure");
        Self::with_base_displ(place.base, offset)
    }
}

pub(super) struct Assembler(Encoder);

impl Assembler {
    pub(super) fn new() -> Self {
        Self(Encoder::new(64))
    }

    /// Appends an instruction that is not a branch and has no RIP-relative operand.
    pub(super) fn add(&mut self, instruction: &Instruction) -> Result<(), IcedError> {
        self.0.encode(instruction, 0).map(drop)
    }

    /// Adds an instruction without operands.
    pub(super) fn add_without_operands(&mut self, code: Code) -> Result<(), IcedError> {
        self.add(&Instruction::with(code))
    }

    /// Adds an instruction whose only operand is in memory.
    pub(super) fn add_with_memory_operand(
        &mut self,
        code: Code,
        place: MemoryLocation,
    ) -> Result<(), IcedError> {
        self.add(&Instruction::with1(code, MemoryOperand::from(place))?)
    }

    pub(super) fn load(
        &mut self,
        code: Code,
        register: Register,
        from: MemoryLocation,
    ) -> Result<(), IcedError> {
        self.add(&Instruction::with2(
            code,
            register,
            MemoryOperand::from(from),
        )?)
    }

    pub(super) fn store(
        &mut self,
        code: Code,
        to: MemoryLocation,
        register: Register,
    ) -> Result<(), IcedError> {
        self.add(&Instruction::with2(
            code,
            MemoryOperand::from(to),
            register,
        )?)
    }

    /// Adds an `and` of a word in memory with a sign-extended mask.
    pub(super) fn and_memory_with_mask(
        &mut self,
        place: MemoryLocation,
        mask: i32,
    ) -> Result<(), IcedError> {
        let place = MemoryOperand::from(place);
        self.add(&Instruction::with2(Code::And_rm64_imm32, place, mask)?)
    }

    /// Returns the code, which ends with a return to its caller.
    pub(super) fn finish(mut self) -> Result<Vec<u8>, IcedError> {
        self.add_without_operands(Code::Retnq)?;
        Ok(self.0.take_buffer())
    }
}

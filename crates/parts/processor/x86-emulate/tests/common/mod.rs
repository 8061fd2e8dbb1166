//! Test memory, and helpers that execute one instruction.

use x86_emulate::{Emulator, Error, Memory, MemoryError, Progress, Registers, State};

/// Two pages at 0x1000. All other addresses are unmapped, and an access at [`BROKEN`] fails with a
/// VMM error.
#[derive(Clone)]
pub(crate) struct TwoPages(pub(crate) Vec<u8>);

pub(crate) const START: u64 = 0x1000;
pub(crate) const END: u64 = 0x3000;
pub(crate) const BROKEN: u64 = 0xbad0_0000;

/// The error of these tests' VMM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Broken;

/// Returns the offset of an address in [`TwoPages`].
fn offset(at: u64) -> usize {
    usize::try_from(at - START).expect("it lies there")
}

impl TwoPages {
    pub(crate) fn new() -> Self {
        Self(vec![0; offset(END)])
    }

    pub(crate) fn with_bytes_at(at: u64, bytes: &[u8]) -> Self {
        let mut memory = Self::new();
        memory.write(at, bytes).expect("it is there");
        memory
    }

    pub(crate) fn word(&self, at: u64) -> u64 {
        let bytes = &self.0[offset(at)..][..8];
        u64::from_le_bytes(bytes.try_into().expect("8 bytes"))
    }

    fn range(
        &mut self,
        at: u64,
        len: usize,
        error_code: u32,
    ) -> Result<&mut [u8], MemoryError<Broken>> {
        if at == BROKEN {
            return Err(Broken.into());
        }
        let end = at.wrapping_add(len as u64);
        if (START..END).contains(&at) && end <= END {
            return Ok(&mut self.0[offset(at)..][..len]);
        }
        let address = if (START..END).contains(&at) { END } else { at };
        Err(MemoryError::PageFault {
            address,
            error_code,
        })
    }
}

impl Memory for TwoPages {
    type Error = Broken;

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), MemoryError<Broken>> {
        bytes.copy_from_slice(self.range(at, bytes.len(), 0)?);
        Ok(())
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), MemoryError<Broken>> {
        self.range(at, bytes.len(), 2)?.copy_from_slice(bytes);
        Ok(())
    }
}

/// The indices of the general registers, as in the instruction encoding.
pub(crate) const RAX: usize = 0;
pub(crate) const RCX: usize = 1;
pub(crate) const RBX: usize = 3;
pub(crate) const RSP: usize = 4;
pub(crate) const RBP: usize = 5;
pub(crate) const RSI: usize = 6;
pub(crate) const RDI: usize = 7;

/// Returns a 64-bit state with RIP at 0x2800 and the given register values.
pub(crate) fn state(values: &[(usize, u64)]) -> State {
    let mut registers = Registers {
        rip: 0x2800,
        rflags: 2,
        ..Registers::default()
    };
    for &(register, value) in values {
        registers.gpr[register] = value;
    }
    State::long_mode(registers)
}

pub(crate) fn execute(
    state: &mut State,
    bytes: &[u8],
    memory: &mut TwoPages,
) -> Result<Progress, Error<Broken>> {
    let mut emulator = Emulator::new().expect("the host gives memory");
    emulator.execute(state, bytes, memory)
}

/// Executes an instruction, asserts that it completes, and returns the resulting registers.
pub(crate) fn registers(values: &[(usize, u64)], bytes: &[u8], memory: &mut TwoPages) -> Registers {
    let mut state = state(values);
    assert_eq!(execute(&mut state, bytes, memory), Ok(Progress::Complete));
    assert_eq!(state.registers.rip, 0x2800 + bytes.len() as u64);
    state.registers
}

//! The emulator, which fetches any missing bytes of an instruction and executes it.

use std::io;

use x86_dbt::Vector;
use x86_dbt::vmm::{Incomplete, InstructionUnit, Progress};

use crate::accesses::Accesses;
use crate::error::{Error, Exception};
use crate::memory::{Memory, MemoryError};
use crate::pages::bytes_to_page_end;
use crate::state::State;

/// The maximum instruction length in bytes. Intel SDM volume 2, 2.3.11.
const LENGTH_MAX: usize = 15;
/// The W/R bit of a page fault's error code. Intel SDM volume 3, 4.7.
const WRITE: u32 = 1 << 1;

/// Executes single instructions. Create one for each vCPU and reuse it, because it caches recently
/// decoded instructions.
#[derive(Debug)]
pub struct Emulator(InstructionUnit);

impl Emulator {
    /// Creates an emulator. It allocates executable memory, where it generates code for SSE and x87
    /// instructions on first use.
    ///
    /// # Errors
    ///
    /// When the host refuses the memory.
    pub fn new() -> io::Result<Self> {
        InstructionUnit::new().map(Self)
    }

    /// Executes the instruction at RIP. `bytes` may extend past the instruction. If it is
    /// incomplete or empty, the instruction is [fetched](Memory::fetch).
    ///
    /// After [`Progress::Repeats`], a repeated string instruction is not complete: call again, or
    /// let the guest continue with it.
    ///
    /// # Errors
    ///
    /// [`Error`]; `state` then has the effects of complete iterations only.
    pub fn execute<M: Memory>(
        &mut self,
        state: &mut State,
        bytes: &[u8],
        memory: &mut M,
    ) -> Result<Progress, Error<M::Error>> {
        self.0
            .set_mode(&state.segments, state.cr0, state.cr4, state.efer);
        match self.execute_bytes(state, bytes, memory)? {
            Some(progress) => Ok(progress),
            None => self.fetch_and_execute(state, memory),
        }
    }

    /// Executes the instruction in the given bytes. Returns `None` if they are incomplete.
    fn execute_bytes<M: Memory>(
        &mut self,
        state: &mut State,
        bytes: &[u8],
        memory: &mut M,
    ) -> Result<Option<Progress>, Error<M::Error>> {
        let mut accesses = Accesses {
            memory,
            failed: None,
        };
        let (registers, vectors) = (&mut state.registers, state.vectors.as_mut());
        let incomplete = match self.0.execute(bytes, registers, vectors, &mut accesses) {
            Ok(progress) => return Ok(Some(progress)),
            Err(incomplete) => incomplete,
        };
        Err(match (incomplete, accesses.failed) {
            (Incomplete::Refused { writes }, Some((address, error))) => {
                // Hardware reports a fault on a read-modify-write operand as a write fault.
                convert_memory_error(address, error, if writes { WRITE } else { 0 })
            }
            (Incomplete::Truncated, _) => return Ok(None),
            (Incomplete::Raises(exception), _) => Error::Exception(Exception {
                vector: exception.vector,
                error_code: exception.error.map(u32::from),
                address: None,
            }),
            (Incomplete::NeedsVectors, _) => Error::NeedsVectors,
            _ => Error::Unsupported,
        })
    }

    /// Fetches up to the end of the page, and the next page only if the instruction extends to it.
    /// The bytes of the exit are not used: the guest may have changed its code since.
    fn fetch_and_execute<M: Memory>(
        &mut self,
        state: &mut State,
        memory: &mut M,
    ) -> Result<Progress, Error<M::Error>> {
        let mut bytes = [0; LENGTH_MAX];
        let mut len = 0;
        while len < LENGTH_MAX {
            let at = self
                .0
                .code_address(state.registers.rip.wrapping_add(len as u64));
            let end = LENGTH_MAX.min(len + bytes_to_page_end(at));
            memory
                .fetch(at, &mut bytes[len..end])
                .map_err(|error| convert_memory_error(at, error, 0))?;
            len = end;
            if let Some(progress) = self.execute_bytes(state, &bytes[..len], memory)? {
                return Ok(progress);
            }
        }
        // No valid instruction is longer than 15 bytes.
        Err(Error::Unsupported)
    }
}

fn convert_memory_error<E>(address: u64, error: MemoryError<E>, extra_error_bits: u32) -> Error<E> {
    match error {
        MemoryError::PageFault {
            address,
            error_code,
        } => Error::Exception(Exception {
            vector: Vector::PageFault,
            error_code: Some(error_code | extra_error_bits),
            address: Some(address),
        }),
        MemoryError::Failed(source) => Error::Memory { address, source },
    }
}

//! Emulates single instructions for a VMM, for example after an MMIO exit.

mod scope;

use std::{fmt, io};

use iced_x86::{DecoderError, Instruction};
use vm_memory::{GuestAddress, GuestMemoryMmap};

use self::scope::RequiredState;
use super::block::INSTRUCTION_MAX;
use super::decode;
use super::linear_access::LinearAccess;
use super::op::Op;
use crate::cpu::control::{CR0_ET, CR0_PE, CR0_VALID_BITS, CR4_LA57, CR4_OSFXSR, CR4_OSXMMEXCPT};
use crate::cpu::cpuid::{Cpuid, Features, Vendor};
use crate::cpu::exception::{Exception, GP0, UD, Vector};
use crate::cpu::segment::{SS, Segment};
use crate::cpu::state::Registers;
use crate::exec::Cpu;
use crate::host::flags;
use crate::memory::frame::Frame;
use crate::memory::pages::PAGE;
use crate::memory::ram::Ram;
use crate::platform::Platform;

/// Maximum number of REP iterations per call.
const ITERATIONS_MAX: u32 = 4096;
/// Number of entries in the decode cache. It can be small, because a driver uses only a few
/// instructions to access a device.
const DECODE_CACHE_SIZE: usize = 16;

/// Emulates one instruction at a time, on memory provided by the caller.
///
/// Every access is passed to [`Mmio`](crate::Mmio) with its **linear** address. Each operand takes
/// a single call, even if it spans two pages. To signal a failed access, return `true` from
/// [`must_wait`](crate::PortIo::must_wait) until the next call to [`execute`](Self::execute).
pub struct InstructionUnit {
    cpu: Cpu,
    cached: [Option<CachedInstruction>; DECODE_CACHE_SIZE],
    /// The value of RFLAGS when the operating mode of `cpu` was last computed.
    mode_flags: u64,
}

// SAFETY: `Cpu` is not `Send` because of its `Rc`s and its optional observer. This `Cpu` has no
// observer. `InstructionUnit` creates the `Ram` and the decoded instructions itself and never
// exposes them, so all clones of each `Rc` move together.
unsafe impl Send for InstructionUnit {}

/// A decoded instruction.
struct CachedInstruction {
    bytes: [u8; INSTRUCTION_MAX],
    code_bits: u8,
    rip: u64,
    /// The generation of the `NativeUnit` at decode time. The instruction's host code is valid only
    /// in that generation.
    generation: u32,
    scope: RequiredState,
    op: Op,
}

/// The memory and devices that are accessed by an [`InstructionUnit`].
pub trait LinearMemory: Platform {
    /// Checks that the byte at `linear` is writable, and reports a failure through
    /// [`must_wait`](crate::PortIo::must_wait). Some instructions need write permission even though
    /// they do not write.
    fn check_write(&mut self, linear: u64);
}

/// How much of an instruction has been executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The instruction is complete, and RIP is at the next one.
    Complete,
    /// A repeated string instruction has done 4,096 iterations, and continues with the next call.
    Repeats,
}

/// The reason why an instruction did not complete. The instruction has no effect, except for any
/// REP iterations that it finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Incomplete {
    /// The instruction is longer than the given bytes.
    Truncated,
    /// The instruction raises this exception in the guest.
    Raises(Exception),
    /// The platform rejected a memory access. `writes` is set if the instruction writes the
    /// operand, even if the rejected access was the preceding read.
    Refused {
        /// Whether to set the W/R bit in the error code of the resulting page fault.
        writes: bool,
    },
    /// The instruction uses x87, MMX or SSE registers, but the caller did not provide them.
    NeedsVectors,
    /// The instruction needs state that `InstructionUnit` does not have, such as descriptor tables
    /// or AVX registers.
    Unsupported,
}

impl InstructionUnit {
    /// Creates an emulator. This maps memory for the host code that executes SSE and x87
    /// instructions.
    ///
    /// # Errors
    ///
    /// Returns an error if the host cannot allocate the memory.
    pub fn new() -> io::Result<Self> {
        let ranges = [(GuestAddress(0), PAGE as usize)];
        let memory = GuestMemoryMmap::<()>::from_ranges(&ranges).map_err(io::Error::other)?;
        let ram = Ram::new(memory)
            .map_err(io::Error::other)?
            .with_reported_writes();
        let cpuid = Cpuid::new(host_vendor(), Features::ALL, 0);
        let mut cpu = Cpu::interpreter(cpuid, ram, Frame::private()?)?;
        cpu.run.linear = Some(LinearAccess::default());
        Ok(Self {
            cpu,
            cached: [const { None }; DECODE_CACHE_SIZE],
            mode_flags: 0,
        })
    }

    /// Sets the registers that determine the operating mode and addressing for later instructions.
    /// Only the LA57 bit of `cr4` is used. Other features are assumed to be enabled.
    pub fn set_mode(&mut self, segments: &[Segment; 6], cr0: u64, cr4: u64, efer: u64) {
        let cr0 = cr0 & CR0_VALID_BITS | CR0_ET;
        let cr4 = cr4 & CR4_LA57 | CR4_OSFXSR | CR4_OSXMMEXCPT;
        let system = &mut self.cpu.system;
        if (cr0, cr4, efer) == (system.cr0, system.cr4, system.efer) && *segments == system.seg {
            return;
        }
        (system.cr0, system.cr4, system.efer) = (cr0, cr4, efer);
        system.seg = *segments;
        self.derive_mode();
    }

    /// Executes the first instruction in `bytes` and updates `registers`. `vectors` is an FXSAVE64
    /// image, which only x87, MMX and SSE instructions need.
    ///
    /// # Errors
    ///
    /// Returns [`Incomplete`] if the instruction could not finish. `registers` and `vectors` then
    /// reflect any REP iterations that did finish.
    pub fn execute(
        &mut self,
        bytes: &[u8],
        registers: &mut Registers,
        vectors: Option<&mut [u8; 512]>,
        platform: &mut dyn LinearMemory,
    ) -> Result<Progress, Incomplete> {
        self.load(registers);
        let slot = self.decode(bytes)?;
        let cached = self.cached[slot].as_ref().ok_or(Incomplete::Unsupported)?;
        match (cached.scope, vectors) {
            (RequiredState::Invalid, _) => Err(Incomplete::Raises(UD)),
            (RequiredState::Unsupported, _) => Err(Incomplete::Unsupported),
            (RequiredState::General, _) => repeat(&mut self.cpu, &cached.op, registers, platform),
            (RequiredState::Vectors, None) => Err(Incomplete::NeedsVectors),
            (RequiredState::Vectors, Some(vectors)) => {
                self.cpu.fx.set_image(vectors);
                let done = repeat(&mut self.cpu, &cached.op, registers, platform);
                // A SIMD exception sets flags in MXCSR, so write the state back in that case too.
                if matches!(done, Ok(_) | Err(Incomplete::Raises(_))) {
                    *vectors = *self.cpu.fx.image();
                }
                done
            }
        }
    }

    /// Returns the linear address of the instruction at `rip`.
    #[must_use]
    pub fn code_address(&mut self, rip: u64) -> u64 {
        self.cpu.rip = rip;
        self.cpu.code_address()
    }

    fn load(&mut self, registers: &Registers) {
        let cpu = &mut self.cpu;
        cpu.regs[..16].copy_from_slice(&registers.gpr);
        cpu.rip = registers.rip;
        cpu.flags = registers.rflags & flags::DEFINED | flags::FIXED;
        if (cpu.flags ^ self.mode_flags) & (flags::VM | flags::AC) != 0 {
            self.derive_mode();
        }
    }

    fn derive_mode(&mut self) {
        let cpu = &mut self.cpu;
        self.mode_flags = cpu.flags;
        cpu.cpl = match () {
            () if cpu.system.cr0 & CR0_PE == 0 => 0,
            () if cpu.flags & flags::VM != 0 => 3,
            () => cpu.system.seg[usize::from(SS)].dpl(),
        };
        cpu.mode_changed();
    }

    /// Decodes `bytes`. Returns the instruction's slot in the decode cache.
    fn decode(&mut self, bytes: &[u8]) -> Result<usize, Incomplete> {
        let cpu = &mut self.cpu;
        let (rip, code_bits) = (cpu.rip, cpu.derived.code_bits);
        let slot = (rip ^ rip >> 4) as usize % DECODE_CACHE_SIZE;
        let is_cached = self.cached[slot].as_ref().is_some_and(|cached| {
            let len = usize::from(cached.op.len);
            cached.rip == rip
                && cached.code_bits == code_bits
                && cached.generation == cpu.native.generation()
                && bytes.get(..len) == cached.bytes.get(..len)
        });
        if is_cached {
            return Ok(slot);
        }
        let bytes = &bytes[..bytes.len().min(INSTRUCTION_MAX)];
        let vendor = cpu.cpuid.vendor();
        let mut decoder = decode::decoder(bytes, rip, code_bits.into(), vendor);
        let mut instruction = Instruction::default();
        decoder.decode_out(&mut instruction);
        if decoder.last_error() == DecoderError::NoMoreBytes {
            return Err(Incomplete::Truncated);
        }
        let encoding = &bytes[..decoder.position()];
        if decode::is_too_long(&instruction, encoding, code_bits) {
            return Err(Incomplete::Raises(GP0));
        }
        let op = decode::lower(
            &instruction,
            encoding,
            (code_bits, vendor),
            Some(&mut cpu.native),
        );
        let mut copy = [0; INSTRUCTION_MAX];
        copy[..encoding.len()].copy_from_slice(encoding);
        self.cached[slot] = Some(CachedInstruction {
            bytes: copy,
            code_bits,
            rip,
            generation: cpu.native.generation(),
            scope: RequiredState::of(&instruction, op.native.as_deref()),
            op,
        });
        Ok(slot)
    }
}

/// Runs `op` until it is complete, and stores the registers after each iteration.
fn repeat(
    cpu: &mut Cpu,
    op: &Op,
    registers: &mut Registers,
    platform: &mut dyn LinearMemory,
) -> Result<Progress, Incomplete> {
    if !cpu.within_code_segment(op.len) {
        return Err(Incomplete::Raises(GP0));
    }
    for _ in 0..ITERATIONS_MAX {
        let parts = cpu.run.partial_reps;
        cpu.events = 0;
        cpu.run.linear = Some(LinearAccess::default());
        cpu.begin_instruction(cpu.rip.wrapping_add(u64::from(op.len)) & cpu.derived.ip_mask);
        let done = (op.handler)(cpu, platform, op);
        let access = cpu.run.linear.unwrap_or_default();
        // An operand that was checked for writing but not written must still be able to fault.
        for linear in access.unwritten.into_iter().flatten() {
            platform.check_write(linear);
        }
        if platform.must_wait() {
            let writes = !access.failed_as_read;
            return Err(Incomplete::Refused { writes });
        }
        match done {
            Ok(()) => {}
            // Hardware has already accepted this instruction, so #UD means that the emulator does
            // not implement it.
            Err(Exception {
                vector: Vector::InvalidOpcode,
                ..
            }) => return Err(Incomplete::Unsupported),
            Err(exception) => return Err(Incomplete::Raises(exception)),
        }
        cpu.rip = cpu.instruction.next_rip;
        cpu.flags &= !flags::RF;
        *registers = cpu.registers();
        if cpu.run.partial_reps == parts {
            return Ok(Progress::Complete);
        }
    }
    Ok(Progress::Repeats)
}

impl fmt::Debug for InstructionUnit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InstructionUnit")
            .field("cpu", &self.cpu)
            .finish_non_exhaustive()
    }
}

/// Returns the host's vendor, because the guest's other instructions run on the host's processor.
fn host_vendor() -> Vendor {
    // Only AMD's designs have SSE4a.
    match is_x86_feature_detected!("sse4a") {
        true => Vendor::Amd,
        false => Vendor::Intel,
    }
}

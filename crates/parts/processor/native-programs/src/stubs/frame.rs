//! The signal frame (`struct rt_sigframe`) in which the host's kernel saves the registers of a
//! stopped program, and from which it restores them.

use crate::stubs::context::{Context, Exit, Selectors};
use crate::stubs::control::StopReport;
use crate::stubs::layout::{SHARED_END, STACK, WINDOW};

/// The length in bytes of the part of the signal frame that is used. It extends through the fields
/// of `siginfo_t` that describe the signal's origin.
pub(crate) const FRAME: usize = 352;
/// Length of the relevant vector state in bytes: the FXSAVE area, the header, and the upper halves
/// of the YMM registers.
pub(crate) const VECTORS: usize = 832;

/// The offset of the general registers in the frame, whose first word is the handler's return
/// address. The following constants are offsets in the frame too.
const REGISTERS: usize = 48;
pub(crate) const RIP: usize = REGISTERS + 16 * 8;
const RFLAGS: usize = RIP + 8;
const CODE_SELECTOR: usize = RFLAGS + 8;
const STACK_SELECTOR: usize = RFLAGS + 14;
const ERROR: usize = 200;
pub(crate) const TRAP: usize = 208;
const CR2: usize = 224;
const VECTORS_AT: usize = 232;
const MASK: usize = 304;
/// Offset of the signal's `si_code`.
const REASON: usize = 312 + 8;
/// The offset of the address from which the system call was made. It is valid only for SIGSYS.
const CALLED_FROM: usize = 312 + 16;

/// The offset of the software-reserved bytes in the vector state. `PRESENT` and `YMM` are offsets
/// in the vector state too.
const SOFTWARE: usize = 464;
const PRESENT: usize = 512;
const YMM: usize = 576;
const AVX: u64 = 1 << 2;
/// State components: x87, SSE, AVX, MPX and AVX-512.
const XSTATE_COMPONENTS: u64 = 0xff;

/// The bits of RFLAGS that programs can change.
const FLAGS: u64 = 0x4_0dd5 | OWN_FLAGS;
/// The NT and ID flags. `rt_sigreturn` does not restore them, so the stub sets them itself.
const OWN_FLAGS: u64 = 1 << 14 | 1 << 21;
/// The resume flag, which applies to one instruction that may not have completed.
const RF: u64 = 1 << 16;
/// The legacy vsyscall page, whose calls the host's kernel emulates.
const VSYSCALL: u64 = 0xffff_ffff_ff60_0000;

/// Returns the RFLAGS value that the stub loads with POPF before it enters guest code.
pub(crate) fn flags_for_popf(rflags: u64) -> u64 {
    const INTERRUPTS: u64 = 0x202;
    rflags & OWN_FLAGS | INTERRUPTS
}

/// The x86 encoding number of each register, in the frame's order.
const ORDER: [usize; 16] = [8, 9, 10, 11, 12, 13, 14, 15, 7, 6, 5, 3, 2, 0, 1, 4];

/// A signal frame captured before any guest code ran, and its address. All later frames have the
/// same layout.
#[derive(Debug)]
pub(crate) struct Frame {
    /// Address in the stub.
    pub(crate) at: u64,
    pub(crate) vectors_at: u64,
    pub(crate) bytes: [u8; FRAME],
    pub(crate) vectors: [u8; VECTORS],
}

impl Frame {
    /// Creates a frame from the bytes read at the address `at`. Returns `None` unless both the
    /// frame and its vector state are aligned and lie in the stub's stack.
    pub(crate) fn new(at: u64, bytes: [u8; FRAME]) -> Option<Self> {
        let vectors_at = read_u64_at(&bytes, VECTORS_AT);
        let is_inside = |at: u64, length: usize| {
            at.is_multiple_of(8)
                && (WINDOW + STACK..WINDOW + SHARED_END - length as u64).contains(&at)
        };
        (is_inside(at, FRAME) && is_inside(vectors_at, VECTORS)).then_some(Self {
            at,
            vectors_at,
            bytes,
            vectors: [0; VECTORS],
        })
    }

    /// Writes the registers in `context` into the frame, from which `rt_sigreturn` loads them, and
    /// clears the frame's signal mask.
    pub(crate) fn write_context(&mut self, context: &Context) {
        for (at, register) in (REGISTERS..).step_by(8).zip(ORDER) {
            write_u64_at(&mut self.bytes, at, context.gpr[register]);
        }
        write_u64_at(&mut self.bytes, RIP, context.rip);
        write_u64_at(&mut self.bytes, RFLAGS, context.rflags);
        write_u64_at(&mut self.bytes, MASK, 0);
        self.vectors[..SOFTWARE].copy_from_slice(&context.fx[..SOFTWARE]);
        let present = read_u64_at(&self.vectors, PRESENT) & !XSTATE_COMPONENTS | 3;
        let halves = context.ymm_upper.iter().flatten();
        if self.has_avx() {
            for (at, &half) in (YMM..).step_by(8).zip(halves) {
                write_u64_at(&mut self.vectors, at, half);
            }
        }
        let avx = if self.has_avx() { AVX } else { 0 };
        write_u64_at(&mut self.vectors, PRESENT, present | avx);
    }

    /// Returns whether the host's frames contain the upper halves of the YMM registers: the saved
    /// components are listed in the part of the FXSAVE area that is reserved for software.
    fn has_avx(&self) -> bool {
        read_u64_at(&self.vectors, SOFTWARE + 8) & AVX != 0
    }

    /// Returns whether the host has protection keys, whose register it then saves too.
    pub(crate) fn has_pkru(&self) -> bool {
        const PKRU: u64 = 1 << 9;
        read_u64_at(&self.vectors, SOFTWARE + 8) & PKRU != 0
    }

    /// Copies the registers from `bytes` and `vectors` into `context`, and returns why guest code
    /// stopped. `bytes` and `vectors` must have the same layout as this frame.
    pub(crate) fn read_context(
        &self,
        bytes: &[u8; FRAME],
        vectors: &[u8; VECTORS],
        told: &StopReport,
        context: &mut Context,
    ) -> Exit {
        for (at, register) in (REGISTERS..).step_by(8).zip(ORDER) {
            context.gpr[register] = read_u64_at(bytes, at);
        }
        context.rip = read_u64_at(bytes, RIP);
        context.rflags = context.rflags & !(FLAGS | RF) | read_u64_at(bytes, RFLAGS) & FLAGS;
        context.fx[..SOFTWARE].copy_from_slice(&vectors[..SOFTWARE]);
        if self.has_avx() {
            let is_used = read_u64_at(vectors, PRESENT) & AVX != 0;
            let halves = context.ymm_upper.iter_mut().flatten();
            for (at, half) in (YMM..).step_by(8).zip(halves) {
                *half = if is_used { read_u64_at(vectors, at) } else { 0 };
            }
        }
        (context.fs_base, context.gs_base) = (told.fs_base, told.gs_base);
        decode_exit(bytes, told, context)
    }
}

/// Returns whether the mask registers or the wider or additional vector registers are in use.
pub(crate) fn has_avx512_state(vectors: &[u8; VECTORS]) -> bool {
    const AVX512: u64 = 7 << 5;
    read_u64_at(vectors, PRESENT) & AVX512 != 0
}

/// Returns the program's segment selectors.
pub(crate) fn selectors(bytes: &[u8; FRAME], told: &StopReport) -> Selectors {
    let frame = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
    let data = |number: u32| (told.data_selectors >> (16 * number)) as u16;
    Selectors {
        cs: frame(CODE_SELECTOR),
        ss: frame(STACK_SELECTOR),
        ds: data(0),
        es: data(1),
        fs: data(2),
        gs: data(3),
    }
}

/// Returns the cause of the signal, and sets RIP as documented for [`Exit`].
fn decode_exit(bytes: &[u8; FRAME], told: &StopReport, context: &mut Context) -> Exit {
    const DEBUG: u8 = 1;
    const BREAKPOINT: u8 = 3;
    const OVERFLOW: u8 = 4;
    const PAGE_FAULT: u8 = 14;
    let vector = read_u64_at(bytes, TRAP) as u8;
    match i32::try_from(told.signal).unwrap_or(0) {
        libc::SIGALRM => Exit::Time,
        libc::SIGSYS => {
            let from = read_u64_at(bytes, CALLED_FROM);
            if from & !0xfff == VSYSCALL {
                // Undo the return that the host kernel has already emulated for the vsyscall.
                context.rip = from;
                context.gpr[4] = context.gpr[4].wrapping_sub(8);
            } else {
                context.rip = context.rip.wrapping_sub(2);
            }
            Exit::SystemCall
        }
        _ if vector == PAGE_FAULT => Exit::PageFault {
            address: read_u64_at(bytes, CR2),
            error: read_u64_at(bytes, ERROR) as u32,
        },
        // This is INT1, the only debug event for which the host kernel reports `TRAP_BRKPT`.
        _ if vector == DEBUG && read_u64_at(bytes, REASON) as i32 == libc::TRAP_BRKPT => {
            context.rip = context.rip.wrapping_sub(1);
            Exit::Exception { vector: BREAKPOINT }
        }
        _ => {
            if matches!(vector, BREAKPOINT | OVERFLOW) {
                // Distinguish the two-byte `INT n` from INT3 and INTO by its last byte, which is
                // the vector.
                let length = if told.last_byte as u8 == vector { 2 } else { 1 };
                context.rip = context.rip.wrapping_sub(length);
            }
            Exit::Exception { vector }
        }
    }
}

fn read_u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(word)
}

fn write_u64_at(bytes: &mut [u8], at: usize, word: u64) {
    bytes[at..at + 8].copy_from_slice(&word.to_le_bytes());
}

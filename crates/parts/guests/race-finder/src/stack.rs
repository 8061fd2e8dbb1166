//! Reconstructs call stacks from a kernel's stack memory.
//!
//! Kernels are built without frame pointers, so the stack is scanned for return addresses. A real
//! return address follows an instruction that calls the function of the next inner frame. Stale
//! data on the stack rarely passes this test.

use machine::x86_dbt::Cpu;

use crate::symbols::Symbols;

/// A copy of a vCPU's instruction pointer and stack memory, from which the call stack can be
/// reconstructed later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stack {
    rip: u64,
    words: Vec<u64>,
}

impl Stack {
    /// Copies at most `length` words from `rsp`, stopping at the end of the stack.
    pub(crate) fn capture(cpu: &Cpu, rip: u64, rsp: u64, length: u64) -> Self {
        let left = (rsp | (STACK_SIZE - 1)) - rsp + 1;
        let length = left.min(8 * length);
        let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
        let read = cpu.read_linear(rsp, &mut bytes);
        let (words, _) = bytes[..read].as_chunks();
        let words = words.iter().map(|word| u64::from_le_bytes(*word)).collect();
        Self { rip, words }
    }

    /// Returns the instruction pointer, followed by all captured stack words.
    pub(crate) fn words(&self) -> impl Iterator<Item = u64> {
        std::iter::once(self.rip).chain(self.words.iter().copied())
    }

    /// Returns the return addresses from the innermost function outwards, starting with the vCPU's
    /// position.
    pub(crate) fn frames(&self, cpu: &Cpu, symbols: &Symbols) -> Vec<u64> {
        let mut frames = vec![self.rip];
        let mut inner = symbols.function_start(self.rip.wrapping_sub(1));
        let mut at = 0;
        while at < self.words.len() && frames.len() < DEPTH_MAX {
            let rest = &self.words[at..];
            let near = rest.iter().take(FRAME_WORDS_MAX).enumerate();
            let callers = near.filter_map(|(distance, &word)| {
                let target = decode_call_before(cpu, symbols, word)?;
                // Rank the candidates. A direct call to the inner function is best. Next comes a
                // call to a function that jumps to the inner function, and then an indirect call.
                // The nearest candidate wins a tie.
                let rank = match target {
                    Some(target) if symbols.function_start(target) == inner => 0,
                    Some(target) if may_jump_to(cpu, symbols, target, inner, TAIL_CALLS_MAX) => 1,
                    None => 2,
                    Some(_) => 3,
                };
                Some((rank, distance))
            });
            let Some((_, distance)) = callers.min() else {
                break;
            };
            frames.push(rest[distance]);
            inner = symbols.function_start(rest[distance] - 1);
            at += distance + 1;
            if symbols
                .locate(rest[distance] - 1)
                .is_some_and(|location| is_kernel_entry_point(location.function))
            {
                break;
            }
        }
        frames
    }
}

/// Returns whether `function` is the kernel's entry point for a system call, an interrupt or a new
/// thread, and so has no caller.
fn is_kernel_entry_point(function: &str) -> bool {
    let prefixes = ["do_syscall_", "entry_", "asm_", "ret_from_fork"];
    let begins = |prefix| function.starts_with(prefix);
    // Match `kthread` exactly instead of as a prefix, because functions such as `kthread_stop` do
    // have callers.
    function == "kthread" || prefixes.into_iter().any(begins)
}

/// Decodes the call instruction that ends at the address `word`. Returns `Some(Some(target))` for a
/// direct call, `Some(None)` for an indirect call, and `None` if there is no call.
fn decode_call_before(cpu: &Cpu, symbols: &Symbols, word: u64) -> Option<Option<u64>> {
    symbols.function_start(word.checked_sub(1)?)?;
    let mut before = [0; 7];
    if cpu.read_linear(word.wrapping_sub(7), &mut before) != before.len() {
        return None;
    }
    // A direct call is the opcode 0xe8 followed by a 32-bit displacement.
    if before[2] == 0xe8 {
        let distance = i32::from_le_bytes(*before[3..].first_chunk()?);
        let target = word.wrapping_add_signed(distance.into());
        let function = symbols.locate(target)?;
        // A call of a retpoline thunk is an indirect call.
        let is_indirect = function.function.starts_with("__x86_indirect_thunk");
        return Some((!is_indirect).then_some(target));
    }
    // An indirect near call is encoded as FF /2. Its length varies, so try each start offset.
    let by_register = (0..6).any(|at| before[at] == 0xff && before[at + 1] >> 3 & 7 == 2);
    by_register.then_some(None)
}

/// Returns whether the function at `from` may have jumped to the one at `to`, for instance with a
/// tail call, through at most `jumps` functions.
fn may_jump_to(cpu: &Cpu, symbols: &Symbols, from: u64, to: Option<u64>, jumps: u32) -> bool {
    let mut code = vec![0; usize::try_from(symbols.function_length(from)).unwrap_or(0)];
    let read = cpu.read_linear(from, &mut code);
    let code = &code[..read];
    let mut targets = (0..code.len()).filter_map(|at| {
        // 0xe9 is `jmp rel32`, and 0xeb is `jmp rel8`.
        let (length, distance) = match code[at] {
            0xe9 => (5, i32::from_le_bytes(*code[at + 1..].first_chunk()?)),
            0xeb => (2, i32::from(code.get(at + 1)?.cast_signed())),
            _ => return None,
        };
        Some((from + at as u64 + length).wrapping_add_signed(distance.into()))
    });
    targets.any(|target| {
        let is_function = symbols
            .locate(target)
            .is_some_and(|location| location.offset == 0);
        let is_destination = || symbols.function_start(target) == to;
        is_function
            && target != from
            && (is_destination() || jumps > 1 && may_jump_to(cpu, symbols, target, to, jumps - 1))
    })
}

/// Maximum length of a chain of tail calls. For example, `memcpy` jumps on to the best variant for
/// the CPU.
const TAIL_CALLS_MAX: u32 = 2;
/// Size and alignment of the stacks of processes and interrupts.
const STACK_SIZE: u64 = 16 << 10;
/// Maximum number of reported calls.
const DEPTH_MAX: usize = 10;
/// Maximum number of words between two return addresses.
const FRAME_WORDS_MAX: usize = 64;

//! Calls guest functions using the System V ABI (AMD64 supplement, 3.2; i386 supplement, 2.2).

use std::borrow::Cow;

use super::Register::{R8, R9, Rax, Rcx, Rdi, Rdx, Rflags, Rip, Rsi, Rsp};
use super::memory::parts;
use super::processor::Processor;
use super::{AccessKind, Emulator, Error, Exit, Guest, Mode, PAGE_SIZE, Protection, Register};
use crate::cpu::segment::CS;
use crate::host::flags::DF;

/// The number of stopped calls that can wait for an inner one.
const STOPPED_CALLS_MAX: usize = 16;

/// A call from the host that has not returned.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingCall {
    /// The linear address to which the function returns.
    return_address: u64,
    /// RSP before the arguments were pushed.
    caller_rsp: u64,
    /// RSP at the function's first instruction.
    entry_rsp: u64,
    /// RSP at the end of the latest run.
    exit_rsp: u64,
    /// The latest run ended at the host's wish, rather than by a fault or a limit.
    is_stopped: bool,
    /// The number of runs that were waiting for a hook when the call was made.
    depth: u32,
}

impl Emulator<'_> {
    /// Calls a guest function with integer or pointer arguments, and returns RAX.
    ///
    /// This is [`prepare_call`](Self::prepare_call) followed by a [`run`](Self::run) of at most
    /// `limit` instructions. Cast the result to the function's return type, because any higher bits
    /// are arbitrary.
    ///
    /// In a hook, all registers are restored afterwards, so that the hooked code can continue.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NoReturn`] if the run ends before the function returns. Outside hooks,
    /// `run` can then continue the call. Also returns the errors of `prepare_call`.
    pub fn call(&mut self, function: u64, arguments: &[u64], limit: u64) -> Result<u64, Error> {
        self.guest.cpu.mark_changed();
        if self.guest.cpu.depth == 0 {
            return self.run_call(function, arguments, limit);
        }
        let (mut saved, progress) = (
            Processor::save(&self.guest.cpu),
            self.guest.progress.clone(),
        );
        let origin = self.guest.cpu.origin;
        let result = self.run_call(function, arguments, limit);
        self.guest.cpu.origin = origin;
        saved.keep_time(&self.guest.cpu);
        saved.restore(&mut self.guest.cpu);
        self.guest.progress = progress;
        result
    }

    fn run_call(&mut self, function: u64, arguments: &[u64], limit: u64) -> Result<u64, Error> {
        self.prepare_call(function, arguments)?;
        match self.run(limit) {
            Exit::Returned => Ok(self.register(Rax)),
            exit => Err(Error::NoReturn {
                exit,
                rip: self.register(Rip),
            }),
        }
    }

    /// Sets RIP to `function` and passes `arguments` according to the System V ABI. When the
    /// function returns, the run ends with [`Exit::Returned`] and RSP is restored.
    ///
    /// A call nests inside an unfinished one if a hook makes it, or if that call's run ended with
    /// [`Exit::Stopped`], [`Exit::Reached`] or [`Exit::SystemCall`]. Up to 16 such stopped calls
    /// are kept, in up to half of the stack. Otherwise the unfinished call is abandoned, and its
    /// stack space is reused unless you have changed RSP in the meantime.
    ///
    /// The call is near: `function` is an offset in the current code segment, and has its size.
    /// Outside hooks, the user modes first return to the code segment with which they started.
    ///
    /// For a different ABI or for floating-point arguments, set the registers after calling this
    /// method. The function may use 32 bytes of shadow space above its arguments, as on 64-bit
    /// Windows. The red zone (128 bytes below RSP) is preserved. The x87 stack is emptied, so read
    /// any previous result from ST(0) first.
    ///
    /// # Errors
    ///
    /// [`Error::NoStack`], or [`Error::TooWide`] in 16- or 32-bit code for a value that fits
    /// neither as unsigned nor as signed.
    pub fn prepare_call(&mut self, function: u64, arguments: &[u64]) -> Result<(), Error> {
        const RED_ZONE: u64 = 128;
        const SHADOW_SPACE: u64 = 32;
        /// The number of vector registers that a variadic function must save.
        const VECTOR_ARGUMENTS_MAX: u64 = 8;
        let guest = &mut self.guest;
        guest.cpu.mark_changed();
        let abi = match (guest.mode, guest.cpu.depth) {
            (Mode::Bits32, 0) => Abi { word: 4 },
            (Mode::Bits64, 0) => Abi { word: 8 },
            _ => guest.abi(),
        };
        let (word, mask) = (abi.word, abi.mask());
        let is_too_wide = |value: &&u64| **value > mask && !**value > mask >> 1;
        if let Some(&value) = arguments.iter().chain([&function]).find(is_too_wide) {
            return Err(Error::TooWide(value));
        }
        let abandoned = guest.call_to_abandon();
        let caller_rsp = match abandoned {
            Some(call) if call.exit_rsp == guest.register(Rsp) => call.caller_rsp,
            _ => guest.register(Rsp),
        };
        let registers = abi.argument_registers();
        let on_stack = arguments.get(registers.len()..).unwrap_or_default();
        let return_bytes = abi.return_address().to_le_bytes();
        let mut frame = Cow::from(&return_bytes[..word]);
        for value in on_stack {
            frame.to_mut().extend(&value.to_le_bytes()[..word]);
        }
        let reserved = RED_ZONE + SHADOW_SPACE + (on_stack.len() * word) as u64;
        // The first argument on the stack is aligned to 16 bytes.
        let aligned = caller_rsp.wrapping_sub(reserved) & !15;
        let entry_rsp = aligned.wrapping_sub(word as u64) & mask;
        // The user modes' segments are flat, but the code size may be about to change.
        let at = if guest.mode.is_user() {
            entry_rsp
        } else {
            guest.stack_address(entry_rsp)
        };
        guest
            .write_linear(at, &frame)
            .map_err(|_| Error::NoStack(caller_rsp))?;
        if abi != guest.abi() {
            guest.cpu.set_segment(CS, guest.mode.code_segment());
        }
        for (&register, &value) in registers.iter().zip(arguments) {
            guest.set_register(register, value);
        }
        if word == 8 {
            guest.set_register(Rax, VECTOR_ARGUMENTS_MAX);
        }
        guest.set_register(Rsp, entry_rsp);
        guest.set_register(Rip, function);
        if guest.register(Rflags) & DF != 0 {
            guest.set_register(Rflags, guest.register(Rflags) & !DF);
        }
        // Empty the x87 stack, as a real caller would by popping the result. Otherwise it would
        // overflow after eight calls.
        guest.cpu.fx.set_ftw_abridged(0);
        guest.cpu.clear_previous_block();
        let code_base = guest.cpu.derived.base[usize::from(CS)];
        let return_address =
            code_base.wrapping_add(abi.return_address()) & guest.cpu.derived.linear_mask;
        if !self.return_addresses.contains(&return_address) {
            self.return_addresses.insert(return_address);
            guest.cpu.debug_mut().add_breakpoint(return_address);
        }
        if abandoned.is_some() {
            guest.progress.calls.pop();
        }
        guest.progress.calls.push(PendingCall {
            return_address,
            caller_rsp,
            entry_rsp,
            exit_rsp: entry_rsp,
            is_stopped: false,
            depth: guest.cpu.depth,
        });
        Ok(())
    }
}

impl Guest {
    /// Maps a stack [anywhere](Self::map_anywhere) and points RSP to its end.
    ///
    /// # Errors
    ///
    /// [`Error::OutOfMemory`], or [`Error::StackSegment`].
    pub fn map_stack(&mut self, size: u64) -> Result<(), Error> {
        let base = self.stack_address(0);
        if base != 0 {
            return Err(Error::StackSegment(base));
        }
        let start = self.map_anywhere(size, Protection::READ | Protection::WRITE)?;
        self.set_register(Rsp, start + size.max(1).next_multiple_of(PAGE_SIZE));
        Ok(())
    }

    /// Returns the integer or pointer argument at the zero-based `index`, according to the System V
    /// ABI of the current code size. The guest must be at a function's first instruction.
    ///
    /// # Errors
    ///
    /// Fails like [`read`](Self::read) if the argument is on the stack and cannot be read.
    pub fn argument(&self, index: usize) -> Result<u64, Error> {
        let registers = self.abi().argument_registers();
        match registers.get(index) {
            Some(&register) => Ok(self.register(register)),
            None => self.stack_word((index - registers.len()).saturating_add(1)),
        }
    }

    /// Returns to the caller with `result` in RAX, for a hook that replaces a function. The guest
    /// must be at the function's first instruction.
    ///
    /// # Errors
    ///
    /// Fails like [`read`](Self::read) if the return address cannot be read.
    pub fn return_to_caller(&mut self, result: u64) -> Result<(), Error> {
        self.set_register(Rip, self.stack_word(0)?);
        let popped = self.register(Rsp).wrapping_add(self.abi().word as u64);
        self.cpu.set_stack_pointer(popped);
        self.set_register(Rax, result & self.cpu.derived.ip_mask);
        self.record_jump();
        Ok(())
    }

    /// Ends the pending call that has returned, if any, and those that it has left unfinished.
    #[inline]
    pub(super) fn complete_call(&mut self) -> bool {
        let (address, rsp) = (self.cpu.code_address(), self.register(Rsp));
        let has_returned = |call: &PendingCall| {
            call.return_address == address
                && rsp > call.entry_rsp
                && call.depth + 1 >= self.cpu.depth
        };
        // A function that leaves RSP above its caller's has still returned.
        let is_balanced = |call: &PendingCall| has_returned(call) && rsp <= call.caller_rsp;
        let calls = &self.progress.calls;
        let index = calls.iter().rposition(is_balanced);
        let Some(index) = index.or_else(|| calls.iter().rposition(has_returned)) else {
            return false;
        };
        self.set_register(Rsp, calls[index].caller_rsp);
        self.progress.calls.truncate(index);
        true
    }

    pub(super) fn record_exit_from_call(&mut self, exit: Exit) {
        use Exit::{Reached, Returned, Stopped, SystemCall};
        let rsp = self.register(Rsp);
        if let Some(call) = self.progress.calls.last_mut() {
            call.exit_rsp = rsp;
            call.is_stopped = matches!(exit, Returned | Reached | Stopped | SystemCall(_));
        }
    }

    /// Hands the calls that a hook leaves unfinished to the enclosing run, if that continues in
    /// them. Otherwise they are dropped.
    pub(super) fn end_calls_of_hook(&mut self, has_jumped: bool) {
        let depth = self.cpu.depth - 1;
        self.progress.calls.retain_mut(|call| {
            if has_jumped {
                call.depth = call.depth.min(depth);
            }
            call.depth <= depth
        });
    }

    /// Returns the innermost call, if a new one replaces it. The limits keep a host that never
    /// continues its stopped calls from exhausting the stack.
    fn call_to_abandon(&self) -> Option<PendingCall> {
        let calls = &self.progress.calls;
        let call = calls.last().filter(|call| call.depth >= self.cpu.depth)?;
        let rsp = self.register(Rsp);
        let used = calls[0].caller_rsp.wrapping_sub(rsp) & self.cpu.derived.stack_mask;
        let is_free = |offset| {
            self.read_linear(self.stack_address(offset), &mut [0])
                .is_ok()
        };
        let has_room = rsp != call.exit_rsp || rsp.checked_sub(used).is_some_and(is_free);
        (!call.is_stopped || !has_room || calls.len() > STOPPED_CALLS_MAX).then_some(*call)
    }

    fn abi(&self) -> Abi {
        Abi {
            word: usize::from(self.cpu.derived.code_bits / 8),
        }
    }

    fn stack_word(&self, index: usize) -> Result<u64, Error> {
        let (mut bytes, size) = ([0; 8], self.abi().word);
        let top = self.stack_address(self.register(Rsp));
        let address = top.saturating_add(index.saturating_mul(size) as u64);
        self.read_linear(address, &mut bytes[..size])?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn read_linear(&self, address: u64, bytes: &mut [u8]) -> Result<(), Error> {
        parts(address, bytes.len()).try_for_each(|(at, part)| {
            self.read(
                self.physical_address(at, AccessKind::Read)?,
                &mut bytes[part],
            )
        })
    }

    fn write_linear(&mut self, address: u64, bytes: &[u8]) -> Result<(), Error> {
        if !self.cpu.translates_addresses() {
            return self.write(address, bytes);
        }
        // A rejected request must write nothing.
        self.read_linear(address, &mut vec![0; bytes.len()])?;
        parts(address, bytes.len()).try_for_each(|(at, part)| {
            self.write(self.physical_address(at, AccessKind::Read)?, &bytes[part])
        })
    }
}

/// The calling convention for one code size.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Abi {
    /// The size of a pointer in bytes.
    word: usize,
}

impl Abi {
    fn mask(self) -> u64 {
        u64::MAX >> (64 - 8 * self.word)
    }

    /// Returns the sentinel return address for calls from the host. It is in the last page of the
    /// code segment, but avoids the small negative values that are typical of corrupted pointers.
    fn return_address(self) -> u64 {
        self.mask() - 0x53e
    }

    fn argument_registers(self) -> &'static [Register] {
        match self.word {
            8 => &[Rdi, Rsi, Rdx, Rcx, R8, R9],
            _ => &[],
        }
    }
}

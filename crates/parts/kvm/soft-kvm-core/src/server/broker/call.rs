//! Represents the system call at which a traced thread is stopped, and injects other system calls
//! into that thread.

use std::os::fd::BorrowedFd;

use libc::user_regs_struct;

use super::filter::{NOTIFY, TAG};
use super::thread::Thread;
use super::tracer::{Event, Tracer};
use crate::server::error::{Error, Result, from_register};

#[derive(Clone, Copy, Debug)]
pub(super) enum Outcome {
    /// Let the kernel execute the original call. This is not possible once another call has been
    /// injected.
    Pass,
    Return(u64),
    /// The thread waits in `KVM_RUN`.
    Running,
}

pub(super) struct Call<'a> {
    tracer: &'a mut Tracer,
    pub(super) thread: Thread,
    pub(super) process: Thread,
    pub(super) number: i64,
    pub(super) arguments: [u64; 6],
    /// The registers and the signal mask before the first injection.
    saved: Option<(user_regs_struct, u64)>,
}

impl<'a> Call<'a> {
    /// Returns the system call at a seccomp stop, or `None` if another filter has caused the stop.
    pub(super) fn at_seccomp_stop(
        tracer: &'a mut Tracer,
        thread: Thread,
        process: Thread,
    ) -> Result<Option<Self>> {
        let info = thread.syscall_info()?;
        Ok((info.tag == TAG).then_some(Self {
            tracer,
            thread,
            process,
            number: info.number,
            arguments: info.arguments,
            saved: None,
        }))
    }

    /// The `fork` or `clone` from which a new process is about to return.
    pub(super) fn at_fork_return(tracer: &'a mut Tracer, process: Thread) -> Result<Self> {
        let user_regs_struct {
            orig_rax,
            rdi,
            rsi,
            rdx,
            r10,
            r8,
            r9,
            ..
        } = process.registers()?;
        Ok(Self {
            tracer,
            thread: process,
            process,
            number: orig_rax.cast_signed(),
            arguments: [rdi, rsi, rdx, r10, r8, r9],
            saved: None,
        })
    }

    pub(super) fn has_injected(&self) -> bool {
        self.saved.is_some()
    }

    /// Executes the original call, and keeps the thread stopped.
    pub(super) fn execute(&mut self) -> Result<u64> {
        self.inject(self.number, &{ self.arguments })
    }

    /// Makes the thread execute a system call, subject to its own seccomp filter.
    pub(super) fn inject(&mut self, number: i64, arguments: &[u64]) -> Result<u64> {
        self.enter_syscall(number, arguments)?;
        self.wait_for_syscall_stop()?;
        let result = self.thread.registers()?.rax;
        // Detect a call that the thread's seccomp filter has blocked. A filter that traps or kills
        // leaves the system call number in the result register.
        if result == number.cast_unsigned() {
            return Err(seccomp_forbids_call_error());
        }
        from_register(result)
    }

    /// Installs `file` in the thread's descriptor table, and returns its number.
    pub(super) fn install(&mut self, file: BorrowedFd<'_>, closes_on_exec: bool) -> Result<u64> {
        const ERESTARTSYS: i32 = 512;
        loop {
            self.enter_syscall(libc::SYS_close, &[u64::MAX, 0, 0, 0, 0, NOTIFY])?;
            let number = self.tracer.install(self.thread, file, closes_on_exec);
            self.wait_for_syscall_stop()?;
            match from_register(self.thread.registers()?.rax) {
                _ if number.is_ok() => return number,
                Ok(0) if number == Err(libc::EMFILE.into()) => return number,
                // Retry, because `SIGSTOP` and io_uring can interrupt the wait even though all
                // signals are blocked.
                Err(Error::Errno(ERESTARTSYS)) => {}
                _ => return Err(seccomp_forbids_call_error()),
            }
        }
    }

    /// Repeats the thread's SYSCALL instruction with other registers, and lets the call start.
    fn enter_syscall(&mut self, number: i64, arguments: &[u64]) -> Result<()> {
        const SYSCALL_LENGTH: u64 = 2;
        let (saved, _) = match self.saved {
            Some(saved) => saved,
            None => *self.saved.insert((
                self.thread.registers()?,
                self.thread.replace_signal_mask(u64::MAX)?,
            )),
        };
        let [rdi, rsi, rdx, r10, r8, r9] =
            std::array::from_fn(|index| arguments.get(index).copied().unwrap_or(0));
        self.thread.set_registers(&user_regs_struct {
            rip: saved.rip.wrapping_sub(SYSCALL_LENGTH),
            rax: number.cast_unsigned(),
            orig_rax: u64::MAX,
            rdi,
            rsi,
            rdx,
            r10,
            r8,
            r9,
            ..saved
        })?;
        loop {
            self.thread.resume(libc::PTRACE_SYSCALL, 0)?;
            self.wait_for_syscall_stop()?;
            if self.thread.syscall_info()?.operation == libc::PTRACE_SYSCALL_INFO_ENTRY {
                return self.thread.resume(libc::PTRACE_SYSCALL, 0);
            }
        }
    }

    fn wait_for_syscall_stop(&mut self) -> Result<()> {
        loop {
            let signal = match self.tracer.wait_for(self.thread)? {
                Event::Syscall => return Ok(()),
                Event::Signal(signal) => signal,
                _ => 0,
            };
            self.thread.resume(libc::PTRACE_SYSCALL, signal)?;
        }
    }

    /// Resumes the thread with `result`.
    pub(super) fn finish(self, result: &Result<u64>) -> Result<()> {
        if let Some((registers, mask)) = &self.saved {
            self.thread.set_registers(registers)?;
            self.thread.replace_signal_mask(*mask)?;
            // Interrupt the thread, so that it reports any group stop that was skipped during the
            // injection.
            self.thread.interrupt()?;
        }
        self.thread.return_from_call(result)
    }
}

fn seccomp_forbids_call_error() -> Error {
    Error::Refused(
        "the VMM's seccomp filter forbids a system call that the server needs: allow close, \
         madvise, and mmap with MAP_SHARED | MAP_FIXED"
            .into(),
    )
}

//! The registers, memory and descriptors of a traced thread.

use std::ffi::{c_int, c_uint};
use std::mem::{offset_of, zeroed};
use std::os::fd::OwnedFd;
use std::{fs, ptr};

use crate::Caller;
use libc::user_regs_struct;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::server::error::{Result, check_libc_result, to_register};

/// A thread ID. The kernel cannot reuse it before the broker has seen the thread's exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Thread(pub(crate) libc::pid_t);

/// `ptrace_syscall_info`. The fields from `number` on describe a seccomp stop.
#[repr(C)]
#[derive(Debug, Default)]
pub(super) struct SyscallInfo {
    pub(super) operation: u8,
    _pointers: [u64; 2],
    pub(super) number: i64,
    pub(super) arguments: [u64; 6],
    pub(super) tag: u32,
}

impl Thread {
    /// Makes a ptrace request whose arguments are integers.
    fn ptrace(self, request: c_uint, address: usize, data: u64) -> Result<()> {
        // SAFETY: these requests access no memory of this process.
        check_libc_result(unsafe { libc::ptrace(request, self.0, address, data) }).map(drop)
    }

    /// # Safety
    ///
    /// `request` must read or write one `T`.
    unsafe fn ptrace_with_data<T>(self, request: c_uint, mut data: T) -> Result<T> {
        // SAFETY: the caller upholds this function's contract.
        check_libc_result(unsafe { libc::ptrace(request, self.0, size_of::<T>(), &raw mut data) })?;
        Ok(data)
    }

    /// Traces the thread and its future descendants. They are killed if this process dies.
    pub(crate) fn seize(self) -> Result<()> {
        let options = libc::PTRACE_O_EXITKILL
            | libc::PTRACE_O_TRACESECCOMP
            | libc::PTRACE_O_TRACESYSGOOD
            | libc::PTRACE_O_TRACECLONE
            | libc::PTRACE_O_TRACEFORK
            | libc::PTRACE_O_TRACEVFORK
            | libc::PTRACE_O_TRACEEXEC;
        self.ptrace(libc::PTRACE_SEIZE, 0, options.cast_unsigned().into())
    }

    /// Resumes the thread. `how` is `PTRACE_CONT`, `PTRACE_SYSCALL` or `PTRACE_LISTEN`.
    pub(super) fn resume(self, how: c_uint, signal: c_int) -> Result<()> {
        self.ptrace(how, 0, signal.cast_unsigned().into())
    }

    pub(super) fn interrupt(self) -> Result<()> {
        self.ptrace(libc::PTRACE_INTERRUPT, 0, 0)
    }

    /// Skips the current system call, or replaces its result, and resumes the thread.
    pub(super) fn return_from_call(self, result: &Result<u64>) -> Result<()> {
        self.ptrace(
            libc::PTRACE_POKEUSER,
            offset_of!(user_regs_struct, orig_rax),
            u64::MAX,
        )?;
        self.ptrace(
            libc::PTRACE_POKEUSER,
            offset_of!(user_regs_struct, rax),
            to_register(result),
        )?;
        self.resume(libc::PTRACE_CONT, 0)
    }

    pub(super) fn set_sixth_argument(self, value: u64) -> Result<()> {
        self.ptrace(
            libc::PTRACE_POKEUSER,
            offset_of!(user_regs_struct, r9),
            value,
        )
    }

    pub(super) fn registers(self) -> Result<user_regs_struct> {
        // SAFETY: all zeros is a valid value of this C structure.
        let registers = unsafe { zeroed() };
        // SAFETY: `PTRACE_GETREGS` writes one `user_regs_struct`.
        unsafe { self.ptrace_with_data(libc::PTRACE_GETREGS, registers) }
    }

    pub(super) fn set_registers(self, registers: &user_regs_struct) -> Result<()> {
        // SAFETY: `PTRACE_SETREGS` reads one `user_regs_struct`.
        unsafe { self.ptrace_with_data(libc::PTRACE_SETREGS, *registers) }.map(drop)
    }

    pub(super) fn syscall_info(self) -> Result<SyscallInfo> {
        // SAFETY: `PTRACE_GET_SYSCALL_INFO` writes at most the size that is passed to it, which is
        // that of `SyscallInfo`.
        unsafe { self.ptrace_with_data(libc::PTRACE_GET_SYSCALL_INFO, SyscallInfo::default()) }
    }

    /// The new thread of a fork event, or the former ID of an exec event.
    pub(super) fn event_thread(self) -> Result<Self> {
        // SAFETY: `PTRACE_GETEVENTMSG` writes one `u64`.
        unsafe { self.ptrace_with_data(libc::PTRACE_GETEVENTMSG, 0_u64) }.map(|id| Self(id as i32))
    }

    /// Sets the signal mask, and returns the old one.
    pub(super) fn replace_signal_mask(self, mask: u64) -> Result<u64> {
        const GET: c_uint = 0x420a;
        const SET: c_uint = 0x420b;
        // SAFETY: `PTRACE_GETSIGMASK` writes one `u64`.
        let old = unsafe { self.ptrace_with_data(GET, 0_u64) }?;
        // SAFETY: `PTRACE_SETSIGMASK` reads one `u64`.
        unsafe { self.ptrace_with_data(SET, mask) }.map(|_| old)
    }

    pub(super) fn path(self, name: &str) -> String {
        format!("/proc/{}/{name}", self.0)
    }

    /// Reads a number from the line `key:` of a file in `/proc`; `EINVAL` if there is none.
    pub(super) fn read_proc_number(
        self,
        file: &str,
        key: &str,
        column: usize,
        radix: u32,
    ) -> Result<u64> {
        let bytes = fs::read(self.path(file))?;
        let text = String::from_utf8_lossy(&bytes);
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
        let word = line.and_then(|line| line.split_ascii_whitespace().nth(column));
        Ok(word
            .and_then(|word| u64::from_str_radix(word, radix).ok())
            .ok_or(libc::EINVAL)?)
    }

    pub(crate) fn read_status_field(self, key: &str, column: usize) -> Result<u64> {
        self.read_proc_number("status", key, column, 10)
    }

    pub(super) fn pending_signals(self) -> Result<u64> {
        Ok(self.read_proc_number("status", "SigPnd", 0, 16)?
            | self.read_proc_number("status", "ShdPnd", 0, 16)?)
    }

    /// Duplicates the descriptor `fd` of a traced process into this process. `self` must be the
    /// main thread of the traced process.
    pub(super) fn duplicate_fd(self, fd: c_int) -> Result<OwnedFd> {
        let process = pidfd_open(
            Pid::from_raw(self.0).ok_or(libc::ESRCH)?,
            PidfdFlags::empty(),
        )?;
        Ok(pidfd_getfd(process, fd, PidfdGetfdFlags::empty())?)
    }

    pub(super) fn read_vec(self, address: u64, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.read(address, &mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn read_word(self, address: u64) -> Result<u64> {
        let mut bytes = [0; 8];
        self.read(address, &mut bytes)?;
        Ok(u64::from_le_bytes(bytes))
    }

    /// # Safety
    ///
    /// `local` must be valid for `number`, which is `process_vm_readv` or `process_vm_writev`.
    unsafe fn copy_memory(
        self,
        number: i64,
        local: *mut [u8],
        address: u64,
    ) -> std::result::Result<(), c_int> {
        let iov_len = local.len();
        let [local, remote] = [local.cast(), ptr::without_provenance_mut(address as usize)]
            .map(|iov_base| libc::iovec { iov_base, iov_len });
        let (local, remote) = (&raw const local, &raw const remote);
        // SAFETY: the caller upholds this function's contract.
        let copied = unsafe { libc::syscall(number, self.0, local, 1_u64, remote, 1_u64, 0_u64) };
        if usize::try_from(copied) == Ok(iov_len) {
            Ok(())
        } else {
            Err(libc::EFAULT)
        }
    }
}

impl Caller for Thread {
    fn read(&self, address: u64, bytes: &mut [u8]) -> std::result::Result<(), c_int> {
        // SAFETY: `bytes` is writable.
        unsafe { self.copy_memory(libc::SYS_process_vm_readv, bytes, address) }
    }

    fn write(&self, address: u64, bytes: &[u8]) -> std::result::Result<(), c_int> {
        let bytes = ptr::from_ref(bytes).cast_mut();
        // SAFETY: `bytes` is only read.
        unsafe { self.copy_memory(libc::SYS_process_vm_writev, bytes, address) }
    }

    /// The broker itself serves only system ioctls, which take no descriptors.
    fn eventfd(&self, _: c_int) -> std::result::Result<OwnedFd, c_int> {
        Err(libc::EBADF)
    }
}

//! Collects ptrace events and seccomp notifications.

use std::collections::VecDeque;
use std::ffi::c_int;
use std::mem::zeroed;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

use super::thread::Thread;
use crate::server::error::{Result, check_libc_result};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The thread has exited, or was killed by this signal.
    Exit(Option<c_int>),
    Exec,
    Fork,
    Seccomp,
    /// The entry or exit of a system call, after `PTRACE_SYSCALL`.
    Syscall,
    Signal(c_int),
    GroupStop,
    /// A stop that needs no action, such as the end of a group stop.
    Other,
}

impl Event {
    fn from_status(status: c_int) -> Self {
        if !libc::WIFSTOPPED(status) {
            return Self::Exit(libc::WIFSIGNALED(status).then(|| libc::WTERMSIG(status)));
        }
        match (status >> 16, libc::WSTOPSIG(status)) {
            (0, signal) if signal == libc::SIGTRAP | 0x80 => Self::Syscall,
            (0, signal) => Self::Signal(signal),
            (libc::PTRACE_EVENT_SECCOMP, _) => Self::Seccomp,
            (libc::PTRACE_EVENT_EXEC, _) => Self::Exec,
            (libc::PTRACE_EVENT_FORK, _) => Self::Fork,
            (libc::PTRACE_EVENT_STOP, signal) if signal != libc::SIGTRAP => Self::GroupStop,
            _ => Self::Other,
        }
    }

    /// Lets the thread proceed as it would without a tracer.
    pub(super) fn resume(self, thread: Thread) -> Result<()> {
        match self {
            Self::GroupStop => thread.resume(libc::PTRACE_LISTEN, 0),
            Self::Signal(signal) => thread.resume(libc::PTRACE_CONT, signal),
            _ => thread.resume(libc::PTRACE_CONT, 0),
        }
    }
}

#[derive(Debug)]
pub(super) struct Tracer {
    listener: OwnedFd,
    /// A signalfd for `SIGCHLD`. Call `collect_events` when it is readable.
    pub(super) signals: OwnedFd,
    events: VecDeque<(Thread, Event)>,
    has_children: bool,
}

impl Tracer {
    pub(super) fn new(listener: OwnedFd) -> Result<Self> {
        let mask = 1_u64 << (libc::SIGCHLD - 1);
        let (mask, flags) = (&raw const mask, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK);
        // SAFETY: `mask` points to the eight bytes that the kernel reads.
        check_libc_result(unsafe {
            libc::syscall(
                libc::SYS_rt_sigprocmask,
                libc::SIG_SETMASK,
                mask,
                0_u64,
                8_u64,
            )
        })?;
        // SAFETY: `mask` points to the eight bytes that the kernel reads.
        let signals = check_libc_result(unsafe {
            libc::syscall(libc::SYS_signalfd4, -1, mask, 8_u64, flags)
        })?;
        // SAFETY: the descriptor was just created, and has no other owner.
        let signals = unsafe { OwnedFd::from_raw_fd(signals as c_int) };
        let mut tracer = Self {
            listener,
            signals,
            events: VecDeque::new(),
            has_children: true,
        };
        tracer.collect_events();
        Ok(tracer)
    }

    /// Whether any thread is still traced, so that further events can occur.
    pub(super) fn is_active(&self) -> bool {
        self.has_children || !self.events.is_empty()
    }

    pub(super) fn next_event(&mut self) -> Option<(Thread, Event)> {
        self.events.pop_front()
    }

    /// Queues all pending events.
    pub(super) fn collect_events(&mut self) {
        let _ = rustix::io::read(&self.signals, &mut [0; size_of::<libc::signalfd_siginfo>()]);
        while self.queue_next_event(-1, libc::WNOHANG) == Ok(true) {}
    }

    /// Calls `waitpid`, and queues the event that it reports. Returns whether there was an event.
    fn queue_next_event(&mut self, pid: c_int, flags: c_int) -> Result<bool> {
        let mut status = 0;
        // SAFETY: the call writes to `status`.
        let id = unsafe { libc::waitpid(pid, &raw mut status, flags | libc::__WALL) };
        if check_libc_result(id).inspect_err(|_| self.has_children &= pid != -1)? != 0 {
            self.events
                .push_back((Thread(id), Event::from_status(status)));
        }
        Ok(id != 0)
    }

    fn position(&self, thread: Thread) -> Option<usize> {
        self.events.iter().position(|(other, _)| *other == thread)
    }

    /// Takes the next stop of `thread`. Fails if the thread is gone.
    pub(super) fn wait_for(&mut self, thread: Thread) -> Result<Event> {
        loop {
            if let Some(index) = self.position(thread) {
                let (_, event) = self.events[index];
                if matches!(event, Event::Exit(_) | Event::Exec) {
                    return Err(libc::ESRCH.into());
                }
                self.events.remove(index);
                return Ok(event);
            }
            // Block on any thread instead of only this one, because the kernel reports the exit of
            // a main thread only after the exits of the other threads.
            if !self.queue_next_event(thread.0, libc::WNOHANG)? {
                self.queue_next_event(-1, 0)?;
            }
        }
    }

    /// Takes a pending notification, without waiting.
    pub(super) fn receive(&self) -> Option<libc::seccomp_notif> {
        let mut files = [PollFd::new(&self.listener, PollFlags::IN)];
        poll(&mut files, Some(&Timespec::default())).ok()?;
        if !files[0].revents().contains(PollFlags::IN) {
            return None;
        }
        // SAFETY: all zeros is a valid value of this C structure.
        let mut notification: libc::seccomp_notif = unsafe { zeroed() };
        // SAFETY: the ioctl writes one `seccomp_notif`, which is the type of `notification`.
        let result = unsafe {
            libc::ioctl(
                self.listener.as_raw_fd(),
                libc::SECCOMP_IOCTL_NOTIF_RECV,
                &raw mut notification,
            )
        };
        (result == 0).then_some(notification)
    }

    /// Waits for the next seccomp notification from `thread`, and answers it by installing `file`
    /// in the thread's descriptor table. Fails with `ENOENT` or `ESRCH` if the thread's system call
    /// ends first.
    pub(super) fn install(
        &mut self,
        thread: Thread,
        file: BorrowedFd<'_>,
        closes_on_exec: bool,
    ) -> Result<u64> {
        while self.position(thread).is_none() {
            let mut files =
                [&self.listener, &self.signals].map(|file| PollFd::new(file, PollFlags::IN));
            retry_on_intr(|| poll(&mut files, None))?;
            // Drop notifications from other threads. Those threads are parked, and need no answer.
            if let Some(notification) = self.receive()
                && notification.pid == thread.0.cast_unsigned()
            {
                let number = add_descriptor(&self.listener, notification.id, file, closes_on_exec);
                let response = libc::seccomp_notif_resp {
                    id: notification.id,
                    val: 0,
                    error: 0,
                    flags: 0,
                };
                // SAFETY: the ioctl reads one `seccomp_notif_resp`, which is the type of
                // `response`.
                unsafe {
                    libc::ioctl(
                        self.listener.as_raw_fd(),
                        libc::SECCOMP_IOCTL_NOTIF_SEND,
                        &raw const response,
                    )
                };
                return number;
            }
            self.collect_events();
        }
        Err(libc::ENOENT.into())
    }
}

pub(super) fn add_descriptor(
    listener: &OwnedFd,
    id: u64,
    file: BorrowedFd<'_>,
    closes_on_exec: bool,
) -> Result<u64> {
    let request = libc::seccomp_notif_addfd {
        id,
        flags: 0,
        srcfd: file.as_raw_fd().cast_unsigned(),
        newfd: 0,
        newfd_flags: if closes_on_exec {
            libc::O_CLOEXEC.cast_unsigned()
        } else {
            0
        },
    };
    // SAFETY: the ioctl reads one `seccomp_notif_addfd`, which is the type of `request`.
    check_libc_result(unsafe {
        libc::ioctl(
            listener.as_raw_fd(),
            libc::SECCOMP_IOCTL_NOTIF_ADDFD,
            &raw const request,
        )
    })
}

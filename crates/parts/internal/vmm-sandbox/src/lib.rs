#![doc = include_str!("../README.md")]
#![expect(
    clippy::cast_possible_truncation,
    reason = "system calls pass all arguments in 64-bit registers"
)]

pub mod bpf;
mod landlock;
mod signals;
mod syscalls;

use std::ffi::c_long;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

pub use landlock::{Access, Landlock};
pub use syscalls::Calls;

/// The rights that a process keeps. See the [example](crate).
#[derive(Debug)]
pub struct Sandbox {
    landlock: Landlock,
    paths: Vec<(PathBuf, Access)>,
    calls: Vec<Calls>,
    relay: Option<OwnedFd>,
}

impl Default for Sandbox {
    fn default() -> Self {
        Self::new()
    }
}

impl Sandbox {
    /// An empty sandbox, with the host's version of Landlock.
    #[must_use]
    pub fn new() -> Self {
        Self::with_landlock(Landlock::of_host())
    }

    /// An empty sandbox that uses only the features of this version.
    #[must_use]
    pub fn with_landlock(landlock: Landlock) -> Self {
        Self {
            landlock,
            paths: Vec::new(),
            calls: Vec::new(),
            relay: None,
        }
    }

    /// Allows a group of system calls.
    pub fn allow(&mut self, calls: Calls) -> &mut Self {
        if !self.calls.contains(&calls) {
            self.calls.push(calls);
        }
        self
    }

    /// Allows access to a file, or to everything below a directory. A path that is missing or out
    /// of reach when the sandbox is entered stays denied.
    pub fn allow_path(&mut self, path: impl Into<PathBuf>, access: Access) -> &mut Self {
        self.paths.push((path.into(), access));
        self
    }

    /// Configures the sandbox for a process whose stubs (the child processes of `native-programs`)
    /// are supervised by another process. The stubs stay in this process's process group. If
    /// Landlock cannot confine signals, `kill` sends no signal, and instead writes its two `i32`
    /// arguments to `socket`.
    pub fn relay_signals(&mut self, socket: OwnedFd) -> &mut Self {
        self.relay = Some(socket);
        self
    }

    /// Confines all threads of this process, and its future children, permanently.
    ///
    /// Before Landlock version 8, every other thread is sent `SIGRTMAX` to make it confine itself.
    /// Those threads cannot send signals to the child processes of `native-programs` afterwards.
    ///
    /// # Errors
    ///
    /// If the host refuses Landlock or seccomp, or another thread cannot be reached. The process
    /// may then be confined in part.
    pub fn enter(self) -> io::Result<()> {
        self.apply(true)
    }

    /// Like [`enter`](Self::enter), but confines only the calling thread and the threads that it
    /// starts later. This does not need `/proc`.
    ///
    /// # Errors
    ///
    /// If the host refuses Landlock or seccomp.
    pub fn enter_thread(self) -> io::Result<()> {
        self.apply(false)
    }

    fn apply(self, to_all_threads: bool) -> io::Result<()> {
        rustix::thread::set_no_new_privs(true)?;
        self.landlock.restrict(&self.paths, to_all_threads)?;
        let is_supervised = self.relay.is_some();
        let relay = self.relay.filter(|_| self.landlock < Landlock::SIGNALS);
        let filter = syscalls::filter(&self.calls, is_supervised, relay.is_some());
        if let Some(socket) = relay {
            signals::relay_kill(socket)?;
        }
        match filter.install(if to_all_threads {
            libc::SECCOMP_FILTER_FLAG_TSYNC
        } else {
            0
        })? {
            0 => Ok(()),
            thread => Err(io::Error::other(format!(
                "thread {thread} has its own seccomp filter"
            ))),
        }
    }
}

/// Converts the return value of a libc function to a `Result`. A negative value becomes the error
/// in `errno`.
fn check_libc_result(result: impl Into<c_long>) -> io::Result<u64> {
    u64::try_from(result.into()).map_err(|_| io::Error::last_os_error())
}

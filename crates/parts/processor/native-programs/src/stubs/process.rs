//! Starts, signals and reaps the stub's process.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr;
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use rustix::io::fcntl_dupfd_cloexec;

/// A process, which is ended when this value is dropped.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) pid: libc::pid_t,
    has_ended: bool,
    /// The process's CPU-time clock ID, cached because obtaining it takes a system call.
    clock: OnceLock<libc::clockid_t>,
    /// The PID for use by other threads; cleared once the host may reuse it.
    shared_pid: Arc<Mutex<Option<libc::pid_t>>>,
}

/// A handle to a [`Process`] for other threads.
pub(crate) struct Remote {
    pid: Arc<Mutex<Option<libc::pid_t>>>,
    clock: Option<libc::clockid_t>,
}

impl Remote {
    /// Returns the process's user-mode CPU time, like [`Process::user_time`].
    pub(crate) fn user_time(&self) -> Duration {
        /// The bits of a CPU clock ID that select which kind of CPU time it measures.
        const KIND: libc::clockid_t = 3;
        const USER: libc::clockid_t = 1;
        let time = self
            .clock
            .and_then(|clock| read_clock(clock & !KIND | USER).ok());
        time.unwrap_or_default()
    }

    pub(crate) fn signal(&self, signal: i32) {
        let pid = self.pid.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(pid) = *pid {
            // SAFETY: the process cannot be reaped while the lock is held, so its PID is still
            // valid.
            unsafe { libc::kill(pid, signal) };
        }
    }
}

/// A descriptor number above all of a stub's file descriptors.
const FIRST_SPARE_FD: i32 = 64;

impl Process {
    /// Starts `program` with `files` as its file descriptors 0 and up. It gets its own process
    /// group, so that it receives no signals from a terminal.
    pub(crate) fn start(program: BorrowedFd<'_>, files: &[BorrowedFd<'_>]) -> io::Result<Self> {
        let path = CString::new(format!("/proc/self/fd/{}", program.as_raw_fd()))?;
        let name = c"user-stub";
        let mut arguments = [name.as_ptr().cast_mut(), ptr::null_mut()];
        let mut environment = [ptr::null_mut()];
        // Duplicates the files to high numbers, so that they cannot overwrite each other.
        let files: Result<Vec<_>, _> = (files.iter())
            .map(|file| fcntl_dupfd_cloexec(file, FIRST_SPARE_FD))
            .collect();
        let files = files?;
        let mut actions = Actions::new()?;
        for (number, file) in (0..).zip(&files) {
            actions.duplicate(file.as_raw_fd(), number)?;
        }
        let attributes = Attributes::new()?;
        let mut pid = 0;
        // SAFETY: all pointers are valid until the call returns; both lists end with a null
        // pointer.
        check_error_number(unsafe {
            libc::posix_spawn(
                &raw mut pid,
                path.as_ptr(),
                &raw const actions.0,
                &raw const attributes.0,
                arguments.as_mut_ptr(),
                environment.as_mut_ptr(),
            )
        })?;
        Ok(Self {
            pid,
            has_ended: false,
            clock: OnceLock::new(),
            shared_pid: Arc::new(Mutex::new(Some(pid))),
        })
    }

    /// Processor time used by the process.
    pub(crate) fn cpu_time(&self) -> io::Result<Duration> {
        read_clock(self.cpu_clock_id()?)
    }

    fn cpu_clock_id(&self) -> io::Result<libc::clockid_t> {
        if self.has_ended {
            return Err(io::Error::from_raw_os_error(libc::ESRCH));
        }
        if let Some(&clock) = self.clock.get() {
            return Ok(clock);
        }
        let mut clock = 0;
        // SAFETY: `clock` is written before the call returns.
        check_error_number(unsafe { libc::clock_getcpuclockid(self.pid, &raw mut clock) })?;
        Ok(*self.clock.get_or_init(|| clock))
    }

    /// The process's user-mode CPU time. Zero if the host does not report it.
    pub(crate) fn user_time(&self) -> Duration {
        self.remote().user_time()
    }

    pub(crate) fn remote(&self) -> Remote {
        Remote {
            pid: Arc::clone(&self.shared_pid),
            clock: self.cpu_clock_id().ok(),
        }
    }

    /// Sends the signal for the time limit.
    pub(crate) fn send_alarm(&self) {
        self.signal(libc::SIGALRM);
    }

    /// Returns a function with which any thread can send the time-limit signal.
    pub(crate) fn remote_alarm(&self) -> impl Fn() + Send + Sync + use<> {
        let pid = Arc::clone(&self.shared_pid);
        // Do nothing if the lock is taken. It is held only by a thread that is sending the same
        // signal, or that is reaping the stub.
        move || {
            if let Ok(Some(pid)) = pid.try_lock().as_deref() {
                // SAFETY: the process cannot be reaped while the lock is held, so its PID is still
                // valid.
                unsafe { libc::kill(*pid, libc::SIGALRM) };
            }
        }
    }

    fn signal(&self, signal: i32) {
        if !self.has_ended {
            // SAFETY: the process was started here and not waited for, so its id cannot have been
            // reused.
            unsafe { libc::kill(self.pid, signal) };
        }
    }

    /// Returns whether the process is known to have ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns how the process ended, if it has: its exit code, or 128 plus the signal.
    pub(crate) fn exit_code_if_ended(&mut self) -> Option<i32> {
        self.reap(libc::WNOHANG)
    }

    /// Kills and reaps the process. When this returns, the process no longer has any memory mapped.
    pub(crate) fn end(&mut self) {
        self.signal(libc::SIGKILL);
        while !self.has_ended && self.reap(0).is_none() {}
    }

    fn reap(&mut self, options: i32) -> Option<i32> {
        if self.has_ended {
            return None;
        }
        let mut shared_pid = (self.shared_pid.lock()).unwrap_or_else(PoisonError::into_inner);
        let mut status = 0;
        // SAFETY: `status` is written before the call returns.
        let waited = unsafe { libc::waitpid(self.pid, &raw mut status, options) };
        if waited == 0
            || waited < 0 && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted
        {
            return None;
        }
        // Treat an error as an exit too, because other code that waits for any child may have
        // reaped the process first.
        (self.has_ended, *shared_pid) = (true, None);
        Some(match libc::WIFEXITED(status) {
            true => libc::WEXITSTATUS(status),
            false => 128 + libc::WTERMSIG(status),
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.end();
    }
}

fn read_clock(clock: libc::clockid_t) -> io::Result<Duration> {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `time` is written before the call returns.
    match unsafe { libc::clock_gettime(clock, &raw mut time) } {
        0 => Ok(Duration::new(
            time.tv_sec.unsigned_abs(),
            time.tv_nsec.unsigned_abs() as u32,
        )),
        _ => Err(io::Error::last_os_error()),
    }
}

/// File operations that are carried out before the program starts.
struct Actions(libc::posix_spawn_file_actions_t);

impl Actions {
    fn new() -> io::Result<Self> {
        // SAFETY: plain data, which the next call initializes.
        let mut actions = Self(unsafe { std::mem::zeroed() });
        // SAFETY: the pointer is to a local object that nothing else refers to.
        check_error_number(unsafe { libc::posix_spawn_file_actions_init(&raw mut actions.0) })?;
        Ok(actions)
    }

    fn duplicate(&mut self, from: i32, to: i32) -> io::Result<()> {
        // SAFETY: `new` has initialized the file actions object.
        check_error_number(unsafe {
            libc::posix_spawn_file_actions_adddup2(&raw mut self.0, from, to)
        })
    }
}

impl Drop for Actions {
    fn drop(&mut self) {
        // SAFETY: `new` has initialized the file actions object, and it is not used any more.
        unsafe { libc::posix_spawn_file_actions_destroy(&raw mut self.0) };
    }
}

/// Spawn attributes that give the new process its own process group and an empty signal mask.
struct Attributes(libc::posix_spawnattr_t);

impl Attributes {
    fn new() -> io::Result<Self> {
        // SAFETY: all zeros is a valid value of this C struct, which the next call initializes.
        let mut attributes = Self(unsafe { std::mem::zeroed() });
        let all = &raw mut attributes.0;
        // SAFETY: the pointer is to a local object that nothing else refers to.
        check_error_number(unsafe { libc::posix_spawnattr_init(all) })?;
        let flags = libc::POSIX_SPAWN_SETPGROUP | libc::POSIX_SPAWN_SETSIGMASK;
        let flags = i16::try_from(flags).expect("the flags fit");
        // SAFETY: the attributes object is initialized. Its fields are still zero, so its process
        // group is 0, which requests a new group, and its signal mask is empty.
        check_error_number(unsafe { libc::posix_spawnattr_setflags(all, flags) })?;
        Ok(attributes)
    }
}

impl Drop for Attributes {
    fn drop(&mut self) {
        // SAFETY: `new` has initialized the attributes object, and it is not used any more.
        unsafe { libc::posix_spawnattr_destroy(&raw mut self.0) };
    }
}

fn check_error_number(error: i32) -> io::Result<()> {
    match error {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}

/// Returns whether the host's processor can make CPUID cause a signal in stubs. Otherwise, programs
/// see the host's features, and may use some that their kernel does not support.
///
/// For tests, `USER_STUBS_NO_CPUID_FAULT=1` in the environment imitates a host that cannot.
#[must_use]
pub fn hides_cpuid() -> bool {
    static HAS_FLAG: LazyLock<bool> = LazyLock::new(has_cpuid_fault);
    *HAS_FLAG
}

fn has_cpuid_fault() -> bool {
    if std::env::var_os("USER_STUBS_NO_CPUID_FAULT").is_some_and(|value| value == "1") {
        return false;
    }
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = text.lines().find(|line| line.starts_with("flags"));
    flags.is_some_and(|flags| {
        flags
            .split_ascii_whitespace()
            .any(|flag| flag == "cpuid_fault")
    })
}

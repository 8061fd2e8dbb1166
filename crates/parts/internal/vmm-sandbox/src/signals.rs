//! Signal handlers that stand in for features of newer versions of Landlock.

use std::collections::BTreeSet;
use std::ffi::{c_int, c_void};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI32, Ordering::SeqCst};
use std::time::{Duration, Instant};
use std::{fs, io, mem, process, ptr, thread};

use rustix::thread::{gettid, set_no_new_privs};

use crate::{check_libc_result, landlock};

type Handler = extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);

/// How long to wait for a thread to restrict itself. A thread that blocks the signal never
/// responds.
const THREAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes each other thread restrict itself, one at a time, including those that start meanwhile.
pub(crate) fn restrict_other_threads(ruleset: &OwnedFd) -> io::Result<()> {
    static RULESET: AtomicI32 = AtomicI32::new(-1);
    static RESTRICTED: AtomicI32 = AtomicI32::new(0);
    extern "C" fn on_signal(_: c_int, _: *mut libc::siginfo_t, _: *mut c_void) {
        if set_no_new_privs(true).is_ok()
            && landlock::restrict_self(RULESET.load(SeqCst), 0).is_ok()
        {
            RESTRICTED.store(gettid().as_raw_pid(), SeqCst);
        }
    }
    RULESET.store(ruleset.as_raw_fd(), SeqCst);
    set_handler(libc::SIGRTMAX(), on_signal)?;
    let mut done = BTreeSet::from([gettid().as_raw_pid()]);
    while let Some(&id) = (&list_thread_ids()? - &done).first() {
        let started = Instant::now();
        let mut exists = signal_thread(id, libc::SIGRTMAX())?;
        while exists && RESTRICTED.load(SeqCst) != id {
            if started.elapsed() > THREAD_TIMEOUT {
                return Err(io::Error::other(format!(
                    "thread {id} does not take SIGRTMAX"
                )));
            }
            thread::sleep(Duration::from_micros(50));
            exists = signal_thread(id, 0)?;
        }
        done.insert(id);
    }
    Ok(())
}

fn list_thread_ids() -> io::Result<BTreeSet<i32>> {
    let mut ids = BTreeSet::new();
    for entry in fs::read_dir("/proc/self/task")? {
        ids.extend(entry?.file_name().to_string_lossy().parse::<i32>());
    }
    match ids.contains(&gettid().as_raw_pid()) {
        true => Ok(ids),
        false => Err(io::Error::other("/proc belongs to another PID namespace")),
    }
}

/// Sends `signal` to a thread of this process. Returns `false` if the thread does not exist.
fn signal_thread(id: i32, signal: c_int) -> io::Result<bool> {
    // SAFETY: the call accesses no memory.
    match check_libc_result(unsafe { libc::syscall(libc::SYS_tgkill, process::id(), id, signal) }) {
        Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(false),
        result => result.map(|_| true),
    }
}

/// Installs a `SIGSYS` handler for the `kill` calls that the seccomp filter traps. The handler
/// writes their arguments to `socket`.
pub(crate) fn relay_kill(socket: OwnedFd) -> io::Result<()> {
    static SOCKET: OnceLock<OwnedFd> = OnceLock::new();
    extern "C" fn on_trap(_: c_int, _: *mut libc::siginfo_t, context: *mut c_void) {
        // SAFETY: the kernel passes this thread's context to an `SA_SIGINFO` handler.
        let registers = unsafe { &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext.gregs };
        let arguments = [libc::REG_RDI as usize, libc::REG_RSI as usize]
            .map(|index| (registers[index] as i32).to_ne_bytes());
        let is_sent = SOCKET
            .get()
            .is_some_and(|socket| rustix::io::write(socket, arguments.as_flattened()).is_ok());
        registers[libc::REG_RAX as usize] = if is_sent { 0 } else { (-libc::EPERM).into() };
    }
    SOCKET.get_or_init(|| socket);
    set_handler(libc::SIGSYS, on_trap)
}

fn set_handler(signal: c_int, handler: Handler) -> io::Result<()> {
    // SAFETY: all zeros is a valid value of this C structure.
    let mut action: libc::sigaction = unsafe { mem::zeroed() };
    action.sa_sigaction = handler as usize;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
    // SAFETY: both handlers of this module are async-signal-safe.
    check_libc_result(unsafe { libc::sigaction(signal, &raw const action, ptr::null_mut()) })
        .map(drop)
}

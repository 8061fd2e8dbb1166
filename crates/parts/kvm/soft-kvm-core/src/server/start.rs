//! Starts the broker as a separate process. The calling process keeps its ID, parent and terminal.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use rustix::process::{self, PTracer, Pid, Resource, WaitOptions};

use crate::server::broker::thread::Thread;
use crate::server::broker::{Broker, filter, redirect_to_null};
use crate::server::error::{Error, Result, check_libc_result};
use crate::server::protocol::{receive_reply, send_reply};

/// Makes `/dev/kvm` available to this process and its future descendants.
///
/// For each VM, the broker runs `/proc/self/exe LIBRARY vm`, which must call
/// [`serve_vm`](crate::server::serve_vm). The executable is normally the dynamic loader.
///
/// # Errors
///
/// If the host lacks a feature. The message names it, and a remedy.
///
/// # Safety
///
/// The process must have only one thread, because this function forks.
pub unsafe fn start_broker(library: &Path) -> io::Result<()> {
    start(library).map_err(|error| io::Error::other(error.to_string()))
}

fn start(library: &Path) -> Result<()> {
    let own = Thread(process::getpid().as_raw_pid());
    if !fs::read_link("/proc/self").is_ok_and(|link| link.as_os_str() == &*own.0.to_string()) {
        return Err(Error::Refused(
            "/proc does not show this process: mount it for this PID namespace".into(),
        ));
    }
    let (socket, other) = UnixStream::pair()?;
    // Test the filter in a child process first, because an installed filter cannot be removed.
    wait(fork(|| {
        send_reply(&other, &filter::probe().map(|()| 0), &[]);
        Ok(())
    })?);
    drop(other);
    let reply = |socket| receive_reply(socket, 0).map_err(|_| libc::ENOSYS)?.0;
    reply(&socket).map_err(|error| explain_filter_error(&error))?;

    let library = File::open(library)?;
    let (socket, other) = UnixStream::pair()?;
    // Fork twice, so that the broker is not a child of the launched program.
    wait(fork(|| {
        // Leave the terminal's process group, so that terminal signals do not reach the broker.
        // Stay in the same session, because the scheduler assigns CPU shares by session.
        process::setpgid(None, None)?;
        fork(|| supervise(own, other, library)).map(drop)
    })?);
    if let Some(broker) = Pid::from_raw(reply(&socket)? as i32) {
        // Ignore errors: the call fails on kernels without Yama, where it is unnecessary.
        let _ = process::set_ptracer(PTracer::ProcessID(broker));
    }
    (&socket).write_all(&[0])?;
    reply(&socket).map_err(|error| explain_ptrace_error(&error, own))?;
    let listener = filter::install().map_err(|error| explain_filter_error(&error))?;
    Ok(scm_rights::send(&socket, &[0], &[listener.as_fd()])?)
}

fn fork(child: impl FnOnce() -> Result<()>) -> Result<Pid> {
    // SAFETY: the caller of `start_broker` guarantees that there is no other thread.
    let pid = check_libc_result(unsafe { libc::fork() })?;
    Ok(Pid::from_raw(pid as i32).unwrap_or_else(|| {
        let result = child().inspect_err(|error| eprintln!("soft-kvm: broker: {error}"));
        // SAFETY: the call has no preconditions.
        unsafe { libc::_exit(result.is_err().into()) }
    }))
}

fn wait(child: Pid) {
    // Ignore errors: if `SIGCHLD` is ignored, `waitpid` waits for the child and then fails.
    let _ = process::waitpid(Some(child), WaitOptions::empty());
}

/// Forks the broker, and prints an error if the broker dies before `program` has exited.
fn supervise(program: Thread, socket: UnixStream, library: File) -> Result<()> {
    release_inherited_resources(&[socket.as_raw_fd(), library.as_raw_fd()])?;
    rustix::thread::set_name(c"soft-kvm")?;
    let (mut finished, mut finish) = io::pipe()?;
    fork(move || {
        rustix::thread::set_name(c"soft-kvm broker")?;
        send_reply(&socket, &Ok(std::process::id().into()), &[]);
        if (&socket).read(&mut [0])? == 1 {
            send_reply(&socket, &program.seize().map(|()| 0), &[]);
        }
        match scm_rights::receive(&socket, &mut [0])?.1.pop() {
            Some(listener) => Broker::new(listener, library, program, finish)?.serve(),
            None => Ok(finish.write_all(&[0])?),
        }
    })?;
    if finished.read(&mut [0])? == 0 {
        eprintln!("soft-kvm: the broker has died, so its programs were killed");
    }
    Ok(())
}

/// Releases the inherited descriptors, except `keep`, and the working directory. The broker may
/// outlive the program, and must not keep its pipes, locks or directory in use.
fn release_inherited_resources(keep: &[i32]) -> Result<()> {
    let entries = fs::read_dir("/proc/self/fd")?.flatten();
    let open: Vec<i32> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    for fd in open.into_iter().filter(|fd| *fd > 2 && !keep.contains(fd)) {
        // SAFETY: this forked process never returns to the owners of the descriptors.
        unsafe { libc::close(fd) };
    }
    [0, 1].into_iter().try_for_each(redirect_to_null)?;
    for (signal, action) in [
        (libc::SIGPIPE, libc::SIG_IGN),
        (libc::SIGTTOU, libc::SIG_IGN),
        (libc::SIGXFSZ, libc::SIG_IGN),
        (libc::SIGCHLD, libc::SIG_DFL),
        // Ignore termination signals. A service manager sends them to all processes, and the VMM
        // still needs the broker while it shuts down.
        (libc::SIGTERM, libc::SIG_IGN),
        (libc::SIGHUP, libc::SIG_IGN),
        (libc::SIGINT, libc::SIG_IGN),
    ] {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, action) };
    }
    let mut files = process::getrlimit(Resource::Nofile);
    files.current = files.maximum;
    process::setrlimit(Resource::Nofile, files)?;
    Ok(process::chdir("/")?)
}

fn explain_filter_error(error: &Error) -> Error {
    Error::Refused(match error.errno() {
        libc::EBUSY => "another seccomp listener supervises this process: start it outside that \
            supervisor; on WSL2, turn off mirrored networking"
            .into(),
        _ => format!(
            "seccomp user notification is unavailable ({error}): use Linux 5.9 or later, outside \
             gVisor, and allow the system call seccomp"
        ),
    })
}

fn explain_ptrace_error(error: &Error, own: Thread) -> Error {
    let scope = fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
    let is_traced = own
        .read_status_field("TracerPid", 0)
        .is_ok_and(|tracer| tracer != 0);
    Error::Refused(match scope.trim() {
        _ if is_traced => "a debugger traces this process: run it without one".into(),
        scope @ ("2" | "3") => format!("kernel.yama.ptrace_scope is {scope}: set it to 1"),
        _ => format!("ptrace is denied ({error}): allow it in the container's security profile"),
    })
}

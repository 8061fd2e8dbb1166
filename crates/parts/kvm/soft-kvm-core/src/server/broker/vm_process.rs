//! Starts, limits and ends the sandboxed process of a VM.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{self, Pid, PidfdFlags, Resource, Rlimit, Signal};
use rustix::thread::{sched_getaffinity, sched_setaffinity};
use zerocopy::IntoBytes;

use super::call::Call;
use super::report;
use super::thread::Thread;
use crate::server::error::{Error, Result};
use crate::server::protocol::{Request, receive_reply, send_request};

/// The time for which a VM's process may stall the broker before it is killed.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of bytes that a process may print.
const OUTPUT_MAX: u64 = 16 << 10;

/// Creates a socket pair: the broker's end, and the end for the VM's process.
pub(super) fn socket_pair() -> Result<(UnixStream, UnixStream)> {
    let (own, other) = UnixStream::pair()?;
    own.set_read_timeout(Some(TIMEOUT))?;
    own.set_write_timeout(Some(TIMEOUT))?;
    Ok((own, other))
}

/// The sandboxed process of a VM. Dropping this value kills the process and its stubs, which cannot
/// leave its process group.
#[derive(Debug)]
pub(super) struct VmProcess {
    pid: Pid,
    requests: UnixStream,
    replies: UnixStream,
    relays: Vec<(UnixStream, JoinHandle<()>)>,
}

impl VmProcess {
    pub(super) fn start(call: &Call<'_>, library: &File) -> Result<Self> {
        let (requests, input) = socket_pair()?;
        let (replies, reply_end) = socket_pair()?;
        let (output, errors) = UnixStream::pair()?;
        let settings = std::env::vars_os().filter(|(name, _)| {
            [
                "SOFT_KVM_NATIVE",
                "SOFTMETAL_CHECK_DATA_FLOW",
                "LD_LIBRARY_PATH",
            ]
            .iter()
            .chain(&crate::translations::VARIABLES)
            .any(|kept| name == kept)
        });
        // Execute a new program instead of only forking, so that the process has none of the
        // broker's memory. The library is passed as an open descriptor, because an upgrade may have
        // replaced the file at its path.
        let child = Command::new("/proc/self/exe")
            .arg0("soft-kvm")
            .args(["/proc/self/fd/1", "vm"])
            .env_clear()
            .envs(settings)
            .stdin(OwnedFd::from(input))
            .stdout(library.try_clone()?)
            .stderr(OwnedFd::from(errors))
            .process_group(0)
            .spawn()?;
        let (pid, vmm) = (Pid::from_child(&child), call.process);
        let mut process = Self {
            pid,
            requests,
            replies,
            relays: Vec::new(),
        };
        let (signals, other) = UnixStream::pair()?;
        process.spawn_relay(output, move |socket| relay_output(socket, vmm))?;
        process.spawn_relay(signals, move |socket| relay_signals(socket, pid))?;
        join_cgroups(call.thread, pid)?;
        copy_limits(call.thread, pid)?;
        // The second column has the effective IDs.
        let (uid, gid) = (
            call.thread.read_status_field("Uid", 1)? as u32,
            call.thread.read_status_field("Gid", 1)? as u32,
        );
        send_request(
            &process.requests,
            Request::Confine { uid, gid },
            &[],
            &[reply_end.as_fd(), other.as_fd()],
        )?;
        // Close our copy of the child's socket end, so that waiting for a reply ends if the child
        // dies.
        drop(reply_end);
        receive_reply(&process.replies, 0)?.0?;
        Ok(process)
    }

    fn spawn_relay(
        &mut self,
        socket: UnixStream,
        serve: impl FnOnce(&UnixStream) + Send + 'static,
    ) -> Result<()> {
        self.relays.push((
            socket.try_clone()?,
            thread::Builder::new().spawn(move || serve(&socket))?,
        ));
        Ok(())
    }

    pub(super) fn id(&self) -> i32 {
        self.pid.as_raw_pid()
    }

    /// Sends a request to the VM's process and waits for the reply. Returns the result and the
    /// reply's payload, which is at most as long as `payload`.
    pub(super) fn request(
        &self,
        request: Request,
        payload: &[u8],
        files: &[BorrowedFd<'_>],
    ) -> Result<(u64, Vec<u8>)> {
        send_request(&self.requests, request, payload, files)?;
        let (result, reply) = receive_reply(&self.replies, payload.len())?;
        Ok((result?, reply))
    }
}

impl Drop for VmProcess {
    fn drop(&mut self) {
        let _ = process::kill_process_group(self.pid, Signal::KILL);
        for (socket, thread) in self.relays.drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
            let _ = thread.join();
        }
    }
}

/// Prints the process's messages without control characters.
fn relay_output(socket: &UnixStream, vmm: Thread) {
    for line in BufReader::new(socket.take(OUTPUT_MAX))
        .lines()
        .map_while(|line| line.ok())
    {
        report(
            vmm,
            &line
                .trim_start_matches("soft-kvm: ")
                .replace(char::is_control, " "),
        );
    }
    let _ = socket.shutdown(Shutdown::Both);
}

/// Sends signals for a process that may not call `kill`, but only within its process group.
pub(crate) fn relay_signals(mut socket: &UnixStream, group: Pid) {
    let mut request = [0_i32; 2];
    while socket.read_exact(request.as_mut_bytes()).is_ok() {
        let [pid, signal] = request;
        if let Some((pid, signal)) = Pid::from_raw(pid.max(0)).zip(Signal::from_named_raw(signal))
            && let Ok(target) = process::pidfd_open(pid, PidfdFlags::empty())
            // SAFETY: the call has no preconditions.
            && unsafe { libc::getpgid(pid.as_raw_pid()) } == group.as_raw_pid()
        {
            let _ = process::pidfd_send_signal(target, signal);
        }
    }
}

fn join_cgroups(vmm: Thread, pid: Pid) -> Result<()> {
    // Treat a missing file as empty, because a kernel without cgroups has no `cgroup` files.
    let [own, wanted] = ["/proc/self/cgroup", &vmm.path("cgroup")]
        .map(|path| fs::read_to_string(path).unwrap_or_default());
    for line in wanted
        .lines()
        .filter(|line| !own.lines().any(|own| own == *line))
    {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, group) = fields.next().zip(fields.next()).ok_or(libc::EINVAL)?;
        let mount = match controllers {
            "" if fs::exists("/sys/fs/cgroup/unified")? => "unified",
            _ => controllers.trim_start_matches("name="),
        };
        let path = format!("/sys/fs/cgroup/{mount}{group}/cgroup.procs");
        fs::write(&path, pid.as_raw_pid().to_string()).map_err(|error| {
            Error::Refused(format!(
                "{path}: {error}: start the launcher in the VMM's cgroup"
            ))
        })?;
    }
    Ok(())
}

/// Applies the VMM's CPU affinity, priority and hard resource limits.
fn copy_limits(vmm: Thread, pid: Pid) -> Result<()> {
    /// The column of the hard limit in `/proc/PID/limits`. Unlike `prlimit`, reading that file
    /// needs no privilege.
    const HARD: usize = 47;
    let (source, target) = (Pid::from_raw(vmm.0), Some(pid));
    sched_setaffinity(target, &sched_getaffinity(source)?)?;
    process::setpriority_process(
        target,
        process::getpriority_process(source)?.max(process::getpriority_process(target)?),
    )?;
    let limits = fs::read_to_string(vmm.path("limits"))?;
    for resource in [
        Resource::Cpu,
        Resource::Fsize,
        Resource::Data,
        Resource::Nproc,
        Resource::Nofile,
        Resource::Memlock,
        Resource::As,
    ] {
        let line = limits.lines().nth(resource as usize + 1);
        if let Some(hard) =
            line.and_then(|line| line.get(HARD..)?.split(' ').next()?.parse::<u64>().ok())
        {
            let own = process::getrlimit(resource);
            let [current, maximum] =
                [own.current, own.maximum].map(|own| Some(own.map_or(hard, |own| own.min(hard))));
            process::prlimit(target, resource, Rlimit { current, maximum })?;
        }
    }
    Ok(())
}

//! The broker: one event loop that serves the intercepted system calls of all traced threads.

mod arguments;
mod call;
mod eventfds;
mod exits;
pub(crate) mod filter;
mod ioctls;
mod low_lines;
mod mapping_calls;
mod memory;
mod moved;
mod paths;
pub(crate) mod thread;
mod tracer;
mod vcpu;
mod vm;
pub(crate) mod vm_process;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, PipeWriter, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use call::{Call, Outcome};
use eventfds::Eventfds;
use memory::Vmm;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustix::process::{getpid, set_child_subreaper};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use thread::Thread;
use tracer::{Event, Tracer};
use vcpu::Vcpu;

use crate::server::error::{Error, Result, check_libc_result};

/// The broker's timer. Its first expiry parks the threads that are in `KVM_RUN`, and later ones
/// free closed VMs.
const TIMER: Itimerspec = Itimerspec {
    it_value: Timespec {
        tv_sec: 0,
        tv_nsec: 2_000_000,
    },
    it_interval: Timespec {
        tv_sec: 1,
        tv_nsec: 0,
    },
};

const CLEANUP_INTERVAL: Duration = Duration::from_millis(500);

/// The launched program has exited, and the broker has released its standard error.
static IS_DETACHED: AtomicBool = AtomicBool::new(false);

#[derive(Debug)]
pub(crate) struct Broker {
    tracer: Tracer,
    state: State,
    timer: OwnedFd,
    is_parking_due: bool,
    last_cleanup: Instant,
    program: Thread,
    /// Tells the supervisor that `program` has exited.
    finish: PipeWriter,
}

/// The broker's state that intercepted system calls read and modify.
#[derive(Debug)]
struct State {
    threads: BTreeMap<Thread, Tracee>,
    /// The processes that have created a VM, by main thread.
    vmms: BTreeMap<Thread, Vmm>,
    eventfds: Eventfds,
    library: File,
}

#[derive(Debug)]
struct Tracee {
    /// The main thread of the process to which this thread belongs.
    process: Thread,
    /// The thread's `fd` directory in `/proc`, which stays open after the first ioctl.
    descriptors: Option<File>,
}

impl State {
    fn vcpus(&mut self) -> impl Iterator<Item = &mut Vcpu> {
        self.vmms
            .values_mut()
            .flat_map(|vmm| &mut vmm.vms)
            .flat_map(|vm| &mut vm.vcpus)
    }

    fn dispatch(&mut self, call: &mut Call<'_>) -> Result<Outcome> {
        match call.number {
            libc::SYS_ioctl if call.arguments[1] as i32 != filter::UFFDIO_REGISTER => {
                self.ioctl(call)
            }
            libc::SYS_eventfd2 => self.eventfds.create(call, &self.threads),
            number if paths::CALLS.contains(&number) || paths::AT_CALLS.contains(&number) => {
                paths::serve(call)
            }
            _ => match self.vmms.get_mut(&call.process) {
                Some(vmm) => vmm.serve_mapping_call(call),
                None => Ok(Outcome::Pass),
            },
        }
    }
}

impl Broker {
    pub(crate) fn new(
        listener: OwnedFd,
        library: File,
        program: Thread,
        finish: PipeWriter,
    ) -> Result<Self> {
        // Become a subreaper, so that the broker reaps the stub processes of a killed VM.
        set_child_subreaper(Some(getpid()))?;
        let first = Tracee {
            process: program,
            descriptors: None,
        };
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        timerfd_settime(&timer, TimerfdTimerFlags::empty(), &TIMER)?;
        Ok(Self {
            tracer: Tracer::new(listener)?,
            state: State {
                threads: [(program, first)].into(),
                vmms: BTreeMap::new(),
                eventfds: Eventfds::default(),
                library,
            },
            timer,
            is_parking_due: true,
            last_cleanup: Instant::now(),
            program,
            finish,
        })
    }

    /// Returns when all traced threads and all VMs have ended.
    pub(crate) fn serve(mut self) -> Result<()> {
        while self.tracer.is_active() {
            while let Some((thread, event)) = self.tracer.next_event() {
                // Ignore ptrace errors. They mean that the thread was killed, and its exit event
                // will follow.
                let _ = self.handle(thread, event);
            }
            self.poll()?;
        }
        Ok(())
    }

    fn poll(&mut self) -> Result<()> {
        let own = [&self.tracer.signals, &self.timer];
        let mut files: Vec<_> = own.map(|file| PollFd::new(file, PollFlags::IN)).into();
        files.extend(
            self.state
                .vcpus()
                .map(|vcpu| PollFd::new(&vcpu.replies, PollFlags::IN)),
        );
        if self.tracer.is_active() {
            retry_on_intr(|| poll(&mut files, None))?;
        }
        let ready: Vec<_> = files
            .iter()
            .map(|file| !file.revents().is_empty())
            .collect();
        let mut has_reply = ready[2..].iter();
        let mut failures = Vec::new();
        for (&process, vmm) in &mut self.state.vmms {
            for vcpu in vmm.vms.iter_mut().flat_map(|vm| &mut vm.vcpus) {
                if has_reply.next() == Some(&true)
                    && let Err(error) = vcpu.complete_run(&mut self.tracer)
                {
                    failures.push((process, error));
                }
            }
        }
        for (process, error) in failures {
            self.kill_vmm_if_fatal(process, &error);
        }
        if ready[1] {
            self.on_timer()?;
        }
        if ready[0] {
            self.tracer.collect_events();
        }
        Ok(())
    }

    fn on_timer(&mut self) -> Result<()> {
        rustix::io::read(&self.timer, &mut [0; 8])?;
        self.is_parking_due = false;
        self.state.vcpus().for_each(Vcpu::park);
        if self.last_cleanup.elapsed() > CLEANUP_INTERVAL {
            self.last_cleanup = Instant::now();
            self.state.vmms.values_mut().for_each(Vmm::free_closed_vms);
        }
        Ok(())
    }

    fn handle(&mut self, thread: Thread, event: Event) -> Result<()> {
        if let Event::Exit(signal) = event {
            return self.on_exit(thread, signal);
        }
        let Some(process) = self.state.threads.get(&thread).map(|known| known.process) else {
            return self.on_new_thread(thread, event);
        };
        match event {
            Event::Seccomp => return self.on_call(thread, process),
            Event::Syscall => {
                let parked = self.state.vcpus().find(|vcpu| vcpu.is_run_by(thread));
                if let Some(result) = parked.map(Vcpu::interrupt) {
                    return result.inspect_err(|error| self.kill_vmm_if_fatal(process, error));
                }
            }
            Event::Fork => {
                // Keep the parent stopped until the child has its own copy of guest memory.
                let child = thread.event_thread()?;
                if self.state.vmms.contains_key(&process)
                    && !self.state.threads.contains_key(&child)
                    && let Ok(first) = self.tracer.wait_for(child)
                {
                    let _ = self.on_new_thread(child, first);
                }
            }
            Event::Exec => {
                self.state.vmms.remove(&process);
                self.state.threads.remove(&thread.event_thread()?);
                self.state.threads.insert(
                    thread,
                    Tracee {
                        process,
                        descriptors: None,
                    },
                );
            }
            _ => {}
        }
        event.resume(thread)
    }

    /// Starts tracking a new thread or process at its first ptrace stop.
    fn on_new_thread(&mut self, thread: Thread, event: Event) -> Result<()> {
        let process = Thread(
            thread
                .read_status_field("Tgid", 0)
                .map_or(thread.0, |id| id as i32),
        );
        self.state.threads.insert(
            thread,
            Tracee {
                process,
                descriptors: None,
            },
        );
        let parent = (process == thread && !self.state.vmms.is_empty())
            .then(|| thread.read_status_field("PPid", 0));
        let Some(vmm) = parent.and_then(|id| self.state.vmms.get(&Thread(id.ok()? as i32))) else {
            return event.resume(thread);
        };
        let mut call = Call::at_fork_return(&mut self.tracer, thread)?;
        let result = moved::copy_for_child(&mut call, &vmm.moved);
        match result {
            Ok(()) if call.has_injected() => call.finish(&Ok(0)),
            Ok(()) => event.resume(thread),
            Err(error) => {
                kill(
                    process,
                    &format!("cannot copy guest memory for fork: {error}"),
                );
                Ok(())
            }
        }
    }

    fn on_call(&mut self, thread: Thread, process: Thread) -> Result<()> {
        let Some(mut call) = Call::at_seccomp_stop(&mut self.tracer, thread, process)? else {
            // The stop came from the program's own seccomp filter, which returned
            // `SECCOMP_RET_TRACE`. Fail the call with `ENOSYS`, as the kernel does when there is no
            // tracer.
            return thread.return_from_call(&Err(libc::ENOSYS.into()));
        };
        match self.state.dispatch(&mut call) {
            Ok(Outcome::Pass) => thread.resume(libc::PTRACE_CONT, 0),
            Ok(Outcome::Return(value)) => call.finish(&Ok(value)),
            Ok(Outcome::Running) => {
                if !std::mem::replace(&mut self.is_parking_due, true) {
                    timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &TIMER)?;
                }
                Ok(())
            }
            Err(error @ Error::Fatal(_)) => {
                self.kill_vmm_if_fatal(process, &error);
                Ok(())
            }
            Err(error) => {
                if let Error::Refused(text) = &error {
                    report(process, text);
                }
                call.finish(&Err(error))
            }
        }
    }

    fn on_exit(&mut self, thread: Thread, signal: Option<i32>) -> Result<()> {
        self.state.threads.remove(&thread);
        if let Some((mut vmm, signal)) = self.state.vmms.remove(&thread).zip(signal)
            && vmm.vms.pop().is_some()
        {
            report(
                thread,
                &format!("signal {signal} has killed the VMM, so its VM was stopped"),
            );
        }
        let owner = self
            .state
            .vmms
            .iter()
            .find(|(_, vmm)| vmm.vms.iter().any(|vm| vm.process.id() == thread.0));
        if let Some((&owner, _)) = owner {
            self.kill_vmm_if_fatal(owner, &Error::Fatal("the VM's process has died".into()));
        }
        if thread == self.program && !IS_DETACHED.swap(true, Ordering::Relaxed) {
            redirect_to_null(2)?;
            self.finish.write_all(&[0])?;
        }
        Ok(())
    }

    /// Ends a VMM and its VMs if `error` is fatal.
    fn kill_vmm_if_fatal(&mut self, process: Thread, error: &Error) {
        if let Error::Fatal(text) = error
            && self.state.vmms.remove(&process).is_some()
        {
            kill(process, text);
        }
    }
}

fn kill(process: Thread, reason: &str) {
    report(process, &format!("{reason}; killing process {}", process.0));
    // SAFETY: the call has no preconditions.
    unsafe { libc::kill(process.0, libc::SIGKILL) };
}

/// Prints to the launcher's standard error, or to that of `process` if it runs as a daemon.
fn report(process: Thread, text: &str) {
    let line = format!("soft-kvm: {text}\n");
    if !IS_DETACHED.load(Ordering::Relaxed) {
        let _ = io::stderr().write_all(line.as_bytes());
    } else if let Ok(file) = process.duplicate_fd(2) {
        let _ = File::from(file).write_all(line.as_bytes());
    }
}

pub(crate) fn redirect_to_null(standard_stream: i32) -> Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    // SAFETY: the standard stream stays open.
    check_libc_result(unsafe { libc::dup2(null.as_raw_fd(), standard_stream) }).map(drop)
}

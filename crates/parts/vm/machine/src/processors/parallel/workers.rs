//! The AP threads. The BSP runs on the caller's thread.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle, Thread};
use std::{fmt, io};

use native_programs::{Counters, NativePrograms};

use super::{RunState, Vcpu};
use crate::dbt::NativeConfig;
use crate::stop::Stop;

/// AP threads. They persist between runs, because native execution is bound to the thread that
/// started it.
pub(crate) struct Workers {
    all: Vec<Worker>,
    config: Option<Arc<NativeConfig>>,
    /// The BSP's native execution state.
    direct: Option<NativePrograms>,
    /// Native execution counters of all vCPUs, as of the end of the last run.
    counters: Counters,
}

struct Worker {
    /// Set to `None` to make the thread exit.
    commands: Option<Sender<Command>>,
    replies: Receiver<Result<Counters, Box<dyn Any + Send>>>,
    thread: Option<JoinHandle<()>>,
}

/// A request to run one vCPU.
struct Command {
    shared: *const RunState,
    number: usize,
    processor: *mut Vcpu,
    /// Native execution settings, if enabled.
    config: Option<Arc<NativeConfig>>,
}

// SAFETY: `Workers::run` waits for every reply before its borrows of the vCPUs and the run state
// end. Each vCPU goes to exactly one thread.
unsafe impl Send for Command {}

impl Workers {
    /// Spawns the AP threads for a machine with `processors` vCPUs.
    ///
    /// # Errors
    ///
    /// If a thread cannot be spawned.
    pub(crate) fn new(processors: usize) -> io::Result<Self> {
        let all: io::Result<Vec<_>> = (1..processors).map(Worker::new).collect();
        Ok(Self {
            all: all?,
            config: None,
            direct: None,
            counters: Counters::default(),
        })
    }

    /// Enables native execution with `config`. `first` is the BSP's instance.
    pub(crate) fn run_natively(&mut self, config: NativeConfig, first: NativePrograms) {
        (self.config, self.direct) = (Some(Arc::new(config)), Some(first));
    }

    /// Ends all native programs: the guest was replaced, or restored to an earlier state.
    pub(crate) fn reset_native_execution(&mut self) {
        // Workers compare the `Arc` by address, so a new one makes them reset their state.
        self.config = self
            .config
            .as_deref()
            .map(|config| Arc::new(config.clone()));
        if let Some(direct) = &mut self.direct {
            direct.forget_all();
        }
    }

    /// Native execution counters of all vCPUs, if it is enabled.
    pub(crate) fn counters(&self) -> Option<&Counters> {
        self.direct.as_ref().map(|_| &self.counters)
    }

    pub(super) fn threads(&self) -> impl Iterator<Item = Thread> {
        let threads = self.all.iter().filter_map(|worker| worker.thread.as_ref());
        threads.map(|thread| thread.thread().clone())
    }

    /// Runs all vCPUs until the run is over.
    pub(super) fn run_all_vcpus(&mut self, shared: &RunState, processors: &mut [Vcpu]) {
        let (first, others) = processors.split_first_mut().expect("a machine has one");
        for (number, (worker, processor)) in (1..).zip(self.all.iter().zip(others)) {
            let command = Command {
                shared,
                number,
                processor,
                config: self.config.clone(),
            };
            if let Some(commands) = &worker.commands {
                commands.send(command).expect("a worker waits for commands");
            }
        }
        let direct = self.direct.as_mut();
        let mut ended = catch_unwind(AssertUnwindSafe(|| shared.run_vcpu_loop(0, first, direct)));
        if ended.is_err() {
            shared.end_run(Stop::TimeLimit);
        }
        self.counters = counters(self.direct.as_ref());
        for worker in &self.all {
            let reply = worker
                .replies
                .recv()
                .expect("a worker replies to each command");
            let counted = reply.map(|counters| self.counters += &counters);
            ended = ended.and(counted);
        }
        if let Err(panic) = ended {
            resume_unwind(panic);
        }
    }
}

impl Worker {
    fn new(number: usize) -> io::Result<Self> {
        let (commands, receiver) = mpsc::channel::<Command>();
        let (reply, replies) = mpsc::channel();
        let work = move || {
            x86_dbt::vmm::grow_thread_heap();
            let mut direct = None;
            let mut current_config: Option<Arc<NativeConfig>> = None;
            for command in receiver {
                let is_known = match (&command.config, &current_config) {
                    (Some(config), Some(known)) => Arc::ptr_eq(config, known),
                    (config, known) => config.is_none() && known.is_none(),
                };
                if !is_known {
                    current_config.clone_from(&command.config);
                    direct = current_config
                        .as_ref()
                        .and_then(|config| config.create_for_vcpu(false).ok());
                }
                let result = catch_unwind(AssertUnwindSafe(|| command.run_vcpu(direct.as_mut())));
                let result = result.map(|()| counters(direct.as_ref()));
                if reply.send(result).is_err() {
                    break;
                }
            }
        };
        let name = format!("processor {number}");
        Ok(Self {
            commands: Some(commands),
            replies,
            thread: Some(thread::Builder::new().name(name).spawn(work)?),
        })
    }
}

fn counters(direct: Option<&NativePrograms>) -> Counters {
    let counters = direct.map(NativePrograms::counters);
    counters.cloned().unwrap_or_default()
}

impl Command {
    fn run_vcpu(self, direct: Option<&mut NativePrograms>) {
        // SAFETY: the run state lives until this command has been replied to.
        let shared = unsafe { &*self.shared };
        // SAFETY: the vCPU also lives until the reply, and only this thread accesses it until then.
        let processor = unsafe { &mut *self.processor };
        let run = AssertUnwindSafe(|| shared.run_vcpu_loop(self.number, processor, direct));
        if let Err(panic) = catch_unwind(run) {
            // End the run before propagating the panic, so that the other vCPUs do not wait for
            // this one.
            shared.end_run(Stop::TimeLimit);
            resume_unwind(panic);
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        for worker in &mut self.all {
            worker.commands = None;
            if let Some(thread) = worker.thread.take() {
                // Any panic was already forwarded in a reply.
                let _ = thread.join();
            }
        }
    }
}

impl fmt::Debug for Workers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let threads = self.all.len();
        f.debug_struct("Workers")
            .field("threads", &threads)
            .finish_non_exhaustive()
    }
}

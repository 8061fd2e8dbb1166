//! The first process: it runs the devices and the first vCPUs, and it starts and ends the guest.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use machine::boot::StartState;
use machine::devices::Waiting;
use machine::kernel::Ram;
use machine::{Machine, Outcome};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::code::SharedCode;
use crate::cost::Cost;
use crate::link::{Link, Message};
use crate::memory::{ExpectsEnd, Memory, Size};
use crate::platform::{HostClock, LocalDevices};
use crate::vcpu::{SliceOutcome, Vcpu};

/// Configuration of the machine, and its distribution over processes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    pub(crate) processors: u8,
    /// Number of processes: 1 or 2.
    pub(crate) processes: u8,
    pub(crate) size: Size,
    /// Interpret all code, without translation.
    pub(crate) interpret: bool,
}

/// The configuration for the second process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) processors: u8,
    /// Number of the first vCPU that the second process runs.
    pub(crate) first: u8,
    pub(crate) size: Size,
    pub(crate) interpret: bool,
    pub(crate) clock: HostClock,
    pub(crate) folder: std::path::PathBuf,
}

/// The machine, as the first process sees it.
pub(crate) struct Home {
    machine: Machine,
    vcpus: Vec<Vcpu>,
    other: Option<Other>,
    clock: HostClock,
    accesses: u64,
    /// Dropped last, because the machine uses it.
    memory: Memory,
}

/// The second process, as the first one sees it.
struct Other {
    /// Dropped first, so that the second process does not see the link close.
    process: Process,
    link: Link,
    code: SharedCode,
    /// The interrupts pending for the second process's vCPUs, as last reported to it.
    told: Vec<(u8, Waiting)>,
    _folder: TempDir,
}

/// The child process. It is killed at the latest when this value is dropped.
struct Process {
    child: Child,
    expects_end: ExpectsEnd,
}

impl Drop for Process {
    fn drop(&mut self) {
        self.expects_end.store(true, SeqCst);
        // Both calls fail if the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Home {
    /// Creates a machine with a guest that `load` writes into its memory.
    pub(crate) fn start(
        setup: Setup,
        console: impl Write + Send + 'static,
        load: impl FnOnce(&Ram) -> Result<StartState>,
    ) -> Result<Self> {
        let Setup {
            processors,
            processes,
            size,
            interpret,
        } = setup;
        ensure!(
            processors >= processes,
            "{processes} processes need at least {processes} processors"
        );
        let clock = HostClock::start();
        let first = processors.div_ceil(processes);
        let (memory, started) = if processes == 1 {
            (Memory::alone(size)?, None)
        } else {
            let folder = tempfile::tempdir().context("cannot make a folder for sockets")?;
            let job = Job {
                processors,
                first,
                size,
                interpret,
                clock,
                folder: folder.path().into(),
            };
            let (process, link) = start_other(&job)?;
            let expects_end = Arc::clone(&process.expects_end);
            let memory = Memory::shared(size, 0, folder.path(), expects_end)?;
            (memory, Some((process, link, folder)))
        };
        let start = load(memory.ram())?;
        let mut machine = Machine::loaded(memory.ram().clone(), start)
            .processors(processors)
            .console(console)
            .build()?;
        let (engine, board) = machine.parts_mut();
        // Time is the host's, so I/O port accesses do not advance it.
        board.set_port_time(0);
        if interpret {
            engine.set_translation(None);
        }
        let code = SharedCode::new(engine.processor().ram());
        let other = started.map(|(process, link, folder)| Other {
            link,
            code,
            told: (first..processors)
                .map(|n| (n, Waiting::default()))
                .collect(),
            process,
            _folder: folder,
        });
        Ok(Self {
            machine,
            vcpus: (0..first).map(Vcpu::new).collect(),
            other,
            clock,
            accesses: 0,
            memory,
        })
    }

    /// Runs the guest until it stops the machine.
    fn run(&mut self, limit: Duration) -> Result<Outcome> {
        let end = Instant::now() + limit;
        loop {
            while let Some(message) = self.poll()? {
                self.take(&message)?;
            }
            let mut best = SliceOutcome::Halted;
            for vcpu in 0..self.vcpus.len() {
                best = best.max(self.turn(vcpu)?);
                self.tell_code()?;
                self.notify()?;
            }
            if let Some(outcome) = self.machine.board().outcome() {
                return Ok(outcome);
            }
            ensure!(Instant::now() < end, "the guest has not ended in {limit:?}");
            match best {
                SliceOutcome::Halted => self.sleep()?,
                SliceOutcome::Paused => thread::yield_now(),
                SliceOutcome::Runnable => {}
                SliceOutcome::Shutdown => bail!("a triple fault"),
            }
        }
    }

    fn turn(&mut self, vcpu: usize) -> Result<SliceOutcome> {
        let vcpu = &mut self.vcpus[vcpu];
        let processor = usize::from(vcpu.number);
        let (engine, board) = self.machine.parts_mut();
        let cpu = engine.all_processors().nth(processor);
        let cpu = cpu.context("there is no such processor")?;
        while let Some(signal) = board.take_signal(processor) {
            vcpu.take(cpu, signal);
        }
        let mut near = LocalDevices {
            board,
            processor,
            clock: self.clock,
        };
        near.bring_to_now();
        if !vcpu.is_awake(near.board.waiting(processor)) {
            return Ok(SliceOutcome::Halted);
        }
        Ok(vcpu.run(cpu, &mut near))
    }

    fn poll(&mut self) -> Result<Option<Message>> {
        match &mut self.other {
            Some(other) => other.link.poll(),
            None => Ok(None),
        }
    }

    /// Handles requests of the second process. No vCPU of this process is in the middle of a run.
    fn take(&mut self, message: &Message) -> Result<()> {
        let Some(other) = &mut self.other else {
            return Ok(());
        };
        if other.code.hear(message, &mut other.link)? {
            return Ok(());
        }
        let (processor, access) = match *message {
            Message::Ask { processor, access } => (processor, access),
            Message::Shutdown => bail!("a triple fault"),
            _ => bail!("an unexpected message for the devices: {message:?}"),
        };
        let told = other.told.iter_mut().find(|(own, _)| *own == processor);
        let (_, told) = told.context("an access by a processor of another process")?;
        self.accesses += 1;
        let processor = processor.into();
        let mut near = LocalDevices {
            board: self.machine.board_mut(),
            processor,
            clock: self.clock,
        };
        let value = near.access(access);
        let waiting = self.machine.board().waiting(processor);
        *told = waiting;
        other.link.send(&Message::Answer { value, waiting })?;
        self.notify()
    }

    /// Tells the second process which code the last run found or wrote, before any other message.
    fn tell_code(&mut self) -> Result<()> {
        if let Some(Other { link, code, .. }) = &mut self.other {
            code.tell(link)?;
        }
        while let Some(other) = self.other.as_mut().filter(|other| other.code.is_waiting()) {
            let message = other.link.wait()?;
            self.take(&message)?;
        }
        Ok(())
    }

    /// Tells the second process about new interrupts for its vCPUs.
    fn notify(&mut self) -> Result<()> {
        let Some(Other { link, told, .. }) = &mut self.other else {
            return Ok(());
        };
        for (processor, told) in told {
            let processor = *processor;
            let board = self.machine.board_mut();
            while let Some(signal) = board.take_signal(processor.into()) {
                link.send(&Message::Signal { processor, signal })?;
            }
            let waiting = board.waiting(processor.into());
            if *told != waiting {
                *told = waiting;
                link.send(&Message::Waiting { processor, waiting })?;
            }
        }
        Ok(())
    }

    /// Waits for the next deadline of a device, or for a message.
    fn sleep(&mut self) -> Result<()> {
        let deadline = self.machine.board().next_deadline().unwrap_or(u64::MAX);
        let wait = deadline.saturating_sub(self.clock.now());
        let wait = Duration::from_nanos(wait).min(NAP);
        match &self.other {
            None => thread::sleep(wait),
            Some(other) => {
                let wait = Timespec::try_from(wait)?;
                let mut wanted = [PollFd::new(&other.link.stream, PollFlags::IN)];
                match poll(&mut wanted, Some(&wait)) {
                    Ok(_) | Err(rustix::io::Errno::INTR) => {}
                    Err(error) => return Err(error).context("cannot wait for the other process"),
                }
            }
        }
        let processor = 0;
        let (board, clock) = (self.machine.board_mut(), self.clock);
        LocalDevices {
            board,
            processor,
            clock,
        }
        .bring_to_now();
        self.notify()
    }

    /// The cost of the guest in this process so far.
    fn cost(&mut self) -> Cost {
        let mut cost = Cost {
            accesses: self.accesses,
            code: self.other.as_ref().map_or(0, |other| other.code.told),
            ..Cost::default()
        };
        cost.add_statistics(&self.memory.statistics());
        cost.add_processors(self.machine.parts_mut().0.all_processors());
        cost
    }

    /// Runs the guest until it powers off, and calls `look` with its memory. Returns the cost.
    pub(crate) fn run_to_end<T>(
        mut self,
        limit: Duration,
        look: impl FnOnce(&Ram) -> Result<T>,
    ) -> Result<(T, Cost)> {
        let before = self.cost();
        let outcome = self.run(limit)?;
        ensure!(
            outcome == Outcome::PowerOff,
            "the guest ended with {outcome:?}"
        );
        let seen = look(self.memory.ram())?;
        Ok((seen, self.end()?.minus(before)))
    }

    /// Ends the second process, and returns the total cost.
    fn end(mut self) -> Result<Cost> {
        let mut cost = self.cost();
        if let Some(other) = &mut self.other {
            other.link.send(&Message::End)?;
        }
        while let Some(other) = &mut self.other {
            match other.link.wait()? {
                Message::Cost(others) => {
                    cost = cost.plus(others);
                    break;
                }
                message => self.take(&message)?,
            }
        }
        let Self {
            machine,
            other,
            memory,
            ..
        } = self;
        drop(machine);
        memory.leave()?;
        if let Some(mut other) = other {
            let status = other.process.child.wait()?;
            ensure!(status.success(), "the other process ended with {status}");
        }
        Ok(cost)
    }
}

/// Starts this program again, with a socket as its standard input.
fn start_other(job: &Job) -> Result<(Process, Link)> {
    let (near, far) = UnixStream::pair().context("no socket")?;
    let program = std::env::current_exe().context("cannot find this program")?;
    let child = Command::new(program)
        .args(["other", &serde_json::to_string(job)?])
        .stdin(OwnedFd::from(far))
        .spawn();
    let child = child.context("cannot start a process")?;
    let expects_end = ExpectsEnd::default();
    Ok((Process { child, expects_end }, Link::new(near)))
}

/// The longest sleep before the time limit is checked again.
const NAP: Duration = Duration::from_millis(50);

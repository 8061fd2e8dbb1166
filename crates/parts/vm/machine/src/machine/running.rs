//! Running a machine on a background thread.

use std::fmt;
use std::io;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread;
use std::time::Duration;

use guest_boot::kernel::Ram;

use super::output::ConsoleLog;
use super::{Machine, Reason, Unfinished};
use crate::dbt::DbtEngine;
use crate::engine::MachineEngine;
use crate::stop::Stop;

/// A handle to a machine on a background thread.
///
/// vCPUs must stay on the thread that created them, so the machine is built there. It is paused
/// until [`run`](Self::run), and [`with`](Self::with) accesses it at an instruction boundary. The
/// machine outlives its guest. Dropping the handle destroys it within a few milliseconds, or once a
/// page that it is blocked on arrives.
///
/// ```
/// use std::time::Duration;
///
/// use machine::engines::IdleTime;
/// use machine::{BuildError, Machine, Running, greeting};
///
/// let running = Running::new(|| -> Result<_, BuildError> {
///     Machine::builder(greeting("hello; bye")).time(IdleTime::WithHost).build()
/// })?;
/// running.run();
/// running.wait_for("hello", Duration::from_secs(60))?;
/// let state = running.with(|machine| machine.save())??;
/// assert_eq!(state.engine(), Some("dbt"));
/// running.wait()?;
/// assert_eq!(running.console(), "hello; bye");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Running<E = DbtEngine> {
    commands: Sender<Command<E>>,
    ram: Ram,
    output: ConsoleLog,
}

/// An error from a machine on a background thread.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RunningError {
    /// The machine's thread panicked.
    #[error("the machine's thread has panicked")]
    Gone,
    /// The engine failed with this message.
    #[error("{0}")]
    Engine(String),
}

/// A closure to execute on the machine's thread.
type Command<E> = Box<dyn FnOnce(&mut Runner<E>) + Send>;

/// The state owned by the machine's thread.
struct Runner<E> {
    machine: Machine<E>,
    is_running: bool,
    end: Option<Result<Stop, RunningError>>,
    /// Callers blocked in [`Running::wait`].
    waiting: Vec<Sender<Result<Stop, RunningError>>>,
}

impl<E: MachineEngine + 'static> Running<E> {
    /// Spawns a thread and calls `build` on it. The machine starts paused.
    ///
    /// # Errors
    ///
    /// If `build` fails or the thread cannot be spawned.
    pub fn new<X: From<io::Error> + Send + 'static>(
        build: impl FnOnce() -> Result<Machine<E>, X> + Send + 'static,
    ) -> Result<Self, X> {
        let (commands, receiver) = mpsc::channel();
        let (built, is_built) = mpsc::channel();
        let work = move || match build() {
            Ok(machine) => {
                let _ = built.send(Ok((machine.ram.clone(), machine.output.clone())));
                Runner::new(machine).serve(&receiver);
            }
            Err(error) => drop(built.send(Err(error))),
        };
        thread::Builder::new().name("machine".into()).spawn(work)?;
        let built = is_built.recv();
        let (ram, output) = built.map_err(|_| io::Error::other(RunningError::Gone))??;
        Ok(Self {
            commands,
            ram,
            output,
        })
    }

    /// Lets the guest run until it terminates or is [paused](Self::pause).
    pub fn run(&self) {
        self.send_command(|runner| runner.is_running = true);
    }

    /// Stops the guest between two instructions. It has stopped when this returns.
    ///
    /// # Errors
    ///
    /// If the machine's thread panicked.
    pub fn pause(&self) -> Result<(), RunningError> {
        self.call(|runner| runner.is_running = false)
    }

    /// Calls `action` on the machine's thread while the guest is paused, and returns its result.
    ///
    /// # Errors
    ///
    /// If the machine's thread panicked.
    pub fn with<T: Send + 'static>(
        &self,
        action: impl FnOnce(&mut Machine<E>) -> T + Send + 'static,
    ) -> Result<T, RunningError> {
        self.call(|runner| {
            let reply = action(&mut runner.machine);
            // Clear the recorded end of the run if `action` has revived a terminated guest by
            // restoring it.
            if runner.machine.ended.is_none() && runner.machine.failure.is_none() {
                runner.end = None;
                runner.machine.output.set_end(None);
            }
            reply
        })
    }

    /// Blocks until the guest terminates, and returns the reason.
    ///
    /// # Errors
    ///
    /// If the engine fails or the machine's thread panicked.
    pub fn wait(&self) -> Result<Stop, RunningError> {
        let (end, ended) = mpsc::channel();
        self.send_command(|runner| match &runner.end {
            Some(known) => drop(end.send(known.clone())),
            None => runner.waiting.push(end),
        });
        ended.recv().unwrap_or(Err(RunningError::Gone))
    }

    /// Waits until the guest has printed `text`, for `limit` at most.
    ///
    /// # Errors
    ///
    /// If the guest terminates or the time limit expires first. The error includes the last console
    /// lines.
    pub fn wait_for(&self, text: &str, limit: Duration) -> Result<(), Unfinished> {
        let waited = self.output.wait_for(text, limit);
        waited.map_err(|reason| self.output.unfinished_error(text, reason))
    }

    /// The serial console's output. Output before the last 64 MiB may have been dropped.
    #[must_use]
    pub fn console(&self) -> String {
        self.output.text()
    }

    /// Returns the guest's memory. A running guest may modify it concurrently.
    #[must_use]
    pub fn ram(&self) -> &Ram {
        &self.ram
    }

    fn send_command(&self, command: impl FnOnce(&mut Runner<E>) + Send + 'static) {
        // If the thread has exited, the caller sees its reply channel close.
        let _ = self.commands.send(Box::new(command));
    }

    fn call<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Runner<E>) -> T + Send + 'static,
    ) -> Result<T, RunningError> {
        let (reply, reply_receiver) = mpsc::channel();
        self.send_command(move |runner| drop(reply.send(request(runner))));
        reply_receiver.recv().map_err(|_| RunningError::Gone)
    }
}

impl<E: MachineEngine> Runner<E> {
    fn new(machine: Machine<E>) -> Self {
        Self {
            machine,
            is_running: false,
            end: None,
            waiting: Vec::new(),
        }
    }

    /// Executes commands, and runs the guest in between, until the channel is closed.
    fn serve(mut self, commands: &Receiver<Command<E>>) {
        loop {
            let command = if self.is_running && self.end.is_none() {
                match commands.try_recv() {
                    Ok(command) => Some(command),
                    Err(TryRecvError::Empty) => None,
                    Err(TryRecvError::Disconnected) => return,
                }
            } else {
                match commands.recv() {
                    Ok(command) => Some(command),
                    Err(_) => return,
                }
            };
            match command {
                Some(command) => command(&mut self),
                None => self.run_one_slice(),
            }
        }
    }

    fn run_one_slice(&mut self) {
        let machine = &mut self.machine;
        let slice = machine.engine.slice();
        let (end, reason) = match machine.run(slice) {
            Ok(Stop::TimeLimit) => return,
            Ok(stop) => (Ok(stop), Reason::Ended(stop)),
            Err(error) => {
                let text = error.to_string();
                machine.failure = Some(error);
                (Err(RunningError::Engine(text)), Reason::Failed)
            }
        };
        machine.output.set_end(Some(reason));
        for waiting in self.waiting.drain(..) {
            let _ = waiting.send(end.clone());
        }
        self.end = Some(end);
    }
}

impl<E> fmt::Debug for Running<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Running")
            .field("output", &self.output)
            .finish_non_exhaustive()
    }
}

//! A machine that runs by itself, on a thread of its own, while others talk to its guest and to it.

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

/// A machine on a thread of its own.
///
/// Processors stay on the thread that made them, so the machine is built there. It rests until it
/// is told to [run](Self::run), and whatever else is done [with](Self::with) it is done between two
/// instructions. It stays when its guest has ended, and goes with this value: a few milliseconds
/// later, or when memory comes that it waits for.
///
/// ```
/// use std::time::Duration;
///
/// use machine::{BuildError, IdleTime, Machine, Running, greeting};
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

/// Why a machine that runs by itself does not do what it is asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RunningError {
    /// Its thread has panicked.
    #[error("the machine's thread has panicked")]
    Gone,
    /// The engine cannot run the guest any further, and says why.
    #[error("{0}")]
    Engine(String),
}

/// Done on the machine's thread.
type Command<E> = Box<dyn FnOnce(&mut Runner<E>) + Send>;

/// The machine as its thread has it.
struct Runner<E> {
    machine: Machine<E>,
    is_running: bool,
    end: Option<Result<Stop, RunningError>>,
    /// Who waits for the end.
    waiting: Vec<Sender<Result<Stop, RunningError>>>,
}

impl<E: MachineEngine + 'static> Running<E> {
    /// Has `build` make a machine on a new thread, which waits there.
    ///
    /// # Errors
    ///
    /// Those of `build`, and the host's if it has no thread.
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

    /// Lets the guest run, until it ends or is to [pause](Self::pause).
    pub fn run(&self) {
        self.command(|runner| runner.is_running = true);
    }

    /// Stops the guest between two instructions. It has stopped when this returns.
    ///
    /// # Errors
    ///
    /// When the machine is gone.
    pub fn pause(&self) -> Result<(), RunningError> {
        self.call(|runner| runner.is_running = false)
    }

    /// Does something with the machine while it rests, and answers what that answers.
    ///
    /// # Errors
    ///
    /// When the machine is gone.
    pub fn with<T: Send + 'static>(
        &self,
        action: impl FnOnce(&mut Machine<E>) -> T + Send + 'static,
    ) -> Result<T, RunningError> {
        self.call(|runner| {
            let reply = action(&mut runner.machine);
            // It may have been restored.
            if runner.machine.ended.is_none() && runner.machine.failure.is_none() {
                runner.end = None;
                runner.machine.output.set_end(None);
            }
            reply
        })
    }

    /// Waits until the guest has ended, and answers how.
    ///
    /// # Errors
    ///
    /// When the engine cannot run it any further, or the machine is gone.
    pub fn wait(&self) -> Result<Stop, RunningError> {
        let (end, ended) = mpsc::channel();
        self.command(|runner| match &runner.end {
            Some(known) => drop(end.send(known.clone())),
            None => runner.waiting.push(end),
        });
        ended.recv().unwrap_or(Err(RunningError::Gone))
    }

    /// Waits until the guest has printed `text`, for `limit` at most.
    ///
    /// # Errors
    ///
    /// When the guest ends without, or the time is up: with its last lines.
    pub fn wait_for(&self, text: &str, limit: Duration) -> Result<(), Unfinished> {
        let waited = self.output.wait_for(text, limit);
        waited.map_err(|reason| self.output.unfinished(text, reason))
    }

    /// All that the guest has printed on the serial line; of more than 64 MiB, the end.
    #[must_use]
    pub fn console(&self) -> String {
        self.output.text()
    }

    /// The guest's memory, which the guest may write meanwhile.
    #[must_use]
    pub fn ram(&self) -> &Ram {
        &self.ram
    }

    fn command(&self, command: impl FnOnce(&mut Runner<E>) + Send + 'static) {
        // The receiver sees that the channel is closed.
        let _ = self.commands.send(Box::new(command));
    }

    fn call<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Runner<E>) -> T + Send + 'static,
    ) -> Result<T, RunningError> {
        let (reply, reply_receiver) = mpsc::channel();
        self.command(move |runner| drop(reply.send(request(runner))));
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
                None => self.advance(),
            }
        }
    }

    fn advance(&mut self) {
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

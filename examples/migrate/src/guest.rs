//! The machine that migrates. It runs on its own thread, which the migration controls.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use linux_guests::output::say;
use machine::boot::StartState;
use machine::engines::{Engine, HotCode, IdleTime, Pretranslator};
use machine::kernel::{self, Ram};
use machine::network::UserNetwork;
use machine::snapshot::SavedState;
use machine::{Machine, Running};

use crate::engine::EngineArg;
use crate::network::HostLink;
use crate::payload::{self, Task};
use crate::shape::GuestConfig;
use crate::storage::{self, Drives};

/// A machine that is running, or waiting for its state.
#[derive(Clone, Debug)]
pub(crate) struct Guest(Arc<Running<Engine>>);

impl Guest {
    /// Boots Debian, and waits until the guest is ready to migrate.
    pub(crate) fn boot(
        engine: EngineArg,
        shape: &GuestConfig,
        (drives, cable): (&Drives, Option<&HostLink>),
        task: Task<'_>,
    ) -> Result<Self> {
        let ram = kernel::allocate_ram(shape.memory())?;
        let start = payload::load(&ram, shape, task)?;
        let guest = Self::start(engine, ram, shape, (drives, cable), start)?;
        guest.run();
        let text = format!("\n{}", task.ready_marker());
        let heard = guest.0.wait_for(&text, TIMEOUT);
        heard.context("the guest did not print the expected text")?;
        Ok(guest)
    }

    /// Creates a machine that waits for its state.
    pub(crate) fn empty(
        engine: EngineArg,
        shape: &GuestConfig,
        devices: (&Drives, Option<&HostLink>),
    ) -> Result<Self> {
        let ram = kernel::allocate_ram(shape.memory())?;
        let guest = Self::start(engine, ram, shape, devices, StartState::reset())?;
        guest.with_machine(|machine| machine.expect_guest().map_err(io::Error::other))?;
        Ok(guest)
    }

    fn start(
        engine: EngineArg,
        ram: Ram,
        shape: &GuestConfig,
        (drives, cable): (&Drives, Option<&HostLink>),
        start: StartState,
    ) -> Result<Self> {
        let choice = engine.to_engine_choice(shape.cpus)?;
        let (shape, drives, cable) = (shape.clone(), drives.clone(), cable.cloned());
        let build = move || -> Result<_> {
            let machine = Machine::loaded(ram.clone(), start)
                .engine(choice)
                .processors(shape.cpus)
                .time(IdleTime::CatchUp)
                .console(io::stdout());
            let machine = match cable {
                Some(cable) => machine.network_address(cable.address()).network_to(cable),
                None => machine.network_to(UserNetwork::new()),
            };
            let mut machine = machine.build()?;
            drives.attach_to(machine.board_mut(), &ram)?;
            storage::share(&shape.storage, machine.board_mut(), &ram)?;
            Ok(machine)
        };
        Ok(Self(Arc::new(Running::new(build)?)))
    }

    /// Memory of the guest.
    pub(crate) fn ram(&self) -> &Ram {
        self.0.ram()
    }

    /// Stops the machine, and returns the state of its vCPUs and devices.
    pub(crate) fn pause(&self) -> io::Result<Vec<u8>> {
        self.0.pause().map_err(io::Error::other)?;
        self.with_machine(|machine| {
            if machine.ended().is_some() {
                return Err(io::Error::other("the guest has ended"));
            }
            let saved = machine.save_state().map_err(io::Error::other)?;
            Ok(saved.bytes())
        })
    }

    /// Loads the state of another machine.
    pub(crate) fn load(&self, state: Vec<u8>) -> io::Result<()> {
        self.with_machine(move |machine| {
            let saved = SavedState::from_bytes(&state).map_err(io::Error::other)?;
            machine.restore_state(&saved).map_err(io::Error::other)
        })
    }

    /// The code that the guest runs often.
    pub(crate) fn hot_code(&self) -> io::Result<HotCode> {
        self.with_machine(|machine| Ok(machine.hot_code()))
    }

    /// Starts recording for [`recent_code`](Self::recent_code).
    pub(crate) fn watch_code(&self) -> io::Result<()> {
        self.with_machine(|machine| {
            machine.watch_code();
            Ok(())
        })
    }

    /// The part of the hot code that the guest has run since recording started.
    pub(crate) fn recent_code(&self) -> io::Result<HotCode> {
        self.with_machine(|machine| Ok(machine.recent_code()))
    }

    pub(crate) fn pretranslator(&self) -> Pretranslator<Engine> {
        Pretranslator::new(Arc::clone(&self.0))
    }

    pub(crate) fn run(&self) {
        self.0.run();
    }

    /// Calls `find` while the machine is stopped, so that neither vCPUs nor devices write memory.
    pub(crate) fn while_stopped<T: Send + 'static>(
        &self,
        find: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.with_machine(|_| find())
    }

    /// Waits until the guest has ended.
    pub(crate) fn wait(&self) {
        if let Err(error) = self.0.wait() {
            say(format_args!("migrate: the guest has ended: {error}"));
        }
    }

    /// Fails if a disk or the shared directory has lost data here.
    pub(crate) fn check_devices(&self) -> Result<()> {
        match self.with_machine(|machine| Ok(machine.board_mut().take_failures().pop()))? {
            Some(failure) => Err(failure).context("the guest has lost data"),
            None => Ok(()),
        }
    }

    fn with_machine<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut Machine<Engine>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.0.with(question).map_err(io::Error::other)?
    }
}

/// How long a guest may take until it is ready to migrate.
const TIMEOUT: Duration = Duration::from_secs(120);

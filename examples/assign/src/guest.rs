//! A Debian guest with the assigned device.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use linux_guests::scripted::{Console, Scripted};
use machine::boot::StartState;
use machine::engines::{Engine, IdleTime};
use machine::iommu::{AssignedConfig, AssignedCounts, AssignedDevice, Capabilities, Features};
use machine::kernel::{self, Ram};
use machine::{EngineChoice, Machine, Outcome, Stop};

/// Configuration of a guest.
#[derive(Clone, Debug)]
pub struct Guest {
    /// Shell commands; afterwards the guest powers off.
    pub script: String,
    /// Whether there is an IOMMU between the device and memory.
    pub iommu: bool,
    /// Time limit.
    pub limit: Duration,
}

/// Results of a run.
#[derive(Debug)]
pub struct Report {
    /// The guest's output.
    pub printed: String,
    /// Counters of the device.
    pub device: AssignedCounts,
    /// Number of accesses to the device's registers.
    pub exits: u64,
    /// Duration of the run.
    pub elapsed: Duration,
}

impl Guest {
    /// Allocates guest memory that the device can map.
    ///
    /// # Errors
    ///
    /// If the host has not enough memory.
    pub fn ram() -> Result<Ram> {
        Ok(kernel::allocate_shared_ram(RAM)?)
    }

    /// Boots `debian` with `device`, runs the script, powers off, and returns the guest's output.
    ///
    /// # Errors
    ///
    /// If the device fails, or the guest does not power off. The error contains the output so far.
    pub fn run(
        &self,
        debian: &Scripted,
        ram: &Ram,
        device: Box<dyn AssignedDevice>,
    ) -> Result<Report> {
        let start = self.load(debian, ram)?;
        self.run_loaded(EngineChoice::Dbt, start, ram, device)
    }

    /// Loads `debian` and the script into `ram`.
    ///
    /// # Errors
    ///
    /// If one of the guest's modules cannot be read.
    pub fn load(&self, debian: &Scripted, ram: &Ram) -> Result<StartState> {
        let remapping = if self.iommu { "intel_iommu=on" } else { "" };
        Ok(debian.load(ram, &self.script, remapping, self.capabilities().as_ref())?)
    }

    /// Like [`run`](Self::run), with a guest that is already loaded in `ram`, and with a choice of
    /// the engine. The guest must power off by itself.
    ///
    /// # Errors
    ///
    /// Like [`run`](Self::run), and if the engine is not available.
    pub fn run_loaded(
        &self,
        engine: EngineChoice,
        start: StartState,
        ram: &Ram,
        device: Box<dyn AssignedDevice>,
    ) -> Result<Report> {
        let mut builder = Machine::loaded(ram.clone(), start)
            .engine(engine)
            .time(IdleTime::WithHost)
            .board(|config| config.unix_seconds = 1_800_000_000)
            .console(Console::shown());
        if let Some(capabilities) = self.capabilities() {
            builder = builder.iommu(capabilities);
        }
        let mut machine = builder.build()?;
        let ram = ram.clone();
        if let (Engine::Dbt(engine), _) = machine.parts_mut()
            && device.maps_memory()
        {
            engine.expect_outside_writes();
        }
        machine.board_mut().assign(AssignedConfig { device, ram })?;
        let started = Instant::now();
        loop {
            let stop = machine.run(SLICE)?;
            if let Some(failure) = machine.board().assigned_failure() {
                bail!(
                    "the device has disconnected: {failure}\n{}",
                    machine.console()
                );
            }
            match stop {
                Stop::Outcome(Outcome::PowerOff) => break,
                Stop::TimeLimit if started.elapsed() < self.limit => {}
                stop => bail!("the guest ended with {stop:?}:\n{}", machine.console()),
            }
        }
        let board = machine.board();
        let mut exits = board.exits();
        let windows = exits.find(|(device, _)| *device == machine::devices::DeviceKind::Assigned);
        Ok(Report {
            printed: machine.console(),
            device: board.assigned().unwrap_or_default(),
            exits: windows.map_or(0, |(_, exits)| exits.reads + exits.writes),
            elapsed: started.elapsed(),
        })
    }

    /// Uses an IOMMU in caching mode: the guest then reports every change of its tables.
    #[must_use]
    pub fn capabilities(&self) -> Option<Capabilities> {
        let mut capabilities = Capabilities::legacy();
        capabilities.features |= Features::CACHING_MODE;
        self.iommu.then_some(capabilities)
    }
}

const RAM: u64 = 256 << 20;
const SLICE: Duration = Duration::from_millis(200);

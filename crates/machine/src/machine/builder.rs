//! How a machine is described.

mod parts;

use std::error::Error;
use std::fmt;
use std::io::{self, Write};
use std::time::Duration;

use guest_boot::kernel::{self, ElfEntry, Guest as Loaded, GuestError, KernelImage, Loader, Ram};
use guest_boot::{PciRoot, StartState};
use pc_board::{AdapterKind, Board, BoardConfig, BoardError, Console, PlugError, Wire};
use virtio_balloon::BalloonFeatures;
use vtd::Capabilities;

use super::output::ConsoleLog;
use super::{Machine, MachineStateError};
use crate::choice::EngineChoice;
use crate::dbt::{CpuModel, DbtEngine, IdleTime, V3Error};
use crate::describe;
use crate::engine::{Engine, MachineEngine};
use crate::kvm::KvmStateError;
use crate::memory;
use crate::processors::Turns;
use crate::stop::EngineError;
use parts::{BoardParts, EngineConfig};

/// A machine before it is built. All but the guest has a default.
pub struct MachineBuilder<E = DbtEngine> {
    guest: Guest,
    initrd: Option<Vec<u8>>,
    command_line: String,
    seed: [u8; 32],
    board: BoardParts,
    processors: EngineConfig,
    make: EngineFactory<E>,
    console: Option<Console>,
    output: Option<ConsoleLog>,
    limit: Duration,
}

type EngineFactory<E> = Box<dyn FnOnce(&EngineConfig, &Ram, &StartState) -> Result<E, BuildError>>;

/// What is to run.
pub(super) enum Guest {
    Kernel(KernelImage),
    /// It is in memory.
    Loaded(Ram, StartState),
}

/// Why there is no machine.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// The kernel cannot be loaded.
    #[error(transparent)]
    Guest(#[from] GuestError),
    /// The host does not let the processor run.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The host's processor has no x86-64-v3 to offer.
    #[error(transparent)]
    V3(#[from] V3Error),
    /// A device has no place.
    #[error(transparent)]
    Device(#[from] PlugError),
    /// The machine to begin as is another one.
    #[error(transparent)]
    State(#[from] MachineStateError),
    /// A number of processors that there cannot be.
    #[error("{0} processors: a machine has 1 to {max}", max = Board::MAX_PROCESSORS)]
    Processors(u8),
    /// There is no such board.
    #[error(transparent)]
    Board(#[from] BoardError),
    /// The host's KVM cannot have such a guest.
    #[error(transparent)]
    Kvm(#[from] KvmStateError),
    /// The engine that was chosen has it not.
    #[error("the KVM engine does not support {0}; use `EngineChoice::Dbt`")]
    OnlyDbt(&'static str),
    /// The engine of [`engine_by`](MachineBuilder::engine_by) cannot be created.
    #[error(transparent)]
    OwnEngine(Box<dyn Error + Send + Sync>),
    /// There is no thread for it.
    #[error("the machine's thread: {0}")]
    Thread(#[from] io::Error),
}

impl MachineBuilder {
    pub(super) fn new(guest: Guest) -> Self {
        let memory = match &guest {
            Guest::Kernel(_) => 256 << 20,
            Guest::Loaded(ram, _) => memory::regions(ram).iter().map(|(_, length)| length).sum(),
        };
        Self {
            guest,
            initrd: None,
            command_line: "console=ttyS0 panic=-1".to_owned(),
            seed: *b"the same numbers again each time",
            board: BoardParts {
                memory,
                adapter: AdapterKind::default(),
                network: None,
                address: None,
                iommu: None,
                has_ecam: false,
                generation: None,
                virtual_functions: None,
                changes: Vec::new(),
                devices: Vec::new(),
            },
            processors: EngineConfig {
                count: 1,
                cpu: CpuModel::Default,
                has_svm: false,
                has_vmx: false,
                has_v3: false,
                time: IdleTime::default(),
                turns: Turns::default(),
                choice: EngineChoice::Dbt,
                has_iommu: false,
            },
            make: Box::new(EngineConfig::dbt),
            console: None,
            output: None,
            limit: Duration::from_secs(300),
        }
    }

    /// Chooses the engine, whose guests see the same processor, so that what is saved on one goes
    /// on on the other. On KVM time is the host's.
    ///
    /// ```
    /// use machine::{EngineChoice, Machine, greeting};
    ///
    /// // KVM, where the host has it in hardware.
    /// let mut machine = Machine::builder(greeting("hello")).engine(EngineChoice::Auto).build()?;
    /// machine.run_until("hello")?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn engine(mut self, choice: EngineChoice) -> MachineBuilder<Engine> {
        self.processors.choice = choice;
        self.with_engine_factory(Box::new(EngineConfig::build_selected))
    }

    /// Takes the engine that `make` makes over the guest's memory, for what has no method here. The
    /// board goes by what is said here of its [processors](Self::processors) and their
    /// [model](Self::cpu).
    ///
    /// ```
    /// use machine::{Chipset, CpuModel, DbtEngine, Machine, greeting};
    ///
    /// let interpreting = |ram: &_, start: &_| {
    ///     let model = CpuModel::Default;
    ///     let mut engine = DbtEngine::with_processors(1, ram, start, Chipset::Acpi, model)?;
    ///     engine.set_translation(None);
    ///     Ok(engine)
    /// };
    /// let mut machine = Machine::builder(greeting("hello")).engine_by(interpreting).build()?;
    /// machine.run_until("hello")?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn engine_by<E: MachineEngine>(
        self,
        make: impl FnOnce(&Ram, &StartState) -> Result<E, Box<dyn Error + Send + Sync>> + 'static,
    ) -> MachineBuilder<E> {
        self.with_engine_factory(Box::new(|_, ram, start| {
            make(ram, start).map_err(BuildError::OwnEngine)
        }))
    }

    fn with_engine_factory<E>(self, make: EngineFactory<E>) -> MachineBuilder<E> {
        MachineBuilder {
            guest: self.guest,
            initrd: self.initrd,
            command_line: self.command_line,
            seed: self.seed,
            board: self.board,
            processors: self.processors,
            make,
            console: self.console,
            output: self.output,
            limit: self.limit,
        }
    }
}

impl<E: MachineEngine> MachineBuilder<E> {
    /// An initial RAM disk.
    #[must_use]
    pub fn initrd(self, bytes: Vec<u8>) -> Self {
        let initrd = Some(bytes);
        Self { initrd, ..self }
    }

    /// The kernel's command line; `console=ttyS0 panic=-1` unless set.
    #[must_use]
    pub fn command_line(self, text: &str) -> Self {
        let command_line = text.to_owned();
        Self {
            command_line,
            ..self
        }
    }

    /// Bytes of memory; 256 MiB unless set. A guest that is [loaded](Machine::loaded) has its own.
    #[must_use]
    pub fn memory(mut self, bytes: u64) -> Self {
        if let Guest::Kernel(_) = self.guest {
            self.board.memory = bytes;
        }
        self
    }

    /// Processors, which take turns; 1 unless set.
    #[must_use]
    pub fn processors(mut self, count: u8) -> Self {
        self.processors.count = count;
        self
    }

    /// Which features the processors offer.
    #[must_use]
    pub fn cpu(mut self, model: CpuModel) -> Self {
        self.processors.cpu = model;
        self
    }

    /// Gives the processors SVM, AMD's hardware virtualization, so that the guest can run guests of
    /// its own.
    #[must_use]
    pub fn svm(mut self) -> Self {
        self.processors.has_svm = true;
        self
    }

    /// Gives the processors VMX, Intel's hardware virtualization, so that the guest can run guests
    /// of its own. They follow Intel's rules then.
    #[must_use]
    pub fn vmx(mut self) -> Self {
        self.processors.has_vmx = true;
        self
    }

    /// Gives the processors all of x86-64-v3: AVX2, BMI, FMA and what else that names. The host
    /// must have them.
    #[must_use]
    pub fn x86_64_v3(mut self) -> Self {
        self.processors.has_v3 = true;
        self
    }

    /// How the time of a guest that sleeps passes; at once unless set, which is what makes runs
    /// repeat.
    #[must_use]
    pub fn time(mut self, time: IdleTime) -> Self {
        self.processors.time = time;
        self
    }

    /// How long the processors' turns are, where there are several; 5,000 instructions unless set.
    #[must_use]
    pub fn turns(mut self, turns: Turns) -> Self {
        self.processors.turns = turns;
        self
    }

    /// What Linux's random numbers start from: two machines with the same seed have the same.
    #[must_use]
    pub fn seed(self, seed: [u8; 32]) -> Self {
        Self { seed, ..self }
    }

    /// Gives one of several machines that are described alike random numbers of its own, and others
    /// each time that it is switched on.
    #[cfg(feature = "network")]
    pub(crate) fn seed_for(mut self, number: usize, starts: u64) -> Self {
        let own = number.to_le_bytes().into_iter().chain(starts.to_le_bytes());
        let bytes = self.seed.iter_mut().zip(own);
        bytes.for_each(|(byte, own)| *byte ^= own);
        self
    }

    /// Goes on where another machine's output ends.
    #[cfg(feature = "network")]
    pub(crate) fn append_to_output(self, output: ConsoleLog) -> Self {
        let output = Some(output);
        Self { output, ..self }
    }

    /// A virtio network adapter on a network of its own, [`UserNetwork`](crate::UserNetwork): DHCP,
    /// a router at 10.0.2.2 with echo services.
    #[cfg(feature = "network")]
    #[must_use]
    pub fn network(self) -> Self {
        self.network_to(crate::UserNetwork::new())
    }

    /// A virtio network adapter whose cable leads to `wire`.
    #[must_use]
    pub fn network_to(mut self, wire: impl Wire + 'static) -> Self {
        self.board.network = Some(Box::new(wire));
        self
    }

    /// The adapter's address; 52:54:00:12:34:56 unless set. No two on one network may have the
    /// same.
    #[must_use]
    pub fn network_address(mut self, mac: [u8; 6]) -> Self {
        self.board.address = Some(mac);
        self
    }

    /// Which adapter the network is reached by; virtio unless set.
    #[must_use]
    pub fn adapter(mut self, adapter: AdapterKind) -> Self {
        self.board.adapter = adapter;
        self
    }

    /// A remapping unit, VT-d, before all devices that reach memory by themselves.
    #[must_use]
    pub fn iommu(mut self, capabilities: Capabilities) -> Self {
        self.board.iommu = Some(capabilities);
        self.processors.has_iommu = true;
        self
    }

    /// Configuration space as memory, too (ECAM), where guests see extended capabilities. One that
    /// is [loaded](Machine::loaded) must have been told by its tables
    /// ([`AcpiTables::with_ecam`](crate::AcpiTables::with_ecam)).
    #[must_use]
    pub fn ecam(mut self) -> Self {
        self.board.has_ecam = true;
        self
    }

    /// A generation id, by which a guest hears that it has become several, and takes random numbers
    /// of its own: see [`Machine::renew_generation`]. One that is [loaded](Machine::loaded) must
    /// have been told by its tables
    /// ([`AcpiTables::with_generation_id`](crate::AcpiTables::with_generation_id)).
    #[must_use]
    pub fn generation_id(mut self, id: [u8; 16]) -> Self {
        self.board.generation = Some(id);
        self
    }

    /// Gives the network adapter so many virtual functions, 1 to 7, for guests of the guest
    /// ([`Board::add_shared_network`]). It is on a [network](Self::network) of its own, unless
    /// another is set.
    #[cfg(feature = "network")]
    #[must_use]
    pub fn virtual_functions(mut self, count: u8) -> Self {
        self.board.virtual_functions = Some(count);
        match self.board.network {
            Some(_) => self.ecam(),
            None => self.network().ecam(),
        }
    }

    /// Adds devices: `add` gets the board and the guest's memory.
    #[must_use]
    pub fn device(
        mut self,
        add: impl FnOnce(&mut Board, &Ram) -> Result<(), PlugError> + 'static,
    ) -> Self {
        self.board.devices.push(Box::new(add));
        self
    }

    /// A [balloon](Board::add_balloon) in the guest's memory, of which a guest takes back what it
    /// runs out of.
    #[must_use]
    pub fn balloon(self) -> Self {
        self.device(|board, ram| board.add_balloon(ram, BalloonFeatures::ALL))
    }

    /// A graphics card with a monitor of `width` by `height` points: [`Board::graphics`] has the
    /// picture.
    ///
    /// # Panics
    ///
    /// As [`Board::add_graphics`], when the machine is built.
    #[must_use]
    pub fn graphics(self, width: u16, height: u16) -> Self {
        self.device(move |board, ram| board.add_graphics(ram, width, height))
    }

    /// A sound card: [`Board::take_played`] has what it plays, once somebody
    /// [listens](Board::with_sound).
    #[must_use]
    pub fn sound(self) -> Self {
        self.device(|board, ram| board.add_sound(ram))
    }

    /// Changes what the board is built with where there is no method for it here: how long an
    /// instruction takes, the time of day, files for firmware.
    #[must_use]
    pub fn board(mut self, change: impl FnOnce(&mut BoardConfig) + 'static) -> Self {
        self.board.changes.push(Box::new(change));
        self
    }

    /// Writes what the guest prints to `out`, too.
    #[must_use]
    pub fn console(self, out: impl Write + Send + 'static) -> Self {
        let console: Option<Console> = Some(Box::new(out));
        Self { console, ..self }
    }

    /// Shows what the guest prints on standard error, too.
    #[must_use]
    pub fn show_console(self) -> Self {
        self.console(io::stderr())
    }

    /// How much host time the guest may take in all; five minutes unless set.
    #[must_use]
    pub fn time_limit(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Builds the machine, with its kernel loaded and nothing run.
    ///
    /// # Errors
    ///
    /// When the kernel is none, does not fit, or a device has no place.
    pub fn build(self) -> Result<Machine<E>, BuildError> {
        self.check()?;
        let (ram, start) = match &self.guest {
            Guest::Loaded(ram, start) => (ram.clone(), *start),
            Guest::Kernel(image) => {
                let ram = kernel::allocate_ram(self.board.memory).map_err(GuestError::from)?;
                let start = self.load(image, &ram)?;
                (ram, start)
            }
        };
        self.assemble(ram, &start)
    }

    pub(super) fn check(&self) -> Result<(), BuildError> {
        let count = self.processors.count;
        let is_valid = (1..=Board::MAX_PROCESSORS).contains(&count);
        is_valid.then_some(()).ok_or(BuildError::Processors(count))
    }

    /// The machine over memory that has something in it.
    pub(super) fn assemble(self, ram: Ram, start: &StartState) -> Result<Machine<E>, BuildError> {
        let output = self.output;
        let output = output.unwrap_or_else(|| ConsoleLog::new(self.console));
        let board = self.board.build(&self.processors, &ram, output.clone())?;
        Ok(Machine {
            engine: (self.make)(&self.processors, &ram, start)?,
            board,
            ram,
            output,
            read: 0,
            ended: None,
            failure: None,
            limit: self.limit,
            spent: Duration::ZERO,
        })
    }

    fn load(&self, image: &KernelImage, ram: &Ram) -> Result<StartState, GuestError> {
        // Without a device on it, looking for a bus costs the guest time.
        let pci = match (&self.board.network, &self.board.devices[..]) {
            (None, []) => PciRoot::Hidden,
            _ => PciRoot::Shown,
        };
        let mut acpi = describe(self.processors.count, pci, self.board.iommu.as_ref());
        if self.board.has_ecam {
            acpi = acpi.with_ecam();
        }
        if self.board.generation.is_some() {
            acpi = acpi.with_generation_id();
        }
        let unpacked = image.unpacked();
        let guest = Loaded {
            kernel: unpacked.as_ref().unwrap_or(image),
            initrd: self.initrd.as_deref(),
            command_line: &self.command_line,
            entry: ElfEntry::Auto,
            acpi: Some(&acpi.bytes()),
        };
        Loader::new(guest).with_seed(self.seed).load(ram)
    }
}

impl<E> fmt::Debug for MachineBuilder<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kernel = match &self.guest {
            Guest::Kernel(image) => &image.name,
            Guest::Loaded(..) => "loaded",
        };
        f.debug_struct("MachineBuilder")
            .field("kernel", &kernel)
            .field("command_line", &self.command_line)
            .field("memory", &self.board.memory)
            .field("processors", &self.processors.count)
            .finish_non_exhaustive()
    }
}

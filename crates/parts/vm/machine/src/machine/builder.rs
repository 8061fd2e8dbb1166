//! Machine configuration.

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
use crate::boot::describe;
use crate::choice::EngineChoice;
use crate::dbt::{CpuModel, DbtEngine, IdleTime, V3Error};
use crate::engine::{Engine, MachineEngine};
use crate::kvm::KvmStateError;
use crate::memory;
use crate::processors::Schedule;
use crate::stop::EngineError;
use parts::{BoardParts, EngineConfig};

/// A builder for [`Machine`]. Every setting except the guest has a default.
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

/// The guest to boot.
pub(super) enum Guest {
    Kernel(KernelImage),
    /// A guest that is already in memory.
    Loaded(Ram, StartState),
}

/// An error building a machine.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// The kernel cannot be loaded.
    #[error(transparent)]
    Guest(#[from] GuestError),
    /// The engine cannot be created.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The host CPU lacks x86-64-v3.
    #[error(transparent)]
    V3(#[from] V3Error),
    /// A device cannot be attached.
    #[error(transparent)]
    Device(#[from] PlugError),
    /// The snapshot cannot be restored into this configuration.
    #[error(transparent)]
    State(#[from] MachineStateError),
    /// The vCPU count is out of range.
    #[error("{0} processors: a machine has 1 to {max}", max = Board::MAX_PROCESSORS)]
    Processors(u8),
    /// The board configuration is invalid.
    #[error(transparent)]
    Board(#[from] BoardError),
    /// The host's KVM does not support this configuration.
    #[error(transparent)]
    Kvm(#[from] KvmStateError),
    /// The selected engine lacks this feature.
    #[error("the KVM engine does not support {0}; use `EngineChoice::Dbt`")]
    OnlyDbt(&'static str),
    /// The engine of [`engine_by`](MachineBuilder::engine_by) cannot be created.
    #[error(transparent)]
    OwnEngine(Box<dyn Error + Send + Sync>),
    /// The machine's thread cannot be spawned.
    #[error("cannot start the machine's thread:{0}")]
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
                turns: Schedule::default(),
                choice: EngineChoice::Dbt,
                has_iommu: false,
            },
            make: Box::new(EngineConfig::build_dbt),
            console: None,
            output: None,
            limit: Duration::from_secs(300),
        }
    }

    /// Selects the engine. Both expose the same CPU model, so snapshots are portable between them.
    /// On KVM, guest time follows the host clock.
    ///
    /// ```
    /// use machine::{EngineChoice, Machine, greeting};
    ///
    /// // Uses KVM if the host has hardware virtualization.
    /// let mut machine = Machine::builder(greeting("hello")).engine(EngineChoice::Auto).build()?;
    /// machine.run_until("hello")?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn engine(mut self, choice: EngineChoice) -> MachineBuilder<Engine> {
        self.processors.choice = choice;
        self.with_engine_factory(Box::new(EngineConfig::build_selected))
    }

    /// Creates the engine with `make`, for settings that the builder lacks. The board still uses
    /// the builder's [vCPU count](Self::processors) and [CPU model](Self::cpu).
    ///
    /// ```
    /// use machine::devices::Chipset;
    /// use machine::engines::{CpuModel, DbtEngine};
    /// use machine::{Machine, greeting};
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
    /// Sets the initramfs.
    #[must_use]
    pub fn initrd(self, bytes: Vec<u8>) -> Self {
        let initrd = Some(bytes);
        Self { initrd, ..self }
    }

    /// Sets the kernel command line. Default: `console=ttyS0 panic=-1`.
    #[must_use]
    pub fn command_line(self, text: &str) -> Self {
        let command_line = text.to_owned();
        Self {
            command_line,
            ..self
        }
    }

    /// Sets the memory size in bytes. Default: 256 MiB. A [loaded](Machine::loaded) guest keeps its
    /// existing memory.
    #[must_use]
    pub fn memory(mut self, bytes: u64) -> Self {
        if let Guest::Kernel(_) = self.guest {
            self.board.memory = bytes;
        }
        self
    }

    /// Sets the number of vCPUs. Default: 1.
    #[must_use]
    pub fn processors(mut self, count: u8) -> Self {
        self.processors.count = count;
        self
    }

    /// Sets the CPU model.
    #[must_use]
    pub fn cpu(mut self, model: CpuModel) -> Self {
        self.processors.cpu = model;
        self
    }

    /// Enables AMD SVM for nested guests.
    #[must_use]
    pub fn svm(mut self) -> Self {
        self.processors.has_svm = true;
        self
    }

    /// Enables Intel VMX for nested guests, and switches the vCPUs to Intel's behaviour.
    #[must_use]
    pub fn vmx(mut self) -> Self {
        self.processors.has_vmx = true;
        self
    }

    /// Enables x86-64-v3 (AVX2, BMI, FMA and others), which the host must support.
    #[must_use]
    pub fn x86_64_v3(mut self) -> Self {
        self.processors.has_v3 = true;
        self
    }

    /// Sets the idle time policy. The default skips idle time, which makes runs deterministic.
    #[must_use]
    pub fn time(mut self, time: IdleTime) -> Self {
        self.processors.time = time;
        self
    }

    /// Sets the time slice schedule for multiple vCPUs. Default: 5,000 instructions per slice.
    #[must_use]
    pub fn turns(mut self, turns: Schedule) -> Self {
        self.processors.turns = turns;
        self
    }

    /// Sets the RNG seed passed to Linux.
    #[must_use]
    pub fn seed(self, seed: [u8; 32]) -> Self {
        Self { seed, ..self }
    }

    /// Derives a distinct seed for each machine of a cluster and for each restart.
    #[cfg(feature = "network")]
    pub(crate) fn derive_node_seed(mut self, number: usize, starts: u64) -> Self {
        let own = number.to_le_bytes().into_iter().chain(starts.to_le_bytes());
        let bytes = self.seed.iter_mut().zip(own);
        bytes.for_each(|(byte, own)| *byte ^= own);
        self
    }

    /// Appends console output to an existing log.
    #[cfg(feature = "network")]
    pub(crate) fn append_to_output(self, output: ConsoleLog) -> Self {
        let output = Some(output);
        Self { output, ..self }
    }

    /// Adds a virtio NIC with [user networking](crate::network::UserNetwork): DHCP, and a router at
    /// 10.0.2.2 with echo services.
    #[cfg(feature = "network")]
    #[must_use]
    pub fn network(self) -> Self {
        self.network_to(crate::network::UserNetwork::new())
    }

    /// Adds a virtio NIC with `wire` as its backend.
    #[must_use]
    pub fn network_to(mut self, wire: impl Wire + 'static) -> Self {
        self.board.network = Some(Box::new(wire));
        self
    }

    /// Sets the MAC address, which must be unique on its network. Default: 52:54:00:12:34:56.
    #[must_use]
    pub fn network_address(mut self, mac: [u8; 6]) -> Self {
        self.board.address = Some(mac);
        self
    }

    /// Sets the NIC model. Default: virtio.
    #[must_use]
    pub fn adapter(mut self, adapter: AdapterKind) -> Self {
        self.board.adapter = adapter;
        self
    }

    /// Puts all DMA-capable devices behind a VT-d IOMMU.
    #[must_use]
    pub fn iommu(mut self, capabilities: Capabilities) -> Self {
        self.board.iommu = Some(capabilities);
        self.processors.has_iommu = true;
        self
    }

    /// Enables ECAM, which exposes PCI extended capabilities. A [loaded](Machine::loaded) guest
    /// needs tables with [`AcpiTables::with_ecam`](crate::boot::AcpiTables::with_ecam).
    #[must_use]
    pub fn ecam(mut self) -> Self {
        self.board.has_ecam = true;
        self
    }

    /// Adds a VM generation ID device, which makes a cloned guest reseed its RNG; see
    /// [`Machine::renew_generation`]. A [loaded](Machine::loaded) guest needs tables with
    /// [`AcpiTables::with_generation_id`](crate::boot::AcpiTables::with_generation_id).
    #[must_use]
    pub fn generation_id(mut self, id: [u8; 16]) -> Self {
        self.board.generation = Some(id);
        self
    }

    /// Gives the NIC 1 to 7 SR-IOV virtual functions for nested guests
    /// ([`Board::add_shared_network`]). Uses [user networking](Self::network) unless another
    /// backend is set.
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

    /// Adds a memory [balloon](Board::add_balloon), which the guest may deflate when out of memory.
    #[must_use]
    pub fn balloon(self) -> Self {
        self.device(|board, ram| board.add_balloon(ram, BalloonFeatures::ALL))
    }

    /// Adds a graphics card with a display of `width` by `height` pixels; see [`Board::graphics`].
    ///
    /// # Panics
    ///
    /// As [`Board::add_graphics`], when the machine is built.
    #[must_use]
    pub fn graphics(self, width: u16, height: u16) -> Self {
        self.device(move |board, ram| board.add_graphics(ram, width, height))
    }

    /// Adds a sound card. [`Board::take_played`] returns its samples once capture is
    /// [enabled](Board::with_sound).
    #[must_use]
    pub fn sound(self) -> Self {
        self.device(|board, ram| board.add_sound(ram))
    }

    /// Edits board settings that the builder lacks, such as the time per instruction, the time of
    /// day and firmware files.
    #[must_use]
    pub fn board(mut self, change: impl FnOnce(&mut BoardConfig) + 'static) -> Self {
        self.board.changes.push(Box::new(change));
        self
    }

    /// Mirrors console output to `out`.
    #[must_use]
    pub fn console(self, out: impl Write + Send + 'static) -> Self {
        let console: Option<Console> = Some(Box::new(out));
        Self { console, ..self }
    }

    /// Mirrors console output to standard error.
    #[must_use]
    pub fn show_console(self) -> Self {
        self.console(io::stderr())
    }

    /// Limits the total host time that the guest may run. Default: five minutes.
    #[must_use]
    pub fn time_limit(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Builds the machine and loads its kernel, without running it.
    ///
    /// # Errors
    ///
    /// If the kernel is invalid or too large, or a device cannot be attached.
    pub fn build(self) -> Result<Machine<E>, BuildError> {
        self.check()?;
        let (ram, start) = match &self.guest {
            Guest::Loaded(ram, start) => (ram.clone(), *start),
            Guest::Kernel(image) => {
                let ram = kernel::allocate_ram(self.board.memory).map_err(GuestError::from)?;
                let start = self.load_kernel(image, &ram)?;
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

    /// Builds the machine around already initialized memory.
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

    fn load_kernel(&self, image: &KernelImage, ram: &Ram) -> Result<StartState, GuestError> {
        // Hide an empty PCI bus, because probing it slows the boot.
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
        let unpacked = image.unpacked()?;
        let acpi = acpi.bytes();
        let guest = Loaded {
            kernel: unpacked.as_ref().unwrap_or(image),
            initrd: self.initrd.as_deref(),
            command_line: &self.command_line,
            entry: ElfEntry::Auto,
            acpi: Some(&acpi),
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

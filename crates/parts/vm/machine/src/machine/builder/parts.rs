//! Construction of a machine's board and engine.

use guest_boot::StartState;
use guest_boot::kernel::Ram;
use pc_board::{
    AdapterKind, Board, BoardConfig, Chipset, GenerationId, IommuConfig, NetworkConfig, PlugError,
    Wire,
};
use vtd::Capabilities;

use super::BuildError;
use crate::choice::EngineChoice;
use crate::dbt::{CpuModel, DbtEngine, IdleTime};
use crate::engine::Engine;
use crate::kvm::{KvmEngine, KvmStateError};
use crate::machine::output::ConsoleLog;
use crate::processors::Schedule;

type DeviceHook = Box<dyn FnOnce(&mut Board, &Ram) -> Result<(), PlugError>>;
type ConfigHook = Box<dyn FnOnce(&mut BoardConfig)>;

/// The board's memory size and optional devices.
pub(super) struct BoardParts {
    pub(super) memory: u64,
    pub(super) adapter: AdapterKind,
    pub(super) network: Option<Box<dyn Wire>>,
    pub(super) address: Option<[u8; 6]>,
    pub(super) iommu: Option<Capabilities>,
    pub(super) has_ecam: bool,
    /// The VM generation ID, if any.
    pub(super) generation: Option<[u8; 16]>,
    /// The NIC's number of VFs, if it uses SR-IOV.
    pub(super) virtual_functions: Option<u8>,
    pub(super) changes: Vec<ConfigHook>,
    pub(super) devices: Vec<DeviceHook>,
}

/// Settings for creating an engine.
pub(super) struct EngineConfig {
    pub(super) count: u8,
    pub(super) cpu: CpuModel,
    pub(super) has_svm: bool,
    pub(super) has_vmx: bool,
    pub(super) has_v3: bool,
    pub(super) time: IdleTime,
    pub(super) turns: Schedule,
    pub(super) choice: EngineChoice,
    pub(super) has_iommu: bool,
}

impl BoardParts {
    pub(super) fn build(
        self,
        processors: &EngineConfig,
        ram: &Ram,
        output: ConsoleLog,
    ) -> Result<Board, BuildError> {
        let mut network = self.network.map(|wire| {
            let usual = NetworkConfig::new(ram, wire);
            NetworkConfig {
                adapter: self.adapter,
                mac: self.address.unwrap_or(usual.mac),
                ..usual
            }
        });
        let iommu = self.iommu.map(|capabilities| IommuConfig {
            capabilities,
            ram: ram.clone(),
        });
        let shared = self
            .virtual_functions
            .and_then(|count| Some((network.take()?, count)));
        let mut config = BoardConfig {
            processors: processors.count,
            x2apic: processors.cpu != CpuModel::MaxXapic,
            network,
            iommu,
            ..BoardConfig::new(self.memory, Box::new(output))
        };
        for change in self.changes {
            change(&mut config);
        }
        let mut board = Board::try_new(config)?;
        if self.has_ecam {
            board.enable_ecam()?;
        }
        if let Some(id) = self.generation {
            board.plug(|socket| GenerationId::new(id, ram, socket))?;
        }
        #[cfg(feature = "network")]
        if let Some((network, count)) = shared {
            board.add_shared_network(network, count)?;
        }
        // Without the `network` feature, SR-IOV virtual functions cannot be requested, so `shared`
        // is unused.
        #[cfg(not(feature = "network"))]
        drop(shared);
        for add in self.devices {
            add(&mut board, ram)?;
        }
        Ok(board)
    }
}

impl EngineConfig {
    pub(super) fn build_dbt(&self, ram: &Ram, start: &StartState) -> Result<DbtEngine, BuildError> {
        let mut engine =
            DbtEngine::with_processors(self.count, ram, start, Chipset::Acpi, self.cpu)?;
        if self.has_svm {
            engine = engine.with_svm()?;
        }
        if self.has_vmx {
            engine = engine.with_vmx()?;
        }
        if self.has_v3 {
            engine = engine.with_x86_64_v3()?;
        }
        engine.set_idle_time(self.time);
        engine.set_turns(self.turns.clone());
        Ok(engine)
    }

    pub(super) fn build_selected(
        &self,
        ram: &Ram,
        start: &StartState,
    ) -> Result<Engine, BuildError> {
        // An SMP machine on KVM cannot be saved, so `Auto` never selects one.
        let is_auto = self.choice == EngineChoice::Auto;
        let lacking = [
            (is_auto && self.count > 1, "second processor"),
            (self.has_svm, "SVM"),
            (self.has_vmx, "VMX"),
        ];
        let lacking = lacking.iter().find(|(wanted, _)| *wanted);
        let takes_kvm = match (self.choice, lacking) {
            (EngineChoice::Kvm, Some((_, what))) => return Err(BuildError::OnlyDbt(what)),
            (EngineChoice::Auto, Some(_)) => false,
            // With an IOMMU, `Auto` selects the emulator, because callers may rely on features that
            // only it has.
            (EngineChoice::Auto, None) if self.has_iommu => false,
            (choice, _) => choice.decide().kvm,
        };
        if takes_kvm {
            match self.build_kvm(ram, start) {
                Ok(engine) => return Ok(Engine::Kvm(Box::new(engine))),
                // `Auto` falls back to the software engine.
                Err(_) if self.choice == EngineChoice::Auto => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Engine::Dbt(Box::new(self.build_dbt(ram, start)?)))
    }

    fn build_kvm(&self, ram: &Ram, start: &StartState) -> Result<KvmEngine, KvmStateError> {
        let engine = match (self.count > 1, self.has_iommu) {
            (true, false) => KvmEngine::with_processors(self.count, ram, start, Chipset::Acpi),
            (true, true) => KvmEngine::with_split_irqchip(self.count, ram, start),
            (false, false) => KvmEngine::portable(ram, start, Chipset::Acpi, self.cpu),
            (false, true) => KvmEngine::portable_with_split_irqchip(ram, start, self.cpu),
        }?;
        if self.has_v3 {
            return engine.with_x86_64_v3();
        }
        Ok(engine)
    }
}

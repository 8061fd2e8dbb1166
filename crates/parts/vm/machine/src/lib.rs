#![doc = include_str!("../README.md")]
#![deny(unsafe_code)]
#![cfg_attr(
    not(all(feature = "kvm", feature = "network", feature = "replay")),
    allow(dead_code, unused_imports, reason = "what only those features use")
)]

mod acpi;
mod choice;
mod dbt;
mod engine;
#[cfg_attr(not(feature = "kvm"), path = "kvm/absent.rs")]
mod kvm;
mod lockstep;
mod machine;
#[cfg(feature = "network")]
mod machines;
mod memory;
mod probe;
mod processors;
#[cfg(feature = "replay")]
mod recorded;
pub mod snapshot;
mod stop;

pub use choice::EngineChoice;
pub use guest_boot::{greeting, kernel};
pub use machine::{
    BuildError, Machine, MachineBuilder, Progress, Reason, Running, RunningError, Unfinished,
};
pub use pc_board::{Board, Outcome};
pub use stop::Stop;
#[cfg(feature = "replay")]
pub use vm_replay;
pub use {pc_board, vm_snapshot, x86_dbt};

/// The state that a kernel finds at boot: registers, ACPI tables and the PC's address map.
pub mod boot {
    pub use guest_boot::{AcpiTables, DescriptorTable, PciRoot, Segment, StartState};
    pub use pc_board::layout;

    pub use crate::acpi::{acpi_tables, describe};
}

/// Several machines with one virtual clock on a simulated network.
#[cfg(feature = "network")]
pub mod cluster {
    pub use pc_board::virtual_lan;

    pub use crate::machines::{ClusterCheckpoint, ClusterCheckpointError, Machines};
}

/// The board's configuration and devices, and the traits for devices of your own.
pub mod devices {
    pub use pc_board::disk_image::{ImageMismatch, MovableImage};
    pub use pc_board::{
        APIC_TIMER_HZ, AtaDisk, BoardConfig, BoardError, BusMemory, BusRing, Chipset, Claimed,
        Claims, Console, Context, Device, DeviceFailure, DeviceKind, Exits, GenerationId,
        GraphicsCard, MemoryBalloon, PciFunction, Place, PlugError, SaveError, Saved, SavedBoard,
        Section, SerialPort, SerialTerminal, Signal, SlotDevice, Socket, SoundCard, StateError,
        TSC_HZ, VirtioDirectory, VirtioDisk, VirtioEntropy, VirtioFiles, VirtioFunction,
        VirtioPorts, VirtioScsiDisks, VirtioShare, VirtioSlot, VirtioTerminal, Waiting,
    };
    pub use pc_board::{
        ac97, disk_image, pci_config, virtio, virtio_9p, virtio_balloon, virtio_console, virtio_fs,
        virtio_gpu, virtio_net, virtio_pci, virtio_scsi,
    };
}

/// The engines that run the vCPUs, the emulator and KVM, with their settings and counters.
pub mod engines {
    pub use native_programs::{prepare_memory, stubs};
    pub use pc_board::memory::ResidentMemory;
    pub use x86_dbt::internal::mmu::PagingObserver;

    pub use crate::choice::Decision;
    pub use crate::dbt::{
        CpuModel, DbtCost, DbtEngine, DirectChecks, DirectCounters, DirectError, HotCode, IdleTime,
        ThreadsError, V3Error,
    };
    pub use crate::engine::{Engine, MachineEngine};
    #[cfg(feature = "kvm")]
    pub use crate::kvm::ClusterCounters;
    pub use crate::kvm::{Controllers, KvmEngine, KvmStateError};
    pub use crate::lockstep::Lockstep;
    pub use crate::machine::Pretranslator;
    pub use crate::probe::Probe;
    pub use crate::processors::{Schedule, ScheduleError, Switch};
    pub use crate::stop::EngineError;
}

/// The VT-d IOMMU, and the assignment of a PCI function to the guest.
pub mod iommu {
    pub use pc_board::{
        AssignError, AssignedConfig, AssignedCounts, AssignedDevice, CONFIGURATION, DeviceMemory,
        DmaRange, IommuConfig, NoMemory, Signalling,
    };
    pub use vtd::IotlbCounters;
    pub use vtd::{Capabilities, Counters, Features};
}

/// Network adapters and their backends.
pub mod network {
    pub use pc_board::{
        Adapter, AdapterKind, NetworkConfig, Tap, TapError, VirtioExits, VirtioPci, Wire,
        e1000_function,
    };
    #[cfg(feature = "network")]
    pub use pc_board::{
        AddressError, ConnectionId, FromGuest, Nat, NatRequest, UserAddresses, UserNetwork,
        UserNetworkCounts,
    };
}

/// Record and replay, reverse execution, and replication to a backup.
#[cfg(feature = "replay")]
pub mod replay {
    pub use crate::recorded::{
        Divergence, LogSegment, Output, Recording, Replay, ReplayOutcome, Replicated,
        ReverseOutcome, RunOutcome, SyncPoint, Travel, WithMachine, type_on_console,
    };
}

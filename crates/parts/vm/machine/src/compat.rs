//! Re-exports the names that earlier releases had at the crate root.
//!
//! Re-exports cannot emit deprecation warnings. Type aliases could, but they would make a name
//! ambiguous in code that glob-imports both the root and a module.

pub use crate::boot::{
    AcpiTables, DescriptorTable, PciRoot, Segment, StartState, acpi_tables, describe, layout,
};
#[cfg(feature = "network")]
pub use crate::cluster::{
    ClusterCheckpoint, ClusterCheckpointError, ClusterCheckpointError as CommonMomentError,
    Machines, virtual_lan,
};
pub use crate::devices::{
    APIC_TIMER_HZ, AtaDisk, BoardConfig, BoardError, BusMemory, BusRing, Chipset, Claims, Console,
    Context, DeviceFailure, DeviceKind as Device, Exits, GenerationId, GraphicsCard, ImageMismatch,
    MemoryBalloon, MovableImage, Place, PlugError, SaveError, SavedBoard, Section, SerialPort,
    SerialTerminal, Signal, SlotDevice, Socket, SoundCard, StateError, TSC_HZ, VirtioDirectory,
    VirtioDisk, VirtioEntropy, VirtioFiles, VirtioFunction, VirtioPorts, VirtioScsiDisks,
    VirtioShare, VirtioSlot, VirtioTerminal, Waiting, ac97, disk_image, pci_config, virtio,
    virtio_9p, virtio_balloon, virtio_console, virtio_fs, virtio_gpu, virtio_net, virtio_pci,
    virtio_scsi,
};
#[cfg(feature = "kvm")]
pub use crate::engines::ClusterCounters;
pub use crate::engines::{
    Controllers, CpuModel, DbtCost, DbtEngine, Decision, DirectChecks, DirectCounters, DirectError,
    Engine, EngineError, HotCode, IdleTime, KvmEngine, KvmStateError, Lockstep, MachineEngine,
    PagingObserver, Pretranslator, Probe, ResidentMemory, Schedule as Turns,
    ScheduleError as TurnsError, Switch, ThreadsError, V3Error, prepare_memory, user_stubs,
};
pub use crate::iommu::{
    AssignError, AssignedConfig, AssignedCounts, AssignedDevice, CONFIGURATION, Capabilities,
    Counters, DeviceMemory, DmaRange, Features, IommuConfig, IotlbCounters, NoMemory, Signalling,
};
#[cfg(feature = "network")]
#[expect(deprecated, reason = "released programs use it")]
pub use crate::machines::CommonMoment;
pub use crate::network::{
    Adapter, AdapterKind, NetworkConfig, Tap, TapError, VirtioExits, VirtioPci, Wire,
    e1000_function,
};
#[cfg(feature = "network")]
pub use crate::network::{
    AddressError, ConnectionId, FromGuest, Nat, NatRequest, UserAddresses, UserNetwork,
    UserNetworkCounts,
};
#[cfg(feature = "replay")]
#[expect(deprecated, reason = "released programs use them")]
pub use crate::recorded::{MachineCopy, Placed, StateCopy};
#[cfg(feature = "replay")]
pub use crate::replay::{
    Divergence, LogSegment, LogSegment as Part, Output, Recording, Replay, ReplayOutcome,
    ReplayOutcome as Played, Replicated, ReverseOutcome as Back, RunOutcome, RunOutcome as Ran,
    SyncPoint, Travel, WithMachine as On, type_on_console,
};
#[expect(deprecated, reason = "released programs use it")]
pub use crate::snapshot::Moment;
pub use crate::snapshot::{
    Checkpoint, FileError, ForkPoint, MachineStateError, SavedMachine, SavedState, StoredMachine,
};
#[expect(deprecated, reason = "released programs use them")]
pub use pc_board::{DiskError, DiskImage, disk_image::OtherImage};

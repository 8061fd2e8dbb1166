#![doc = include_str!("../README.md")]

#[cfg(feature = "virtio-queue")]
mod back_end;
mod batch;
mod chain;
mod config;
mod descriptor;
mod device;
mod driver;
mod features;
mod guest_ring;
mod host_ring;
mod negotiated;
mod notify;
mod packed_device;
mod packed_driver;
mod packed_event;
mod queue_set;
mod ring;
mod server;
mod split;
mod split_device;
mod split_driver;
mod state;
pub mod testing;
mod virtio_device;

pub use batch::{Batch, BatchPolicy, EveryChains, Immediate, Window};
pub use chain::{Chain, ChainError, Segment};
pub use config::{ActiveConfig, Area, Config, ConfigError, Layout, RingFeatures};
pub use descriptor::RawDescriptor;
pub use device::{DeviceCounters, DeviceQueue, Head, QueueError, UsedError};
pub use driver::{AddError, DeviceFault, DriverCounters, DriverQueue, IndirectTables, Used};
pub use guest_ring::GuestRing;
#[cfg(feature = "hotplug")]
pub use host_ring::PluggableMemory;
pub use host_ring::{HostRing, MemoryHandle};
pub use negotiated::{FeatureSet, Negotiated};
pub use notify::{Notify, NotifyCounters, Pending, Why};
pub use queue_set::QueueSet;
pub use ring::{Fault, Ring};
pub use server::QueueServer;
#[cfg(feature = "virtio-queue")]
pub use state::NoPackedQueues;
pub use state::{QueueState, RestoreError, Undrained};
pub use virtio_device::{Identity, Serve, VirtioDevice};
pub use vm_memory;

/// The former name of [`DriverCounters`].
#[deprecated(since = "0.1.0", note = "renamed to `DriverCounters`")]
pub type DriverCounts = DriverCounters;

/// The former name of [`NotifyCounters`].
#[deprecated(since = "0.1.0", note = "renamed to `NotifyCounters`")]
pub type NotifyCounts = NotifyCounters;

/// The former name of [`DeviceCounters`].
#[deprecated(since = "0.1.0", note = "renamed to `DeviceCounters`")]
pub type DeviceCounts = DeviceCounters;

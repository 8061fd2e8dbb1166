//! Deprecated names and paths from version 0.1.0.

use crate::{DeviceCounters, DeviceQueue, DriverQueue, Fault, Layout, Notify, Ring, RingFeatures};

// A re-export cannot warn. These remain because an alias serves neither `use Enum::Variant` nor a
// trait, and because an alias with its target's name would make two glob imports ambiguous.
/// Deprecated: use `batch::Batch`.
#[doc(hidden)]
pub use crate::batch::Batch;
/// Deprecated: use `batch::BatchPolicy`.
#[doc(hidden)]
pub use crate::batch::BatchPolicy;
/// Deprecated: use `batch::EveryChains`.
#[doc(hidden)]
pub use crate::batch::EveryChains;
/// Deprecated: use `batch::Immediate`.
#[doc(hidden)]
pub use crate::batch::Immediate;
/// Deprecated: use `batch::Window`.
#[doc(hidden)]
pub use crate::batch::Window;
/// Deprecated: use `descriptor::RawDescriptor`.
#[doc(hidden)]
pub use crate::descriptor::RawDescriptor;
/// Deprecated: use `driver::AddError`.
#[doc(hidden)]
pub use crate::driver::AddError;
/// Deprecated: use `driver::DeviceFault`.
#[doc(hidden)]
pub use crate::driver::DeviceFault;
/// Deprecated: use `driver::DriverCounters`.
#[doc(hidden)]
pub use crate::driver::DriverCounters;
/// Deprecated: use `driver::IndirectTables`.
#[doc(hidden)]
pub use crate::driver::IndirectTables;
/// Deprecated: use `driver::Used`.
#[doc(hidden)]
pub use crate::driver::Used;
/// Deprecated: use `features::FeatureSet`.
#[doc(hidden)]
pub use crate::features::FeatureSet;
/// Deprecated: use `features::Negotiated`.
#[doc(hidden)]
pub use crate::features::Negotiated;
/// Deprecated: use `notify::NotifyCounters`.
#[doc(hidden)]
pub use crate::notify::NotifyCounters;
/// Deprecated: use `notify::Suppression`.
#[doc(hidden)]
pub use crate::notify::Suppression as Why;
/// Deprecated: use `ring::Area`.
#[doc(hidden)]
pub use crate::ring::Area;
/// Deprecated: use `ring::MemoryHandle`.
#[doc(hidden)]
pub use crate::ring::MemoryHandle;
/// Deprecated: use `ring::PluggableMemory`.
#[cfg(feature = "hotplug")]
#[doc(hidden)]
pub use crate::ring::PluggableMemory;
/// Deprecated: use `state::NoPackedQueues`.
#[cfg(feature = "virtio-queue")]
#[doc(hidden)]
pub use crate::state::NoPackedQueues;
/// Deprecated: use `state::RestoreError`.
#[doc(hidden)]
pub use crate::state::RestoreError;
/// Deprecated: use `state::Undrained`.
#[doc(hidden)]
pub use crate::state::Undrained;

#[doc(hidden)]
#[deprecated(since = "0.1.1", note = "renamed to `DriverCounters`")]
pub type DriverCounts = DriverCounters;

#[doc(hidden)]
#[deprecated(since = "0.1.1", note = "renamed to `NotifyCounters`")]
pub type NotifyCounts = NotifyCounters;

#[doc(hidden)]
#[deprecated(since = "0.1.1", note = "renamed to `DeviceCounters`")]
pub type DeviceCounts = DeviceCounters;

impl<R: Ring> DeviceQueue<R> {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "renamed to `flush_without_interrupt`")]
    pub fn publish(&mut self) -> Result<bool, Fault> {
        self.flush_without_interrupt()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "renamed to `needs_interrupt`")]
    pub fn settle(&mut self) -> Result<Notify, Fault> {
        self.needs_interrupt()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `counters`")]
    pub fn counts(&self) -> &DeviceCounters {
        self.counters()
    }

    #[cfg(feature = "virtio-queue")]
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `from_virtio_queue`")]
    pub fn of_back_end(
        queue: &virtio_queue::Queue,
        make_ring: impl FnOnce(&crate::ActiveConfig) -> Result<R, crate::ConfigError>,
    ) -> Result<Self, RestoreError> {
        Self::from_virtio_queue(queue, make_ring)
    }
}

impl<R: Ring> DriverQueue<R> {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `counters`")]
    pub fn counts(&self) -> &DriverCounters {
        self.counters()
    }
}

impl Layout {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `from_features`")]
    pub fn of(features: u64) -> Self {
        Self::from_features(features)
    }
}

impl RingFeatures {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `from_features`")]
    pub fn of(features: u64) -> Self {
        Self::from_features(features)
    }
}

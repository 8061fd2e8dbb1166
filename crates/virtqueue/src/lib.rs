#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(clippy::missing_errors_doc)]

mod chain;
mod chain_io;
mod config;
mod descriptor;
mod device;
pub mod driver;
pub mod features;
mod flight;
mod guest_ring;
mod host_ring;
pub mod iovec;
mod kept;
mod negotiated;
pub mod notify;
mod packed_device;
mod packed_driver;
mod packed_event;
mod queue_set;
pub mod recovery;
mod request;
mod request_memory;
mod retries;
pub mod ring;
mod round;
mod runner;
mod serve;
pub mod serving;
mod split;
mod split_device;
mod split_driver;
pub mod state;
pub mod testing;
pub mod transport;
mod virtio_device;
#[cfg(all(feature = "vhost-user-backend", target_os = "linux"))]
pub mod vring;

pub use chain::{Chain, ChainError, Segment};
pub use chain_io::{ChainReader, ChainWriter};
pub use config::{ActiveConfig, Config, ConfigError, Layout, RingFeatures};
pub use device::{DeviceCounters, DeviceQueue, Head, QueueError, UsedError};
#[doc(inline)]
pub use driver::DriverQueue;
pub use guest_ring::GuestRing;
pub use host_ring::HostRing;
pub use kept::KeptRequest;
#[doc(inline)]
pub use notify::{Notify, Pending};
pub use request::{Handled, Request, Room};
pub use request_memory::RequestMemory;
#[doc(inline)]
pub use ring::{Fault, Ring};
pub use round::Round;
pub use runner::Runner;
#[doc(inline)]
pub use state::QueueState;
pub use virtio_device::{Device, Identity, VirtioDevice};
pub use vm_memory;

/// What only softmetal's own crates need. It carries no promise, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::round::Timing;

    /// The layouts and flags of descriptors.
    pub mod descriptor {
        pub use crate::descriptor::*;
    }
}

#[cfg(doctest)]
#[doc = include_str!("../doc/reference.md")]
struct Reference;

#[cfg(doctest)]
#[doc = include_str!("../doc/asynchronous.md")]
struct Asynchronous;

#[cfg(all(doctest, target_os = "linux"))]
#[doc = include_str!("../doc/vhost-user-backend.md")]
struct Porting;

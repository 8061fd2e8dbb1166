//! Builds all integration tests as one binary, so that shared code is compiled only once.

mod asynchronous;
mod both_sides;
mod chains;
mod common;
mod conformance;
mod dirty;
mod guard_bytes;
mod hostile;
mod hotplug;
mod iommu;
mod layout;
mod loom;
mod moody;
mod no_allocation;
mod recovery;
mod requests;
mod serving;
mod serving_loop;
mod streams;
mod suppression;
mod virtio_queue_peer;
#[cfg(target_os = "linux")]
mod vring;

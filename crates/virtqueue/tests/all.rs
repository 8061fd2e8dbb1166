//! All tests in one program, so that shared code is compiled once.

mod both_sides;
mod common;
mod dirty;
mod hostile;
mod hotplug;
mod layout;
mod lost_wakeups;
mod no_allocation;
mod serving;
mod suppression;
mod virtio_queue_peer;

//! Converts between the protocol's description of a ring and the types of `virtqueue`.

use virtqueue::{Config, Layout, QueueState, RingFeatures};

use crate::RingSetup;

/// The ring format that the features select.
#[must_use]
pub fn ring_features(features: u64) -> RingFeatures {
    RingFeatures::from_features(features)
}

/// Describes a queue at the position that the front end sends. After a reconnection that position
/// is only a guess, so start the queue with [`recover`](virtqueue::DeviceQueue::recover).
#[must_use]
pub fn queue_state(setup: &RingSetup) -> QueueState {
    let base = u16::try_from(setup.base & 0xffff).unwrap_or(0);
    QueueState {
        config: Config {
            layout: Layout::from_features(setup.features),
            size: setup.size,
            descriptors: setup.descriptors,
            driver: setup.driver,
            device: setup.device,
            features: ring_features(setup.features),
        },
        next_avail: base,
        next_used: base,
        signalled: None,
        kicks_enabled: true,
    }
}

/// The position of a stopped queue, in the format of the protocol.
#[must_use]
pub fn base(state: &QueueState) -> u32 {
    let used = match state.config.layout {
        Layout::Split => 0,
        Layout::Packed => u32::from(state.next_used) << 16,
    };
    u32::from(state.next_avail) | used
}

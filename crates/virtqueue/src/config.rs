//! Queue configuration and its validation.

use virtio_bindings::virtio_ring::{
    VRING_AVAIL_ALIGN_SIZE, VRING_DESC_ALIGN_SIZE, VRING_USED_ALIGN_SIZE,
};

use crate::features::{EVENT_IDX, IN_ORDER, INDIRECT_DESC, RING_PACKED};

/// The ring format of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Layout {
    /// Descriptor table, available ring and used ring (virtio 1.3, 2.7).
    Split,
    /// One ring of descriptors and two event suppression structures (virtio 1.3, 2.8).
    Packed,
}

impl Layout {
    /// Returns the ring format selected by the negotiated feature bits.
    #[must_use]
    pub fn from_features(features: u64) -> Self {
        if features & RING_PACKED != 0 {
            Self::Packed
        } else {
            Self::Split
        }
    }
}

/// Negotiated features that affect the ring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RingFeatures {
    /// `VIRTIO_F_EVENT_IDX`: each side can ask to be notified only when a given ring position is
    /// reached.
    pub event_idx: bool,
    /// `VIRTIO_F_INDIRECT_DESC`: a descriptor may refer to a table of descriptors.
    pub indirect: bool,
    /// `VIRTIO_F_IN_ORDER`: the device uses buffers in the order in which they were made available.
    pub in_order: bool,
}

impl RingFeatures {
    /// Extracts the ring features from the negotiated feature bits. Other bits are ignored.
    #[must_use]
    pub fn from_features(features: u64) -> Self {
        Self {
            event_idx: features & EVENT_IDX != 0,
            indirect: features & INDIRECT_DESC != 0,
            in_order: features & IN_ORDER != 0,
        }
    }
}

/// A queue's configuration as written by the driver. It is untrusted until
/// [`activate`](Self::activate) has validated it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Config {
    /// Ring format.
    pub layout: Layout,
    /// Number of descriptors: 1 to 32768, and a power of two for a split queue.
    pub size: u16,
    /// Guest physical address of the descriptor area, a multiple of 16.
    pub descriptors: u64,
    /// Address of the driver area, which holds the available ring or the driver event suppression
    /// structure. Must be 2-byte aligned for a split queue and 4-byte aligned for a packed queue.
    pub driver: u64,
    /// Address of the device area, which holds the used ring or the device event suppression
    /// structure. Must be 4-byte aligned.
    pub device: u64,
    /// Negotiated features.
    pub features: RingFeatures,
}

/// A validated configuration that can no longer change.
///
/// Queues can only be created from a validated configuration. Since a queue keeps its own copy,
/// registers written after activation do not affect a running queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ActiveConfig(Config);

/// Why a configuration was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The size is 0, above 32768, or for a split queue not a power of two.
    #[error("queue size {size} is not allowed")]
    Size {
        /// The requested size.
        size: u16,
    },
    /// An area is not aligned as its format requires.
    #[error("{area:?} area at {address:#x} is not aligned to {alignment} bytes")]
    Misaligned {
        /// The misaligned queue area.
        area: Area,
        /// The area's requested address.
        address: u64,
        /// The required alignment, in guest memory and in the host's mapping.
        alignment: u64,
    },
    /// The end of an area exceeds the address space.
    #[error("{area:?} area at {address:#x} wraps around")]
    Wraps {
        /// The queue area that wraps around.
        area: Area,
        /// The area's requested address.
        address: u64,
    },
    /// An area is not in one region of memory: it overlaps a hole or a device, or spans regions.
    #[error("{area:?} area at {address:#x} is not in one region of memory")]
    NotInMemory {
        /// The queue area that no single memory region contains.
        area: Area,
        /// The area's requested address.
        address: u64,
    },
}

/// One of the three areas of a queue (virtio 1.3, 2.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Area {
    /// Descriptor table or descriptor ring.
    Descriptors,
    /// Written by the driver: available ring or driver event suppression.
    Driver,
    /// Written by the device: used ring or device event suppression.
    Device,
}

impl Config {
    /// Validates the queue size and each area's alignment and bounds, and returns an immutable
    /// configuration.
    ///
    /// # Errors
    ///
    /// Fails if the size is invalid, or an area is misaligned or overflows the address space.
    pub fn activate(self) -> Result<ActiveConfig, ConfigError> {
        let size = self.size;
        let allowed = match self.layout {
            Layout::Split => size.is_power_of_two() && size <= SIZE_MAX,
            Layout::Packed => (1..=SIZE_MAX).contains(&size),
        };
        if !allowed {
            return Err(ConfigError::Size { size });
        }
        let active = ActiveConfig(self);
        for area in Area::ALL {
            active.check(area)?;
        }
        Ok(active)
    }
}

impl ActiveConfig {
    /// Returns the validated configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.0
    }

    /// Returns the guest physical address of `area`.
    #[must_use]
    pub(crate) fn address(&self, area: Area) -> u64 {
        match area {
            Area::Descriptors => self.0.descriptors,
            Area::Driver => self.0.driver,
            Area::Device => self.0.device,
        }
    }

    /// Returns the length of `area` in bytes (virtio 1.3, 2.7 and 2.8.10). For a split ring this
    /// always includes the trailing event index, even if `VIRTIO_F_EVENT_IDX` was not negotiated.
    #[must_use]
    pub fn length(&self, area: Area) -> usize {
        let size = usize::from(self.0.size);
        match (area, self.0.layout) {
            (Area::Descriptors, _) => 16 * size,
            (Area::Driver, Layout::Split) => 6 + 2 * size,
            (Area::Device, Layout::Split) => 6 + 8 * size,
            (_, Layout::Packed) => 4,
        }
    }

    /// Returns the required alignment of `area` in bytes.
    #[must_use]
    pub(crate) fn alignment(&self, area: Area) -> u64 {
        match (area, self.0.layout) {
            (Area::Descriptors, _) => VRING_DESC_ALIGN_SIZE.into(),
            (Area::Driver, Layout::Split) => VRING_AVAIL_ALIGN_SIZE.into(),
            (Area::Device, Layout::Split) => VRING_USED_ALIGN_SIZE.into(),
            (_, Layout::Packed) => 4,
        }
    }

    fn check(&self, area: Area) -> Result<(), ConfigError> {
        let address = self.address(area);
        let alignment = self.alignment(area);
        if !address.is_multiple_of(alignment) {
            return Err(ConfigError::Misaligned {
                area,
                address,
                alignment,
            });
        }
        // The conversion is lossless: an area has at most 512 KiB.
        match address.checked_add(self.length(area) as u64) {
            Some(_) => Ok(()),
            None => Err(ConfigError::Wraps { area, address }),
        }
    }
}

impl Area {
    /// All three areas.
    pub const ALL: [Self; 3] = [Self::Descriptors, Self::Driver, Self::Device];
}

/// Virtio 1.3, 2.6 and 2.8: the maximum queue size.
const SIZE_MAX: u16 = 32768;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_bits_map_to_ring_options() {
        let options_for_bit = |bit: u32| {
            let ring = RingFeatures::from_features(1 << bit);
            let packed = Layout::from_features(1 << bit) == Layout::Packed;
            [ring.indirect, ring.event_idx, packed, ring.in_order]
        };
        for bit in 0..64 {
            assert_eq!(
                options_for_bit(bit),
                [28, 29, 34, 35].map(|one| one == bit),
                "{bit}"
            );
        }
    }
}

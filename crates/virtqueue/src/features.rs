//! Masks for the device-independent feature bits (virtio 1.3, chapter 6).

use virtio_bindings::{virtio_config, virtio_ring};

pub use crate::negotiated::{FeatureSet, Negotiated};

/// Descriptors may be indirect.
pub const INDIRECT_DESC: u64 = 1 << virtio_ring::VIRTIO_RING_F_INDIRECT_DESC;
/// Notifications are suppressed by event index.
pub const EVENT_IDX: u64 = 1 << virtio_ring::VIRTIO_RING_F_EVENT_IDX;
/// The device follows virtio 1.0 or later, instead of the legacy interface.
pub const VERSION_1: u64 = 1 << virtio_config::VIRTIO_F_VERSION_1;
/// Addresses are translated by the platform's IOMMU.
pub const ACCESS_PLATFORM: u64 = 1 << virtio_config::VIRTIO_F_ACCESS_PLATFORM;
/// Queues are packed.
pub const RING_PACKED: u64 = 1 << virtio_config::VIRTIO_F_RING_PACKED;
/// Buffers are used in order.
pub const IN_ORDER: u64 = 1 << virtio_config::VIRTIO_F_IN_ORDER;
/// The driver may reset a single queue. A transport offers this if its device
/// [can reset queues](crate::VirtioDevice::can_reset_queues).
pub const RING_RESET: u64 = 1 << virtio_config::VIRTIO_F_RING_RESET;

/// Defines a feature set type with the listed device-specific bits and the device-independent bits
/// (virtio 1.3, chapter 6).
///
/// Each feature is declared with its bit number and is included in the `ALL` constant. The optional
/// `needs` block declares dependencies, where `A: B` means that feature `A` requires feature `B`.
///
/// ```
/// virtqueue::feature_set! {
///     /// Features of a network device.
///     pub struct NetFeatures {
///         /// The device computes checksums.
///         CSUM = 0,
///         /// The device segments TCP packets.
///         HOST_TSO4 = 11,
///     }
///     needs {
///         HOST_TSO4: CSUM,
///     }
/// }
///
/// let offered = NetFeatures::ALL;
/// let chosen = NetFeatures::VERSION_1.with(NetFeatures::CSUM);
/// assert!(chosen.is_acceptable(offered) && !NetFeatures::CSUM.is_acceptable(offered));
/// assert!(!NetFeatures::VERSION_1.with(NetFeatures::HOST_TSO4).is_acceptable(offered));
/// ```
#[macro_export]
macro_rules! feature_set {
    (
        $(#[$about:meta])*
        $visibility:vis struct $set:ident {
            $($(#[$about_bit:meta])* $bit:ident = $number:literal),* $(,)?
        }
        $(needs { $($feature:ident: $other:ident),* $(,)? })?
    ) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
        $visibility struct $set(pub u64);

        impl $set {
            $($(#[$about_bit])* pub const $bit: Self = Self(1 << $number);)*
            /// Descriptors may be indirect.
            pub const INDIRECT_DESC: Self = Self($crate::features::INDIRECT_DESC);
            /// Notifications are suppressed by event index.
            pub const EVENT_IDX: Self = Self($crate::features::EVENT_IDX);
            /// The device follows virtio 1.0 or later, instead of the legacy interface.
            pub const VERSION_1: Self = Self($crate::features::VERSION_1);
            /// Addresses are translated by the platform's IOMMU.
            pub const ACCESS_PLATFORM: Self = Self($crate::features::ACCESS_PLATFORM);
            /// Queues are packed.
            pub const RING_PACKED: Self = Self($crate::features::RING_PACKED);
            /// Buffers are used in order.
            pub const IN_ORDER: Self = Self($crate::features::IN_ORDER);

            /// All features that the device implements. This excludes
            /// [`ACCESS_PLATFORM`](Self::ACCESS_PLATFORM), which depends on the memory passed to
            /// the device.
            pub const ALL: Self = Self(
                Self::INDIRECT_DESC.0
                    | Self::EVENT_IDX.0
                    | Self::VERSION_1.0
                    | Self::RING_PACKED.0
                    | Self::IN_ORDER.0
                    $(| Self::$bit.0)*,
            );

            /// Returns whether the set contains all bits of `other`.
            #[must_use]
            pub fn contains(self, other: Self) -> bool {
                self.0 & other.0 == other.0
            }

            /// Returns the union of this set and `other`.
            #[must_use]
            pub fn with(self, other: Self) -> Self {
                Self(self.0 | other.0)
            }

            /// Returns this set with the bits of `other` removed.
            #[must_use]
            pub fn without(self, other: Self) -> Self {
                Self(self.0 & !other.0)
            }

            /// Returns this set restricted to the features that a device can offer, namely
            /// [`ALL`](Self::ALL) and [`ACCESS_PLATFORM`](Self::ACCESS_PLATFORM).
            #[must_use]
            pub fn known(self) -> Self {
                Self(self.0 & Self::ALL.with(Self::ACCESS_PLATFORM).0)
            }

            /// Returns the features in this set that affect the ring.
            #[must_use]
            pub fn ring(self) -> $crate::RingFeatures {
                $crate::RingFeatures::from_features(self.0)
            }

            /// Returns whether a driver may accept this set. The set must be a subset of `offered`,
            /// and must include `VERSION_1` and the dependencies of each of its features. It must
            /// also include `ACCESS_PLATFORM` if the device offers it (virtio 1.3, 6.1).
            #[must_use]
            pub fn is_acceptable(self, offered: Self) -> bool {
                offered.contains(self)
                    && self.contains(Self::VERSION_1)
                    && (!offered.contains(Self::ACCESS_PLATFORM) || self.contains(Self::ACCESS_PLATFORM))
                    $($(&& (!self.contains(Self::$feature) || self.contains(Self::$other)))*)?
            }
        }

        impl $crate::features::FeatureSet for $set {
            fn is_acceptable(self, offered: Self) -> bool {
                Self::is_acceptable(self, offered)
            }
        }
    };
}

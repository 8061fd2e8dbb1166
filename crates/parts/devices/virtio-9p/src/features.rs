//! The feature bits from section 6 of virtio 1.3, and the one bit that is specific to this device.

virtqueue::feature_set! {
    /// A set of feature bits.
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
    pub struct P9Features {
        /// The configuration contains a mount tag.
        MOUNT_TAG = 0,
    }
}

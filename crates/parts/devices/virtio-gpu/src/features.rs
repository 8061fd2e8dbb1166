//! The feature bits of the device (virtio 1.3, sections 5.7.3 and 6).

virtqueue::feature_set! {
    /// A set of feature bits.
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
    pub struct GpuFeatures {
        /// The monitor provides its description (EDID).
        EDID = 1,
    }
}

//! Feature bits: virtio 1.3, 5.6.3 and 6.

virtqueue::feature_set! {
    /// A set of feature bits. The device offers none of its own.
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
    pub struct ScsiFeatures {}
}

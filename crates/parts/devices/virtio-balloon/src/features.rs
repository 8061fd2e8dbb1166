//! Feature bits: virtio 1.3, 5.5.3 and 6.

virtqueue::feature_set! {
    /// A set of feature bits.
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
    pub struct BalloonFeatures {
        /// The driver reports memory statistics, such as the total and the free memory.
        STATS_VQ = 1,
        /// If the guest runs out of memory, it takes pages out of the balloon before it kills a
        /// process.
        DEFLATE_ON_OOM = 2,
        /// The driver reports the poison value with which it fills free pages. A driver that
        /// poisons pages uses free page reporting only if the device has this feature.
        PAGE_POISON = 4,
        /// The driver reports free pages, and may reuse them without notification.
        REPORTING = 5,
    }
}

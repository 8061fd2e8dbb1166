//! Feature bits: virtio 1.3, 5.2.3 and 6.

virtqueue::feature_set! {
    /// A set of feature bits.
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
    pub struct BlkFeatures {
        /// There is a maximum buffer length.
        SIZE_MAX = 1,
        /// There is a maximum number of buffers per request.
        SEG_MAX = 2,
        /// The disk is read-only.
        RO = 5,
        /// The configuration contains a block size.
        BLK_SIZE = 6,
        /// Flush requests are supported.
        FLUSH = 9,
        /// The configuration contains the preferred alignment of transfers.
        TOPOLOGY = 10,
        /// The driver can switch between write-back and write-through.
        CONFIG_WCE = 11,
        /// There are several queues.
        MQ = 12,
        /// Discard requests are supported.
        DISCARD = 13,
        /// Write-zeroes requests are supported.
        WRITE_ZEROES = 14,
    }
}

//! The feature bits of the device (virtio 1.3, sections 5.3.3 and 6).

virtqueue::feature_set! {
    /// A set of feature bits.
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
    pub struct ConsoleFeatures {
        /// The configuration contains the number of columns and rows.
        SIZE = 0,
        /// The driver can output a byte by writing it to the configuration space.
        EMERG_WRITE = 2,
    }
}

virtqueue::feature_set! {
    /// A set of feature bits for a device with several ports.
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
    pub struct SerialFeatures {
        /// The device supports multiple ports, and has two control queues.
        MULTIPORT = 1,
    }
}

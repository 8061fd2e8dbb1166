//! Feature bits: virtio 1.3, 5.1.3 and 6.

virtqueue::feature_set! {
    /// A set of feature bits. [`MQ`](Self::MQ) is not included in [`ALL`](Self::ALL), as it depends
    /// on the number of pairs.
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
    pub struct NetFeatures {
        /// The device completes partial checksums.
        CSUM = 0,
        /// The driver accepts frames whose checksums were already verified.
        GUEST_CSUM = 1,
        /// The device has its own MAC address.
        MAC = 5,
        /// The driver accepts merged TCP segments over IPv4.
        GUEST_TSO4 = 7,
        /// The driver accepts merged TCP segments over IPv6.
        GUEST_TSO6 = 8,
        /// The device segments TCP over IPv4.
        HOST_TSO4 = 11,
        /// The device segments TCP over IPv6.
        HOST_TSO6 = 12,
        /// The driver accepts frames that span several receive buffers.
        MRG_RXBUF = 15,
        /// The configuration contains a link status.
        STATUS = 16,
        /// There is a control queue.
        CTRL_VQ = 17,
        /// The control queue can set receive modes.
        CTRL_RX = 18,
        /// The control queue can filter VLANs.
        CTRL_VLAN = 19,
        /// The control queue can set the MAC address.
        CTRL_MAC_ADDR = 23,
    }
    // Feature dependencies: 5.1.3.1.
    needs {
        HOST_TSO4: CSUM,
        HOST_TSO6: CSUM,
        GUEST_TSO4: GUEST_CSUM,
        GUEST_TSO6: GUEST_CSUM,
        MQ: CTRL_VQ,
        CTRL_RX: CTRL_VQ,
        CTRL_VLAN: CTRL_VQ,
        CTRL_MAC_ADDR: CTRL_VQ,
    }
}

impl NetFeatures {
    /// There are several pairs of queues: [`VirtioNet::with_pairs`](crate::VirtioNet::with_pairs).
    pub const MQ: Self = Self(1 << 22);
}

//! Counters for the VMM's metrics. They are invisible to the guest, and are not saved.

/// Number of guest accesses (VM exits) to one register.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegisterExits {
    /// Offset into BAR 0.
    pub register: u32,
    /// Exits caused by reads of the register.
    pub reads: u64,
    /// Exits caused by writes to the register.
    pub writes: u64,
}

/// Traffic and interrupt counters. They are not included in the adapter's saved state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct E1000Counters {
    /// Frames sent.
    pub tx_frames: u64,
    /// Bytes sent, without frame check sequences.
    pub tx_bytes: u64,
    /// Frames delivered to the guest.
    pub rx_frames: u64,
    /// Bytes delivered, without frame check sequences.
    pub rx_bytes: u64,
    /// Transmit descriptors processed.
    pub tx_descriptors: u64,
    /// Receive descriptors processed.
    pub rx_descriptors: u64,
    /// Accesses to the I/O ports of BAR 1.
    pub io_exits: u64,
    /// Counters of the interrupt logic.
    pub interrupts: InterruptCounters,
}

/// Number of guest errors, by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GuestErrors {
    /// Number of times that a head pointer was outside its ring, or that the driver overran or
    /// changed the transmit ring while descriptors were waiting.
    pub bad_rings: u64,
    /// Failed DMA accesses to descriptors or buffers.
    pub faults: u64,
    /// Packets longer than [`PACKET_MAX`](crate::PACKET_MAX) bytes.
    pub long_packets: u64,
    /// Packets dropped because their segmentation parameters were invalid, such as a segment size
    /// of 0 or headers longer than the packet.
    pub bad_segmentation: u64,
    /// Frames too short to send.
    pub short_frames: u64,
    /// Frames dropped because the loopback queue was full.
    pub loopback_overruns: u64,
    /// Register accesses that were misaligned, had an unsupported size, or were past the last
    /// register.
    pub bad_accesses: u64,
}

/// Counters of the interrupt logic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InterruptCounters {
    /// Times that INTA# was asserted.
    pub raised: u64,
    /// Interrupt causes that were deferred by a delay timer.
    pub delayed: u64,
}

//! What both sides have in common.

use clap::ValueEnum;
use virtqueue::Layout;

/// The ring formats, with their names on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RingKind {
    /// Split ring: descriptor table, available ring, used ring.
    Split,
    /// Packed ring.
    Packed,
}

impl RingKind {
    /// The format as `virtqueue` names it.
    #[must_use]
    pub fn layout(self) -> Layout {
        match self {
            Self::Split => Layout::Split,
            Self::Packed => Layout::Packed,
        }
    }
}

/// How a side waits for work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Waiting {
    /// Polls continuously, with notifications disabled.
    Poll,
    /// Sleeps until it is notified.
    Event,
}

/// The queue through which the driver receives packets: virtio 1.3, 5.1.2.
pub const RECEIVE: u16 = 0;
/// The queue through which the driver sends packets.
pub const SEND: u16 = 1;

/// `VIRTIO_NET_F_MRG_RXBUF`: a frame may use several buffers. Ours never do, but DPDK's faster code
/// paths require the feature.
pub const MRG_RXBUF: u64 = 1 << 15;

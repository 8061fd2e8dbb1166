//! Pairs of receive and transmit queues, and the selection of a pair for a frame.

use crate::control::Ack;
use crate::device::VirtioNet;
use crate::features::NetFeatures;

/// The device's state for a queue pair.
#[derive(Debug)]
pub(crate) struct Pair {
    /// Whether kicks for receive buffers are enabled: initially, and after there were too few.
    pub(crate) waits_for_buffers: bool,
    /// Whether a call reached its limit with packets left in the transmit queue.
    pub(crate) transmit_pending: bool,
}

impl Default for Pair {
    fn default() -> Self {
        Self {
            waits_for_buffers: true,
            transmit_pending: false,
        }
    }
}

impl VirtioNet {
    /// Number of queue pairs of the device.
    #[must_use]
    pub fn pairs(&self) -> u16 {
        u16::try_from(self.pairs.len()).unwrap_or(Self::PAIRS_MAX)
    }

    /// Number of queue pairs that the driver uses, starting with the first. One, unless the driver
    /// changes it.
    #[must_use]
    pub fn active_pairs(&self) -> u16 {
        self.active
    }

    /// Returns the pair for delivering a frame: the one on which the driver last sent a packet of
    /// the same flow (5.1.6.5.6).
    #[must_use]
    pub fn pair_for(&self, frame: &[u8]) -> u16 {
        self.flows.find(frame, self.active)
    }

    /// `VIRTIO_NET_CTRL_MQ_VQ_PAIRS_SET`.
    pub(crate) fn use_pairs(&mut self, count: u16) -> Ack {
        let allowed = (1..=self.pairs()).contains(&count);
        if !allowed || !self.features().contains(NetFeatures::MQ) {
            return Ack::Error;
        }
        self.active = count;
        Ack::Ok
    }
}

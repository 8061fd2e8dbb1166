//! Pairs of receive and transmit queues, and the selection of a pair for a frame.

use virtqueue::{Chain, DeviceQueue, Head, QueueError, Ring};

use crate::control::Ack;
use crate::device::VirtioNet;
use crate::features::NetFeatures;

/// The device's state for a queue pair.
#[derive(Debug)]
pub(crate) struct Pair {
    /// Receive chains that were already popped for a frame that needs still more buffers.
    pub(crate) stash: Vec<(Head, Chain)>,
    /// Reused storage: a chain is as long as its queue.
    pub(crate) spare: Vec<Chain>,
    pub(crate) transmit: Option<Chain>,
    /// Whether kicks for receive buffers are enabled: initially, and after there were too few.
    pub(crate) waits_for_buffers: bool,
    /// Whether a call reached its limit with packets left in the transmit queue.
    pub(crate) transmit_pending: bool,
}

impl Default for Pair {
    fn default() -> Self {
        Self {
            stash: Vec::new(),
            spare: Vec::new(),
            transmit: None,
            waits_for_buffers: true,
            transmit_pending: false,
        }
    }
}

impl Pair {
    /// Moves the next receive chain to the stash. Returns its size, or `None` for an empty queue.
    pub(crate) fn pop_to_stash<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
    ) -> Result<Option<u64>, QueueError> {
        // Reuse a spare chain's storage if there is one, to avoid an allocation.
        let chain = self.spare.pop();
        let mut chain = chain.unwrap_or_else(|| Chain::new(queue.config()));
        let Some(head) = queue.pop(&mut chain)? else {
            self.spare.push(chain);
            return Ok(None);
        };
        let bytes = chain.writable_bytes();
        self.stash.push((head, chain));
        Ok(Some(bytes))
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

    /// Returns to `queue` the receive chains that are held for a frame that is still waiting for
    /// more buffers, so that the device and the queue can be saved. The chains are popped again
    /// when the frame is retried.
    pub fn put_back<R: Ring>(&mut self, queue: &mut DeviceQueue<R>) {
        self.put_back_on(0, queue);
    }

    /// Like [`put_back`](Self::put_back), for a pair.
    ///
    /// # Panics
    ///
    /// If the pair does not exist, or `queue` is not its receive queue.
    pub fn put_back_on<R: Ring>(&mut self, pair: u16, queue: &mut DeviceQueue<R>) {
        let pair = &mut self.pairs[usize::from(pair)];
        while let Some((head, chain)) = pair.stash.pop() {
            queue.put_back(head);
            pair.spare.push(chain);
        }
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

//! Transmission of the driver's packets.

use std::collections::VecDeque;

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, DeviceQueue, Notify, QueueError, Ring};

use crate::cable::Cable;
use crate::device::{PACKET_MAX, VirtioNet};
use crate::features::NetFeatures;
use crate::header::{GSO_TCPV4, Header, LENGTH};
use crate::offload::finish;

/// A cable that passes the driver's frames to a function, and has none for it.
struct Sink<'a> {
    send: &'a mut dyn FnMut(&[u8]),
    waiting: VecDeque<Vec<u8>>,
}

impl Cable for Sink<'_> {
    fn send(&mut self, frame: &[u8], _: u64) {
        (self.send)(frame);
    }

    fn waiting(&self) -> &VecDeque<Vec<u8>> {
        &self.waiting
    }

    fn forget(&mut self, _: usize) {}
}

impl VirtioNet {
    /// Returns whether [`transmit`](Self::transmit) left packets in the queue, for which there may
    /// be no further kick.
    #[must_use]
    pub fn transmit_is_pending(&self) -> bool {
        self.pairs.iter().any(|pair| pair.transmit_pending)
    }

    /// Like [`transmit_is_pending`](Self::transmit_is_pending), for a pair.
    #[must_use]
    pub fn transmit_is_pending_on(&self, pair: u16) -> bool {
        let pair = self.pairs.get(usize::from(pair));
        pair.is_some_and(|pair| pair.transmit_pending)
    }

    /// Sends the packets of the first pair and returns their buffers, then enables kicks. Returns
    /// whether to interrupt the driver.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    pub fn transmit<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        send: &mut dyn FnMut(&[u8]),
    ) -> Result<Notify, QueueError> {
        let waiting = VecDeque::new();
        queue.serve(1, self, memory, &mut Sink { send, waiting }, 0)
    }

    pub(crate) fn send_packet<M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        chain: &Chain,
        memory: &M,
        cable: &mut impl Cable,
        now: u64,
    ) {
        let length = usize::try_from(chain.readable_bytes()).unwrap_or(usize::MAX);
        let mut header = [0; LENGTH];
        let fits = (LENGTH + ADDRESSES_AND_TYPE..=LENGTH + PACKET_MAX).contains(&length);
        if !fits || chain.read(memory, 0, &mut header).is_err() {
            self.counts.tx_malformed += 1;
            return;
        }
        self.packet.resize(length - LENGTH, 0);
        if chain.read(memory, LENGTH as u64, &mut self.packet).is_err() {
            self.counts.tx_malformed += 1;
            return;
        }
        if self.active > 1 {
            self.flows.learn(&self.packet, pair);
        }
        let mut header = Header::decode(header);
        if !self.features().contains(NetFeatures::CSUM) {
            header.flags = 0;
        }
        if cable.accepts_large_tcp()
            && header.segmentation == GSO_TCPV4
            && self.packet.len() <= ADDRESSES_AND_TYPE + usize::from(u16::MAX)
        {
            header.segment = u16::MAX;
        }
        let (link, counts) = (self.link, &mut self.counts);
        let finished = finish(header, &mut self.packet, &mut self.segment, &mut |frame| {
            counts.tx_frames += 1;
            counts.tx_bytes += frame.len() as u64;
            if link {
                cable.send(frame, now);
            }
        });
        self.counts.tx_packets += u64::from(finished);
        self.counts.tx_malformed += u64::from(!finished);
    }
}

/// Minimum length of a frame in bytes.
const ADDRESSES_AND_TYPE: usize = 14;

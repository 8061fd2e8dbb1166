//! Transmission of the driver's packets.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, DeviceQueue, Notify, Pending, QueueError, Ring};

use crate::device::{PACKET_MAX, VirtioNet};
use crate::features::NetFeatures;
use crate::header::{GSO_TCPV4, Header, LENGTH};
use crate::offload::finish;

/// The receiver of transmitted frames.
pub(crate) struct Sink<'a> {
    pub(crate) accepts_large_tcp: bool,
    pub(crate) send: &'a mut dyn FnMut(&[u8]),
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

    /// Sends the driver's packets and returns their buffers, then enables kicks. Returns whether to
    /// interrupt the driver.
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
        self.transmit_on(0, queue, memory, send)
    }

    /// Like [`transmit`](Self::transmit), for a pair.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    ///
    /// # Panics
    ///
    /// If the pair does not exist.
    pub fn transmit_on<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        send: &mut dyn FnMut(&[u8]),
    ) -> Result<Notify, QueueError> {
        self.transmit_to(
            pair,
            queue,
            memory,
            &mut Sink {
                accepts_large_tcp: false,
                send,
            },
        )
    }

    pub(crate) fn transmit_to<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        sink: &mut Sink<'_>,
    ) -> Result<Notify, QueueError> {
        let chain = self.pairs[usize::from(pair)].transmit.take();
        let mut chain = chain.unwrap_or_else(|| Chain::new(queue.config()));
        let served = self.send_all(pair, queue, &mut chain, memory, sink);
        let pair = &mut self.pairs[usize::from(pair)];
        pair.transmit = Some(chain);
        pair.transmit_pending = served? == Pending::More;
        Ok(queue.flush()?)
    }

    fn send_all<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
        chain: &mut Chain,
        memory: &M,
        sink: &mut Sink<'_>,
    ) -> Result<Pending, QueueError> {
        // Process at most one ring size of requests, so that a driver that keeps adding requests
        // cannot keep the device in this loop.
        let limit = queue.config().config().size;
        queue.treat_tables_as_readable();
        queue.disable_kicks()?;
        queue.serve(chain, limit, |chain| {
            self.send_packet(pair, chain, memory, sink);
            0
        })?;
        queue.enable_kicks()
    }

    fn send_packet<M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        chain: &Chain,
        memory: &M,
        sink: &mut Sink<'_>,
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
        if sink.accepts_large_tcp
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
                (sink.send)(frame);
            }
        });
        self.counts.tx_packets += u64::from(finished);
        self.counts.tx_malformed += u64::from(!finished);
    }
}

/// Minimum length of a frame in bytes.
const ADDRESSES_AND_TYPE: usize = 14;

//! Delivery of frames to the driver.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, DeviceQueue, Fault, Notify, Pending, QueueError, Ring, UsedError};

use crate::checksum::is_valid;
use crate::coalesce::Offload;
use crate::device::{PACKET_MAX, VirtioNet};
use crate::features::NetFeatures;
use crate::header::{Header, LENGTH};
use crate::offload::fill_checksum;

/// The result of delivering a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RxOutcome {
    /// The frame was written to memory; [`VirtioNet::flush_receive`] publishes it.
    Delivered,
    /// The driver's filter rejects the frame, or the link is down.
    Filtered,
    /// The frame does not fit into any buffer, or its buffer is not in memory.
    Dropped,
    /// There are too few buffers at the moment; kicks for new ones are enabled.
    NoBuffers,
}

impl VirtioNet {
    /// Delivers a frame from the network, without its frame check sequence.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    pub fn receive<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        frame: &[u8],
    ) -> Result<RxOutcome, QueueError> {
        self.receive_on(0, queue, memory, frame, Offload::NONE)
    }

    /// Delivers a packet of merged segments, of at most [`PACKET_MAX`] bytes, or a frame with an
    /// incomplete checksum, as described by `offload`. Such packets come from a
    /// [`Joiner`](crate::Joiner) or a tap device.
    ///
    /// Merged segments are dropped if the driver does not accept them: see [`takes`](Self::takes).
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    pub fn receive_large<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        frame: &[u8],
        offload: Offload,
    ) -> Result<RxOutcome, QueueError> {
        self.receive_on(0, queue, memory, frame, offload)
    }

    /// Like [`receive_large`](Self::receive_large), for a pair chosen by
    /// [`pair_for`](Self::pair_for).
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    ///
    /// # Panics
    ///
    /// If the pair does not exist.
    pub fn receive_on<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        frame: &[u8],
        offload: Offload,
    ) -> Result<RxOutcome, QueueError> {
        if self.is_filtered(frame) {
            return Ok(RxOutcome::Filtered);
        }
        let header = offload.0;
        if !self.takes(offload) || !header.matches_packet(frame) {
            self.counts.rx_dropped += 1;
            return Ok(RxOutcome::Dropped);
        }
        if header.needs_checksum() && !self.features().contains(NetFeatures::GUEST_CSUM) {
            return self.receive_finished(pair, queue, memory, frame, header);
        }
        self.deliver(pair, queue, memory, frame, header)
    }

    /// Returns whether the driver accepts packets with this offload. Those with an incomplete
    /// checksum are always accepted, as the device can complete it.
    #[must_use]
    pub fn takes(&self, offload: Offload) -> bool {
        let needed = offload.0.guest_feature();
        needed.is_some_and(|needed| self.features().contains(needed))
    }

    fn is_filtered(&self, frame: &[u8]) -> bool {
        !self.link || !self.filter.accepts(frame)
    }

    /// Returns whether the frame passes the filter and the pair has at least one buffer.
    pub(crate) fn may_deliver<R: Ring>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
        frame: &[u8],
    ) -> Result<bool, QueueError> {
        if self.is_filtered(frame) {
            return Ok(false);
        }
        let pair = &mut self.pairs[usize::from(pair)];
        Ok(!pair.stash.is_empty() || pair.pop_to_stash(queue)?.is_some())
    }

    /// Receives a frame for a driver that does not complete checksums itself.
    fn receive_finished<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        frame: &[u8],
        header: Header,
    ) -> Result<RxOutcome, QueueError> {
        let mut finished = std::mem::take(&mut self.packet);
        finished.clear();
        finished.extend_from_slice(frame);
        fill_checksum(header, &mut finished);
        let outcome = self.deliver(pair, queue, memory, &finished, Header::default());
        self.packet = finished;
        outcome
    }

    fn deliver<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        frame: &[u8],
        header: Header,
    ) -> Result<RxOutcome, QueueError> {
        let needed = (LENGTH + frame.len()) as u64;
        let merges = self.features().contains(NetFeatures::MRG_RXBUF);
        if !self.gather(pair, queue, needed)? {
            let held = self.pairs[usize::from(pair)].stash.len();
            if held < usize::from(queue.config().config().size) {
                return Ok(RxOutcome::NoBuffers);
            }
            // The whole queue is too small for the frame, so waiting for more buffers would never
            // end.
            self.counts.rx_dropped += 1;
            return Ok(RxOutcome::Dropped);
        }
        let stash = &self.pairs[usize::from(pair)].stash;
        let room = stash.first().map_or(0, |(_, c)| c.writable_bytes());
        let whole = if merges || room >= needed {
            self.complete_frame(pair, queue, memory, frame, header)?
        } else {
            // 5.1.6.3.1: a driver without mergeable buffers must provide buffers that are large
            // enough for any frame.
            self.complete_empty(pair, queue)?;
            false
        };
        if !whole {
            self.counts.rx_dropped += 1;
            return Ok(RxOutcome::Dropped);
        }
        self.counts.rx_frames += 1;
        self.counts.rx_bytes += frame.len() as u64;
        Ok(RxOutcome::Delivered)
    }

    /// Publishes the delivered frames to the driver. Returns whether to interrupt it.
    ///
    /// # Errors
    ///
    /// Fails if the ring is inaccessible.
    pub fn flush_receive<R: Ring>(&mut self, queue: &mut DeviceQueue<R>) -> Result<Notify, Fault> {
        queue.flush()
    }

    /// Pops chains until they have room for `needed` bytes; only one for a driver that does not
    /// merge buffers.
    fn gather<R: Ring>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
        needed: u64,
    ) -> Result<bool, QueueError> {
        let merges = self.features().contains(NetFeatures::MRG_RXBUF);
        let pair = &mut self.pairs[usize::from(pair)];
        let mut room: u64 = pair.stash.iter().map(|(_, c)| c.writable_bytes()).sum();
        while room < needed && (merges || pair.stash.is_empty()) {
            if let Some(bytes) = pair.pop_to_stash(queue)? {
                room += bytes;
                continue;
            }
            pair.waits_for_buffers = true;
            if queue.enable_kicks()? == Pending::None {
                return Ok(false);
            }
        }
        if std::mem::take(&mut pair.waits_for_buffers) {
            queue.disable_kicks()?;
        }
        Ok(true)
    }

    /// Writes a frame to the first chains of the stash and completes them. Returns whether all
    /// buffers are in memory.
    fn complete_frame<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        frame: &[u8],
        mut header: Header,
    ) -> Result<bool, QueueError> {
        // Skip leading zero-length chains, because the header with the buffer count must be in the
        // frame's first chain.
        while self.pairs[usize::from(pair)].stash[0].1.writable_bytes() == 0 {
            self.complete_empty(pair, queue)?;
        }
        let pair = &mut self.pairs[usize::from(pair)];
        let needed = (LENGTH + frame.len()) as u64;
        let mut room = 0;
        let chains = pair.stash.iter().take_while(|(_, chain)| {
            let comes_before_the_end = room < needed;
            room += chain.writable_bytes();
            comes_before_the_end
        });
        let used = chains.count();
        if !header.needs_checksum() {
            let believes = self.features.accepted().contains(NetFeatures::GUEST_CSUM);
            header.set_checked(believes && (header.is_checked() || is_valid(frame)));
        }
        self.counts.rx_checked += u64::from(header.is_checked());
        let header = header.for_driver(u16::try_from(used).unwrap_or(u16::MAX));
        // Returns the offset and length of the next bytes (header followed by frame) that fit into
        // `chain`, and advances `done`.
        let next_piece = |done: &mut usize, chain: &Chain| {
            let room = usize::try_from(chain.writable_bytes()).unwrap_or(usize::MAX);
            let length = room.min(LENGTH + frame.len() - *done);
            (std::mem::replace(done, *done + length), length)
        };
        let mut done = 0;
        let whole = pair.stash[..used].iter().all(|(_, chain)| {
            let (offset, length) = next_piece(&mut done, chain);
            write_piece(chain, memory, &header, frame, offset, length)
        });
        // If any write failed, complete all chains with length 0. The driver discards empty chains,
        // but would accept a partly written frame as valid.
        done = 0;
        for (head, chain) in pair.stash.drain(..used) {
            let (_, length) = next_piece(&mut done, &chain);
            complete(queue, head, if whole { length } else { 0 })?;
            pair.spare.push(chain);
        }
        self.counts.rx_merged += u64::try_from(used.saturating_sub(1)).unwrap_or(0);
        Ok(whole)
    }

    /// Returns the first chain unused.
    fn complete_empty<R: Ring>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
    ) -> Result<(), QueueError> {
        let pair = &mut self.pairs[usize::from(pair)];
        for (head, chain) in pair.stash.drain(..1) {
            complete(queue, head, 0)?;
            pair.spare.push(chain);
        }
        Ok(())
    }
}

/// Writes `length` bytes of the header and the following frame, starting at `done`. Returns whether
/// the buffers are in memory.
fn write_piece<M: GuestMemory + ?Sized>(
    chain: &Chain,
    memory: &M,
    header: &[u8; LENGTH],
    frame: &[u8],
    done: usize,
    length: usize,
) -> bool {
    let first = header.get(done..).unwrap_or_default();
    let first = &first[..first.len().min(length)];
    let from = (done + first.len()).saturating_sub(LENGTH);
    let rest = &frame[from..from + length - first.len()];
    chain.write(memory, 0, first).is_ok() && chain.write(memory, first.len() as u64, rest).is_ok()
}

/// Returns a chain to the driver. The written length never exceeds the chain's capacity.
fn complete<R: Ring>(
    queue: &mut DeviceQueue<R>,
    head: virtqueue::Head,
    written: usize,
) -> Result<(), QueueError> {
    match queue.complete(head, u32::try_from(written).unwrap_or(0)) {
        Err(UsedError::Ring(fault)) => Err(fault.into()),
        Ok(()) | Err(UsedError::TooLong { .. }) => Ok(()),
    }
}

const _: () = assert!(LENGTH + PACKET_MAX < u32::MAX as usize);

//! The receive path, which copies incoming frames into the guest's buffers (manual, 3.2).

use vm_memory::GuestMemory;

use crate::descriptor::*;
use crate::device::{Compat, E1000};
use crate::dma::Dma;
use crate::interrupts::Direction;
use crate::offload::ETHERTYPE_OFFSET;
use crate::receive_checksum::ChecksumStatus;
use crate::registers::*;
use crate::ring::Ring;
use crate::transmit::FRAME_MIN;

/// The result of receiving a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RxOutcome {
    /// The frame was written to memory.
    Delivered,
    /// The frame was rejected by the filters.
    Filtered,
    /// The frame is longer than the receiver accepts, or shorter than an Ethernet header.
    BadLength,
    /// The frame was dropped because there were too few receive buffers, or they were null or
    /// inaccessible. Check [`E1000::can_receive`] first to avoid the former.
    NoBuffers,
    /// The receiver is disabled, or there is no link.
    Disabled,
}

/// A frame as the guest will see it.
#[derive(Clone, Copy, Debug)]
struct RxFrame<'a> {
    /// The data to copy into the receive buffers.
    bytes: &'a [u8],
    /// The total length to report, including the frame check sequence unless it is stripped.
    length: usize,
    stripped_tag: Option<u16>,
}

/// Tracks progress while a frame is written to the receive ring.
#[derive(Clone, Copy, Debug)]
struct RxProgress {
    /// Number of frame bytes assigned to descriptors so far.
    offset: usize,
    /// Number of descriptors left.
    free: usize,
    is_intact: bool,
}

impl E1000 {
    /// Returns whether [`receive`](Self::receive) is ready for a frame of `length` bytes. If not,
    /// keep the frame queued and check again after the guest's next register write or the next
    /// timer deadline.
    ///
    /// For a frame that is too large ever to fit, one free buffer is enough. This lets `receive`
    /// discard the frame so that it does not block later frames. With [`Compat::Qemu`], one free
    /// buffer is enough for any frame.
    #[must_use]
    pub fn can_receive(&self, length: usize) -> bool {
        let ring = self.rx_ring();
        let free = self.free_descriptors(&ring);
        let needed = length
            .saturating_add(self.fcs_length())
            .div_ceil(self.buffer_size());
        // The adapter owns at most `size - 1` descriptors, because head == tail means empty.
        let never_fits = length > self.max_frame_length() || needed >= ring.size as usize;
        self.is_receiver_enabled() && free > 0 && (needed <= free || never_fits || self.is_qemu())
    }

    /// Like [`can_receive`](Self::can_receive), but only requires one free buffer for a frame that
    /// the filters will reject.
    #[must_use]
    pub fn can_receive_frame(&self, frame: &[u8]) -> bool {
        self.can_receive(frame.len()) || self.can_receive(self.buffered_length(frame))
    }

    /// Returns the buffer space that `frame` needs, which is 0 if the filters reject it.
    pub(crate) fn buffered_length(&self, frame: &[u8]) -> usize {
        let passes = self.passes_filters(frame, self.vlan_tag(frame));
        if passes { frame.len() } else { 0 }
    }

    /// Receives a frame from the network, without its frame check sequence.
    ///
    /// Frames shorter than 60 bytes are padded, as their sender would have done.
    pub fn receive<M: GuestMemory + ?Sized>(&mut self, memory: &M, frame: &[u8]) -> RxOutcome {
        let outcome = self.receive_frame(memory, frame);
        self.update_irq();
        outcome
    }

    pub(crate) fn receive_frame<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        frame: &[u8],
    ) -> RxOutcome {
        if !self.is_receiver_enabled() {
            return RxOutcome::Disabled;
        }
        if frame.len() < ETHERTYPE_OFFSET + 2 {
            self.count(RUC);
            return RxOutcome::BadLength;
        }
        self.count_total_received(frame.len());
        if frame.len() > self.max_frame_length() {
            self.count(ROC);
            return RxOutcome::BadLength;
        }
        let tag = self.vlan_tag(frame);
        if !self.passes_filters(frame, tag) {
            return RxOutcome::Filtered;
        }
        let stripped_tag = tag.filter(|_| self.register(CTRL) & CTRL_VME != 0);
        // The minimum frame length applies before the VLAN tag is stripped.
        let padded = frame.len().max(FRAME_MIN) - stripped_tag.map_or(0, |_| TAG_LENGTH);
        let length = padded + self.fcs_length();
        // The frame check sequence is written as zeros instead of being computed. QEMU does not
        // write those bytes at all.
        let written = if self.is_qemu() { padded } else { length };
        let received = RxFrame {
            bytes: frame,
            length,
            stripped_tag,
        };
        let outcome = if stripped_tag.is_none() && written == frame.len() {
            self.deliver(memory, received)
        } else {
            self.with_scratch(|nic, bytes| {
                bytes.extend_from_slice(frame);
                if stripped_tag.is_some() {
                    bytes.drain(ETHERTYPE_OFFSET..ETHERTYPE_OFFSET + TAG_LENGTH);
                }
                bytes.resize(written, 0);
                nic.deliver(memory, RxFrame { bytes, ..received })
            })
        };
        if outcome == RxOutcome::Delivered {
            self.count_received(frame);
        }
        outcome
    }

    /// Writes a frame to the ring (manual, 3.2.3).
    ///
    /// A partly written frame must still end with an EOP descriptor, or the driver would join it
    /// with the next frame. That descriptor gets the RXE error, so the driver discards the frame.
    #[inline]
    fn deliver<M: GuestMemory + ?Sized>(&mut self, memory: &M, frame: RxFrame<'_>) -> RxOutcome {
        let mut ring = self.rx_ring();
        let free = self.free_descriptors(&ring);
        if free * self.buffer_size() < frame.length {
            self.signal_overrun();
            return RxOutcome::NoBuffers;
        }
        let (dma, first) = (Dma::new(memory, &ring), ring.head);
        let mut progress = RxProgress {
            offset: 0,
            free,
            is_intact: true,
        };
        // Handle the first descriptor outside the loop, since most frames need only one.
        self.fill_descriptor(&dma, ring.pop(), frame, &mut progress);
        if progress.offset < frame.length {
            (ring, progress) = self.fill_descriptors(memory, ring, frame, progress);
        }
        let (offset, is_intact) = (progress.offset, progress.is_intact);
        self.set_register(RDH, ring.head);
        if first == ring.tail {
            self.set_ring_full(Direction::Receive, false);
        }
        // Only with `Compat::Qemu` can a frame use the entire ring or start outside it. QEMU
        // reports an overrun in that case, and drivers with a one-descriptor ring rely on this.
        let has_wrapped = ring.head == first || first >= ring.size;
        if !has_wrapped {
            self.signal_used_descriptors(&ring);
        }
        if has_wrapped || offset < frame.length {
            self.signal_overrun();
        }
        if is_intact && offset == frame.length {
            RxOutcome::Delivered
        } else {
            RxOutcome::NoBuffers
        }
    }

    #[inline(never)]
    fn fill_descriptors<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        mut ring: Ring,
        frame: RxFrame<'_>,
        mut progress: RxProgress,
    ) -> (Ring, RxProgress) {
        let dma = Dma::new(memory, &ring);
        while progress.offset < frame.length && progress.free > 0 {
            self.fill_descriptor(&dma, ring.pop(), frame, &mut progress);
        }
        (ring, progress)
    }

    /// Writes the next part of `frame` to the buffer of the descriptor at `address`.
    #[expect(clippy::inline_always, reason = "`deliver` passes constants")]
    #[inline(always)]
    fn fill_descriptor<M: GuestMemory + ?Sized>(
        &mut self,
        dma: &Dma<'_, M>,
        address: u64,
        frame: RxFrame<'_>,
        progress: &mut RxProgress,
    ) {
        progress.free -= 1;
        self.counters.rx_descriptors += 1;
        let start = progress.offset;
        let end = frame.length.min(start + self.buffer_size());
        let Some(bytes) = dma.read_descriptor(address) else {
            self.count_dma_fault("read the receive descriptor", address);
            (progress.offset, progress.is_intact) = (end, false);
            return;
        };
        let mut descriptor = RxDescriptor::from_bytes(bytes);
        // A descriptor with a null buffer address is marked as done and skipped.
        if descriptor.address != 0 {
            let data = frame.bytes.get(start..end.min(frame.bytes.len()));
            if dma
                .write_buffer(descriptor.address, data.unwrap_or(&[]))
                .is_none()
            {
                self.count_dma_fault("write the receive buffer", descriptor.address);
                progress.is_intact = false;
            }
            self.set_rx_status(&mut descriptor, frame, end == frame.length);
            descriptor.length = u16::try_from(end - start).unwrap_or(0);
            progress.offset = end;
        }
        descriptor.status |= STATUS_DD;
        // The frame ends with an error if a DMA access failed, or if the ring ran out of
        // descriptors partway through the frame.
        let is_damaged = if progress.offset == frame.length {
            !progress.is_intact
        } else {
            progress.offset > 0 && progress.free == 0
        };
        if is_damaged {
            descriptor.status |= STATUS_EOP;
            descriptor.errors |= ERROR_RXE;
        }
        // Only the upper eight bytes are written back. The buffer address belongs to the driver.
        let [_, _, _, _, _, _, _, _, fields @ ..] = descriptor.to_bytes();
        if dma
            .write_back(address + 8, u64::from_ne_bytes(fields))
            .is_none()
        {
            self.count_dma_fault("write the receive descriptor", address);
            progress.is_intact = false;
        }
    }

    /// Sets the status, errors and tag of a descriptor that holds a part of `frame`.
    #[inline]
    fn set_rx_status(&self, descriptor: &mut RxDescriptor, frame: RxFrame<'_>, is_last: bool) {
        let checksums = match (self.compat, is_last) {
            (Compat::Datasheet, true) => {
                let end = frame.length - self.fcs_length();
                ChecksumStatus::for_frame(self.register(RXCSUM), &frame.bytes[..end])
            }
            (Compat::Qemu, false) => ChecksumStatus::default(),
            _ => ChecksumStatus::IGNORE,
        };
        let tag = frame.stripped_tag.filter(|_| is_last || self.is_qemu());
        descriptor.checksum = 0;
        descriptor.status =
            checksums.status | flag(is_last, STATUS_EOP) | flag(tag.is_some(), STATUS_VP);
        descriptor.errors = checksums.errors;
        descriptor.vlan_tag = tag.unwrap_or(0);
    }

    /// Raises or schedules the receive interrupt. Also raises RXDMT0 if `ring` is running low on
    /// free descriptors (manual, 3.2.7).
    #[inline]
    fn signal_used_descriptors(&mut self, ring: &Ring) {
        let (delay, now) = (self.receive_delay(), self.now);
        self.interrupts.schedule_interrupt(
            Direction::Receive,
            delay,
            now,
            &mut self.counters.interrupts,
        );
        // RCTL.RDMTS selects a half, a quarter or an eighth of the ring.
        let threshold = ring.size >> ((self.register(RCTL) >> RCTL_RDMTS_SHIFT & 0b11) + 1);
        let left = ring
            .tail
            .checked_sub(ring.head)
            .unwrap_or_else(|| ring.available());
        if left <= threshold {
            self.interrupts.raise(ICR_RXDMT0);
        }
    }

    #[cold]
    fn signal_overrun(&mut self) {
        self.count(MPC);
        self.count(RNBC);
        self.interrupts.raise(ICR_RXO);
    }

    /// Returns the maximum accepted frame length, excluding the frame check sequence.
    fn max_frame_length(&self) -> usize {
        let control = self.register(RCTL);
        let length = if control & RCTL_LPE != 0 {
            JUMBO_MAX
        } else {
            FRAME_MAX
        };
        match self.compat {
            Compat::Datasheet => length,
            Compat::Qemu if control & RCTL_SBP != 0 => usize::MAX,
            Compat::Qemu => length + FCS_LENGTH,
        }
    }

    fn is_receiver_enabled(&self) -> bool {
        self.register(RCTL) & RCTL_EN != 0 && (self.is_link_up() || self.is_loopback())
    }

    fn fcs_length(&self) -> usize {
        if self.register(RCTL) & RCTL_SECRC != 0 {
            0
        } else {
            FCS_LENGTH
        }
    }

    /// Returns the receive buffer size that RCTL.BSIZE and RCTL.BSEX select (manual, 13.4.22).
    fn buffer_size(&self) -> usize {
        let control = self.register(RCTL);
        let sizes: &[usize; 4] = if control & RCTL_BSEX == 0 {
            &[2048, 1024, 512, 256]
        } else {
            &[2048, 16384, 8192, 4096]
        };
        sizes[(control >> RCTL_BSIZE_SHIFT & 0b11) as usize]
    }

    /// Counts the descriptors that a write of `tail` to RDT adds while a frame waits for a poll.
    /// QEMU would have used the first of them at once, so its head would have moved on.
    #[inline]
    pub(crate) fn count_rx_descriptors(&mut self, tail: u32) {
        let was_full = self.is_ring_full(Direction::Receive);
        if (self.has_rx_backlog || was_full) && self.is_qemu() && tail != self.register(RDT) {
            let ring = self.rx_ring();
            let is_full = ring.owned_after(was_full, tail) == Some(ring.size);
            self.set_ring_full(Direction::Receive, is_full && self.is_receiver_enabled());
        }
    }

    fn free_descriptors(&self, ring: &Ring) -> usize {
        if self.is_qemu() {
            return match ring.available_in_qemu() {
                0 if self.is_ring_full(Direction::Receive) => ring.size as usize,
                available => available as usize,
            };
        }
        // If the tail is outside the ring, the head can never reach it. Report no free descriptors,
        // so that unread frames are not overwritten.
        if ring.tail >= ring.size {
            return 0;
        }
        ring.available() as usize
    }
}

/// Length of a frame check sequence in bytes.
const FCS_LENGTH: usize = 4;
const TAG_LENGTH: usize = 4;
/// Maximum frame length, including a VLAN tag but not the frame check sequence.
const FRAME_MAX: usize = 1518;
/// Maximum frame length with long packets enabled (RCTL.LPE), without the frame check sequence.
const JUMBO_MAX: usize = 16380;

//! The transmit path, which assembles and sends the packets in the transmit ring (manual, 3.3 to
//! 3.5).

use vm_memory::GuestMemory;

use crate::backend::Busy;
use crate::descriptor::*;
use crate::device::{Compat, E1000};
use crate::dma::Dma;
use crate::interrupts::Direction;
use crate::offload::{insert_tag, put_checksum};
use crate::registers::*;

/// Saved state of the transmitter: the partly gathered packet, and the offload contexts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TransmitState {
    /// The context for packets without segmentation.
    pub checksum: OffloadContext,
    /// The context for packets with segmentation.
    pub segmentation: OffloadContext,
    /// The bytes of the current packet, at most [`PACKET_MAX`](crate::PACKET_MAX).
    pub packet: Vec<u8>,
    /// Whether the packet's first descriptor, which selects the checksums, has been processed.
    pub begun: bool,
    /// The checksums requested by the packet's first data descriptor.
    pub insert: ChecksumOptions,
    /// Whether the packet's first data descriptor requested segmentation.
    pub segmented: bool,
    /// Whether the packet is too long or could not be read from guest memory. Such a packet is
    /// dropped when its last descriptor is reached.
    pub bad: bool,
}

impl TransmitState {
    #[inline]
    fn clear_packet(&mut self) {
        self.packet.clear();
        self.begun = false;
        self.bad = false;
    }
}

/// The progress of a packet whose transmission was interrupted by a busy backend.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlockedPacket {
    segments_sent: u32,
    /// Number of descriptors left in the current pass over the ring, including the blocked
    /// descriptor. This bounds the resumed pass if the tail is outside the ring.
    descriptors_left: u32,
}

impl BlockedPacket {
    /// The saved-state format has no field for a blocked packet, so it is stored in the otherwise
    /// unused register slots of ICR and ICS. Both are zero if no packet is blocked.
    pub(crate) const WORDS: [u32; 2] = [ICR, ICS];

    pub(crate) fn to_words(self) -> [u32; 2] {
        [self.descriptors_left, self.segments_sent]
    }

    pub(crate) fn from_words([descriptors_left, segments_sent]: [u32; 2]) -> Option<Self> {
        (descriptors_left > 0).then_some(Self {
            segments_sent,
            descriptors_left,
        })
    }
}

type SendFrame<'a> = dyn FnMut(&[u8]) -> Result<(), Busy> + 'a;

impl E1000 {
    /// Passes the frames between TDH and TDT to `send`. If `send` returns `Busy`, the remaining
    /// frames stay pending.
    pub(crate) fn transmit<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        send: &mut SendFrame<'_>,
    ) {
        if std::mem::take(&mut self.kicked) && self.register(TCTL) & TCTL_EN != 0 {
            self.kicked = self.process_ring(memory, send).is_err();
        }
        // Deliver loopback frames only now, because a receive buffer may overlap the transmit ring.
        while let Some(frame) = self.loopback_queue.pop_front() {
            self.receive_frame(memory, &frame);
        }
        self.update_irq();
    }

    /// Schedules one pass over the transmit ring, after a write to TDT or TCTL.
    pub(crate) fn kick(&mut self) {
        self.kicked = true;
        if let Some(blocked) = &mut self.blocked {
            blocked.descriptors_left = u32::MAX;
        }
    }

    /// Counts the descriptors that a write of `tail` to TDT adds to those that wait for a poll.
    #[inline]
    pub(crate) fn count_tx_descriptors(&mut self, tail: u32) {
        let was_full = self.is_ring_full(Direction::Transmit);
        if !self.kicked && !was_full {
            return;
        }
        let ring = self.tx_ring();
        let is_enabled = self.register(TCTL) & TCTL_EN != 0;
        match ring.owned_after(was_full, tail) {
            _ if tail == ring.tail => {}
            Some(owned) if is_enabled && owned >= ring.size => self.fill_tx_ring(tail, owned),
            _ if was_full => self.set_ring_full(Direction::Transmit, false),
            _ => {}
        }
    }

    /// Handles a tail that has reached or passed the head, with `owned` descriptors waiting.
    #[cold]
    fn fill_tx_ring(&mut self, tail: u32, owned: u32) {
        let has_passed = tail != self.register(TDH);
        if has_passed || !self.is_qemu() {
            log::debug!("TDT has overrun TDH, with {owned} descriptors waiting");
            self.errors.bad_rings += 1;
        }
        if !self.is_qemu() {
            return;
        }
        self.set_ring_full(Direction::Transmit, true);
        if has_passed {
            // The driver has overwritten the oldest descriptors, so the rest begin at the tail.
            self.set_register(TDH, tail);
            self.blocked = None;
            self.transmitter.clear_packet();
        }
    }

    /// Forgets the waiting descriptors before the driver changes TDH or moves the ring. QEMU would
    /// have finished with them, and does not look at the new ring before the next kick. A pass
    /// that a busy backend has interrupted continues on the new ring.
    pub(crate) fn abandon_tx_descriptors(&mut self, is_changed: bool) {
        let was_full = self.is_ring_full(Direction::Transmit);
        let is_waiting_for_poll = is_changed && self.blocked.is_none();
        if !self.is_qemu() || !is_waiting_for_poll && !was_full {
            return;
        }
        self.set_ring_full(Direction::Transmit, false);
        let was_kicked = std::mem::take(&mut self.kicked) && self.register(TCTL) & TCTL_EN != 0;
        if was_kicked {
            self.interrupts.raise(ICR_TXQE);
        }
        if was_full || was_kicked && self.tx_ring().available() > 0 {
            log::debug!("the transmit ring was changed while descriptors were waiting");
            self.errors.bad_rings += 1;
        }
        self.cancel_blocked_packet();
    }

    /// Discards the gathered data of a blocked packet, after the driver has rewritten TDH.
    pub(crate) fn cancel_blocked_packet(&mut self) {
        if self.blocked.take().is_some() {
            self.transmitter.clear_packet();
        }
    }

    fn process_ring<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        send: &mut SendFrame<'_>,
    ) -> Result<(), Busy> {
        let mut ring = self.tx_ring();
        let mut count = if self.is_qemu() {
            ring.available_in_qemu()
        } else {
            ring.available()
        };
        let is_full = count == 0 && self.is_ring_full(Direction::Transmit);
        if is_full {
            count = ring.size;
            self.set_ring_full(Direction::Transmit, false);
        }
        if count == 0 && ring.head != ring.tail && ring.size != 0 {
            log::debug!("TDH is outside of the ring: {ring:?}");
            self.errors.bad_rings += 1;
        }
        if let Some(blocked) = self.blocked.filter(|_| ring.tail >= ring.size) {
            count = count.min(blocked.descriptors_left);
        }
        let dma = Dma::new(memory, &ring);
        for done in 0..count {
            if self.process_descriptor(&dma, ring.pop(), send).is_err() {
                self.blocked.get_or_insert_default().descriptors_left = count - done;
                self.set_ring_full(Direction::Transmit, is_full && done == 0);
                return Err(Busy);
            }
            self.blocked = None;
            self.set_register(TDH, ring.head);
        }
        if count > 0 || self.is_qemu() {
            self.interrupts.raise(ICR_TXQE);
        }
        Ok(())
    }

    #[inline]
    fn process_descriptor<M: GuestMemory + ?Sized>(
        &mut self,
        dma: &Dma<'_, M>,
        address: u64,
        send: &mut SendFrame<'_>,
    ) -> Result<(), Busy> {
        let Some(bytes) = dma.read_descriptor(address) else {
            self.count_dma_fault("read the transmit descriptor", address);
            // Drop any packet in progress, since one of its buffers may be missing.
            self.transmitter.bad |= self.transmitter.begun;
            return Ok(());
        };
        let (bytes, mut report_flags) = if self.is_qemu() {
            (mask_like_qemu(bytes), CMD_RS | CMD_RPS)
        } else {
            (bytes, CMD_RS)
        };
        let descriptor = TxDescriptor::from_bytes(bytes);
        let command = descriptor.command();
        let buffer = match descriptor {
            TxDescriptor::Context(descriptor) => {
                // Segmented and unsegmented packets have separate contexts.
                if command & CMD_TSE != 0 {
                    self.transmitter.segmentation = descriptor.context;
                } else {
                    self.transmitter.checksum = descriptor.context;
                }
                None
            }
            TxDescriptor::Data(data) => Some((data, Checksum::Context)),
            TxDescriptor::Legacy(legacy) => {
                // Frames are sent synchronously, so "report packet sent" acts like "report status"
                // (manual, 3.3.3.1).
                report_flags |= CMD_RPS;
                Some(self.convert_legacy(legacy))
            }
        };
        if let Some((data, checksum)) = buffer {
            self.process_buffer(dma, data, checksum, send)?;
        }
        self.counters.tx_descriptors += 1;
        if command & report_flags != 0 {
            // Clear the collision and underrun bits, since those errors never occur (manual,
            // 3.3.3.2).
            let status = descriptor.status() & !0xf | STATUS_DD;
            if dma.write_back(address + STATUS_OFFSET, status).is_none() {
                self.count_dma_fault("write the transmit descriptor", address);
            }
            self.signal_write_back(command);
        }
        Ok(())
    }

    #[inline]
    fn convert_legacy(&self, legacy: LegacyDescriptor) -> (DataDescriptor, Checksum) {
        let data = DataDescriptor {
            address: legacy.address,
            length: legacy.length.into(),
            // The legacy IC bit would be read as TSE in a data descriptor.
            command: legacy.command & !CMD_IC,
            vlan_tag: legacy.vlan_tag,
            ..DataDescriptor::default()
        };
        let checksum = if self.is_qemu() {
            // QEMU ignores the IC bit. If the packet began with a data descriptor, that
            // descriptor's checksum options still apply.
            Checksum::Context
        } else if legacy.command & CMD_IC != 0 {
            Checksum::Legacy {
                start: legacy.checksum_start,
                offset: legacy.checksum_offset,
            }
        } else {
            Checksum::None
        };
        (data, checksum)
    }

    #[inline]
    fn signal_write_back(&mut self, command: u8) {
        if command & CMD_IDE != 0 {
            let (delay, now) = (self.transmit_delay(), self.now);
            self.interrupts.schedule_interrupt(
                Direction::Transmit,
                delay,
                now,
                &mut self.counters.interrupts,
            );
        } else {
            self.interrupts.expire(Direction::Transmit);
        }
    }

    /// Appends a buffer to the current packet, and sends the packet if the descriptor has EOP set.
    ///
    /// If the backend is busy, the append is undone so that the descriptor can be retried. Data
    /// from earlier descriptors is kept, because the driver may already have reused their buffers.
    #[inline]
    fn process_buffer<M: GuestMemory + ?Sized>(
        &mut self,
        dma: &Dma<'_, M>,
        data: DataDescriptor,
        checksum: Checksum,
        send: &mut SendFrame<'_>,
    ) -> Result<(), Busy> {
        let transmitter = &mut self.transmitter;
        let (had_begun, earlier_bytes) = (transmitter.begun, transmitter.packet.len());
        if !had_begun {
            transmitter.begun = true;
            transmitter.insert = data.checksums;
            transmitter.segmented = data.command & CMD_TSE != 0;
            let is_tagged = transmitter.segmented && data.command & CMD_VLE != 0;
            let tag = u32::from(data.vlan_tag) | HAS_TAG;
            self.set_register(TSO_VLAN_TAG_SLOT, if is_tagged { tag } else { 0 });
        }
        self.gather(dma, data.address, data.length as usize);
        if data.command & CMD_EOP == 0 {
            return Ok(());
        }
        let tag = match self.register(TSO_VLAN_TAG_SLOT) {
            _ if self.register(CTRL) & CTRL_VME == 0 => None,
            0 => (data.command & CMD_VLE != 0).then_some(data.vlan_tag),
            first => Some((first & 0xffff) as u16),
        };
        if !self.transmitter.bad && self.send_packet(checksum, tag, send).is_err() {
            self.transmitter.packet.truncate(earlier_bytes);
            self.transmitter.begun = had_begun;
            return Err(Busy);
        }
        self.transmitter.clear_packet();
        Ok(())
    }

    #[inline]
    fn gather<M: GuestMemory + ?Sized>(&mut self, dma: &Dma<'_, M>, address: u64, length: usize) {
        let transmitter = &mut self.transmitter;
        let end = transmitter.packet.len() + length;
        if transmitter.bad || length == 0 {
            return;
        }
        if end > PACKET_MAX {
            transmitter.bad = true;
            log::debug!("dropped a packet of more than {PACKET_MAX} bytes");
            self.errors.long_packets += 1;
        } else if dma
            .read_buffer(address, length, &mut transmitter.packet)
            .is_none()
        {
            transmitter.packet.resize(end, 0);
            transmitter.bad = true;
            self.count_dma_fault("read the transmit buffer", address);
        }
    }

    /// Sends the assembled packet. Offloads modify a copy, so the original is still intact if the
    /// send must be retried.
    #[inline]
    fn send_packet(
        &mut self,
        checksum: Checksum,
        tag: Option<u16>,
        send: &mut SendFrame<'_>,
    ) -> Result<(), Busy> {
        let packet = std::mem::take(&mut self.transmitter.packet);
        let has_checksum = match checksum {
            Checksum::None => false,
            Checksum::Legacy { .. } => true,
            Checksum::Context => self.transmitter.insert != ChecksumOptions::default(),
        };
        let result = if self.transmitter.segmented {
            self.with_scratch(|nic, frame| nic.send_segments(&packet, frame, tag, send))
        } else if has_checksum || tag.is_some() || packet.len() < FRAME_MIN {
            self.with_scratch(|nic, frame| {
                frame.extend_from_slice(&packet);
                nic.insert_checksums(checksum, frame);
                nic.tag_pad_and_send(frame, tag, send)
            })
        } else {
            self.send_frame(&packet, send)
        };
        self.transmitter.packet = packet;
        result
    }

    fn insert_checksums(&self, checksum: Checksum, frame: &mut [u8]) {
        match checksum {
            Checksum::None => {}
            Checksum::Legacy { start, offset } => {
                put_checksum(frame, start, offset, 0, self.compat);
            }
            Checksum::Context => {
                let context = &self.transmitter.checksum;
                context.insert_checksums(self.transmitter.insert, frame, self.compat);
            }
        }
    }

    /// Performs segmentation offload: sends the payload in MSS-sized parts, each with a copy of the
    /// headers (manual, 3.5). `frame` is scratch space.
    #[inline(never)]
    fn send_segments(
        &mut self,
        packet: &[u8],
        frame: &mut Vec<u8>,
        tag: Option<u16>,
        send: &mut SendFrame<'_>,
    ) -> Result<(), Busy> {
        let (context, checksums) = (self.transmitter.segmentation, self.transmitter.insert);
        let (header, mss) = (usize::from(context.header), usize::from(context.segment));
        let is_qemu = self.is_qemu();
        if mss == 0 || header > packet.len() || header == 0 && !is_qemu {
            log::debug!("dropped a TSO packet with MSS {mss} and header length {header}");
            self.errors.bad_segmentation += 1;
            return Ok(());
        }
        let (headers, payload) = packet.split_at(header);
        // QEMU sends an extra header-only frame if the payload length is a multiple of the MSS.
        let empty_segment = (is_qemu && payload.len().is_multiple_of(mss)).then_some(&[][..]);
        let segments = payload.chunks(mss).chain(empty_segment).enumerate();
        // After backpressure, resume with the first segment that the backend did not accept.
        let sent = self.blocked.unwrap_or_default().segments_sent;
        for (index, segment) in segments.skip(sent as usize) {
            frame.clear();
            frame.extend_from_slice(headers);
            frame.extend_from_slice(segment);
            // QEMU identifies the last segment using the payload length declared in the context,
            // not the actual length.
            let total = if is_qemu {
                context.payload as usize
            } else {
                payload.len()
            };
            let is_last = total
                .checked_sub(index * mss)
                .is_some_and(|left| left <= mss);
            context.update_headers(frame, index, is_last);
            if checksums.transport || !is_qemu {
                context.add_pseudo_header_length(frame);
            }
            context.insert_checksums(checksums, frame, self.compat);
            if self.tag_pad_and_send(frame, tag, send).is_err() {
                let sent = u32::try_from(index).expect("a segment has a byte of the packet");
                self.blocked.get_or_insert_default().segments_sent = sent;
                return Err(Busy);
            }
        }
        self.count(TSCTC);
        Ok(())
    }

    fn tag_pad_and_send(
        &mut self,
        frame: &mut Vec<u8>,
        tag: Option<u16>,
        send: &mut SendFrame<'_>,
    ) -> Result<(), Busy> {
        if let Some(tag) = tag {
            insert_tag(frame, self.vlan_ether_type(), tag);
        }
        let (shortest, padded) = match self.compat {
            Compat::Qemu => (1, 0),
            Compat::Datasheet if self.register(TCTL) & TCTL_PSP != 0 => (1, FRAME_MIN),
            Compat::Datasheet => (FRAME_MIN, 0),
        };
        if frame.len() < shortest {
            log::debug!("dropped a frame of only {} bytes", frame.len());
            self.errors.short_frames += 1;
            return Ok(());
        }
        frame.resize(frame.len().max(padded), 0);
        self.send_frame(frame, send)
    }

    #[inline]
    fn send_frame(&mut self, frame: &[u8], send: &mut SendFrame<'_>) -> Result<(), Busy> {
        if self.is_loopback() {
            self.queue_loopback(frame);
        } else if self.can_send_to_network() {
            send(frame)?;
        }
        self.count_sent(frame);
        Ok(())
    }

    #[cold]
    fn queue_loopback(&mut self, frame: &[u8]) {
        if self.loopback_queue.len() < LOOPBACK_QUEUE_MAX {
            self.loopback_queue.push_back(frame.to_vec());
        } else {
            self.errors.loopback_overruns += 1;
        }
    }
}

/// QEMU decodes only the lowest bit of DTYP, and 16 bits of a buffer's length.
#[inline]
fn mask_like_qemu(mut bytes: [u8; 16]) -> [u8; 16] {
    if bytes[11] & CMD_DEXT != 0 {
        bytes[10] &= if bytes[10] & 0x10 == 0 { 0x0f } else { 0x10 };
    }
    bytes
}

/// The checksum offload for an unsegmented packet, as selected by its last descriptor.
#[derive(Clone, Copy, Debug)]
enum Checksum {
    None,
    Legacy {
        start: u8,
        offset: u8,
    },
    /// Insert the checksums that the packet's first descriptor requested, using the current
    /// context.
    Context,
}

/// Maximum length of a packet before segmentation: 64 KiB of payload plus 256 bytes of headers.
pub const PACKET_MAX: usize = 0x1_0000 + 256;
/// The register slot that stores the VLAN tag from a segmented packet's first descriptor (manual,
/// 3.3.7.1). The format of [`TransmitState`] cannot change, so the tag is kept in the unused
/// storage of the write-only IMC register.
const TSO_VLAN_TAG_SLOT: u32 = IMC;
const HAS_TAG: u32 = 1 << 16;
/// Minimum length of a frame without its frame check sequence.
pub(crate) const FRAME_MIN: usize = 60;
/// Maximum number of frames waiting for loopback.
const LOOPBACK_QUEUE_MAX: usize = 256;

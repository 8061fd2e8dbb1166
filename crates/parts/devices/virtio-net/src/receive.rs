//! Delivery of frames to the driver.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, Handled, Request, Room};

use crate::cable::Cable;
use crate::checksum::is_valid;
use crate::coalesce::{Joined, Offload};
use crate::device::{PACKET_MAX, VirtioNet};
use crate::features::NetFeatures;
use crate::header::{Header, LENGTH};
use crate::offload::fill_checksum;

impl VirtioNet {
    /// Returns whether the driver accepts packets with this offload. Those with an incomplete
    /// checksum are always accepted, as the device can complete it.
    #[must_use]
    pub fn takes(&self, offload: Offload) -> bool {
        let needed = offload.0.guest_feature();
        needed.is_some_and(|needed| self.features().contains(needed))
    }

    /// Returns the first pending frame, if it belongs to `pair`.
    pub(crate) fn next_frame<'c>(&self, pair: u16, cable: &'c impl Cable) -> Option<&'c [u8]> {
        let first = cable.waiting().front()?;
        (self.pair_for(first) == pair).then_some(first)
    }

    /// Removes the next frames of `pair` that the driver does not want, which needs no buffer.
    pub(crate) fn drop_unwanted(&mut self, pair: u16, cable: &mut impl Cable) {
        while let Some(frame) = self.next_frame(pair, cable) {
            let offload = cable.offload();
            let is_filtered = !self.link || !self.filter.accepts(frame);
            if !is_filtered && self.takes(offload) && offload.0.matches_packet(frame) {
                return;
            }
            self.counts.rx_dropped += u64::from(!is_filtered);
            cable.forget(1);
        }
    }

    /// Delivers as many of the first frames as can be merged into one packet.
    pub(crate) fn receive<M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        mut request: Request<'_, M>,
        cable: &mut impl Cable,
    ) -> Handled {
        let mut joiner = std::mem::take(&mut self.joiner);
        let alone = || Joined {
            packet: &cable.waiting()[0],
            offload: cable.offload(),
            count: 1,
        };
        // Merged frames belong to one flow, and so to one pair.
        let mut joined = match cable.offload() == Offload::NONE {
            true => joiner.join(cable.waiting().iter().map(Vec::as_slice), self.features()),
            false => alone(),
        };
        let mut room = self.gather(&mut request, joined.packet);
        if joined.count > 1 && room == Room::NotYet {
            // A short ring may never have room for the merged packet.
            joined = alone();
            room = self.gather(&mut request, joined.packet);
        }
        request.round().timing.leaves_kicks = room != Room::Enough;
        let merges = self.features().contains(NetFeatures::MRG_RXBUF);
        let mut gone = joined.count;
        let handled = match room {
            Room::NotYet => {
                gone = 0;
                request.put_back()
            }
            Room::Never => {
                self.counts.rx_dropped += 1;
                request.put_back()
            }
            // The header with the buffer count must be in the frame's first chain.
            Room::Enough if merges && request.writable_bytes() == 0 => {
                gone = 0;
                let _ = request.gather(0);
                request.complete(0)
            }
            Room::Enough => {
                let written = self.deliver(&request, joined.packet, joined.offload.0);
                request.complete(written)
            }
        };
        self.joiner = joiner;
        cable.forget(gone);
        self.drop_unwanted(pair, cable);
        handled
    }

    /// A driver without mergeable buffers must provide ones that hold any frame (5.1.6.3.1).
    fn gather<M: GuestMemory + ?Sized>(&self, request: &mut Request<'_, M>, frame: &[u8]) -> Room {
        match self.features().contains(NetFeatures::MRG_RXBUF) {
            true => request.gather((LENGTH + frame.len()) as u64),
            false => Room::Enough,
        }
    }

    /// Writes a frame to the request's chains, and returns the used length. That is 0 after a
    /// failure, because the driver discards empty chains but would accept a partly written frame.
    fn deliver<M: GuestMemory + ?Sized>(
        &mut self,
        request: &Request<'_, M>,
        frame: &[u8],
        header: Header,
    ) -> u32 {
        let believes = self.features().contains(NetFeatures::GUEST_CSUM);
        if header.needs_checksum() && !believes {
            let mut finished = std::mem::take(&mut self.packet);
            frame.clone_into(&mut finished);
            fill_checksum(header, &mut finished);
            let written = self.deliver(request, &finished, Header::default());
            self.packet = finished;
            return written;
        }
        let needed = LENGTH + frame.len();
        let room: u64 = request.chains().map(Chain::writable_bytes).sum();
        if room < needed as u64 || !self.write_frame(request, frame, header) {
            self.counts.rx_dropped += 1;
            return 0;
        }
        self.counts.rx_frames += 1;
        self.counts.rx_bytes += frame.len() as u64;
        u32::try_from(needed).unwrap_or(0)
    }

    /// Returns whether all buffers are in memory.
    fn write_frame<M: GuestMemory + ?Sized>(
        &mut self,
        request: &Request<'_, M>,
        frame: &[u8],
        mut header: Header,
    ) -> bool {
        if !header.needs_checksum() {
            let believes = self.features().contains(NetFeatures::GUEST_CSUM);
            header.set_checked(believes && (header.is_checked() || is_valid(frame)));
        }
        let chains = request.chains().count();
        self.counts.rx_checked += u64::from(header.is_checked());
        self.counts.rx_merged += chains as u64 - 1;
        let header = header.for_driver(u16::try_from(chains).unwrap_or(u16::MAX));
        let mut done = 0;
        request.chains().all(|chain| {
            let room = usize::try_from(chain.writable_bytes()).unwrap_or(usize::MAX);
            let length = room.min(LENGTH + frame.len() - done);
            done += length;
            write_piece(
                chain,
                request.memory(),
                &header,
                frame,
                done - length,
                length,
            )
        })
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

const _: () = assert!(LENGTH + PACKET_MAX < u32::MAX as usize);

//! Builds the frames of UDP datagrams for the guest.

use std::net::SocketAddrV4;

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    ETHERNET_HEADER_LEN, EthernetFrame, EthernetProtocol, EthernetRepr, IPV4_HEADER_LEN, IpAddress,
    IpProtocol, Ipv4Packet, UDP_HEADER_LEN, UdpPacket, UdpRepr,
};

use super::{Nat, ROUTER_MAC};

impl Nat {
    /// Delivers a UDP datagram with source `from` to a guest port, fragmenting it if necessary.
    /// Drops datagrams that exceed the IPv4 size limit.
    pub fn deliver(&mut self, from: SocketAddrV4, port: u16, bytes: &[u8]) {
        let length = UDP_HEADER_LEN + bytes.len();
        if length + IPV4_HEADER_LEN > usize::from(u16::MAX) {
            return;
        }
        let mut datagram = vec![0; length];
        let header = UdpRepr {
            src_port: from.port(),
            dst_port: port,
        };
        header.emit(
            &mut UdpPacket::new_unchecked(&mut datagram),
            &IpAddress::Ipv4(*from.ip()),
            &IpAddress::Ipv4(self.addresses.guest),
            bytes.len(),
            |payload| payload.copy_from_slice(bytes),
            &ChecksumCapabilities::default(),
        );
        self.datagrams = self.datagrams.wrapping_add(1);
        let pieces = datagram.chunks(FRAGMENT);
        let last = pieces.len() - 1;
        for (number, piece) in pieces.enumerate() {
            let packet = IPV4_HEADER_LEN + piece.len();
            let mut frame = vec![0; ETHERNET_HEADER_LEN + packet];
            let ethernet = EthernetRepr {
                src_addr: ROUTER_MAC,
                dst_addr: self.guest,
                ethertype: EthernetProtocol::Ipv4,
            };
            let mut framed = EthernetFrame::new_unchecked(&mut frame);
            ethernet.emit(&mut framed);
            let mut ip = Ipv4Packet::new_unchecked(framed.payload_mut());
            ip.set_version(4);
            ip.set_header_len(20);
            ip.set_total_len(u16::try_from(packet).unwrap_or(u16::MAX));
            ip.set_ident(self.datagrams);
            ip.set_more_frags(number < last);
            ip.set_frag_offset(u16::try_from(number * FRAGMENT).unwrap_or(u16::MAX));
            ip.set_hop_limit(64);
            ip.set_next_header(IpProtocol::Udp);
            ip.set_src_addr(*from.ip());
            ip.set_dst_addr(self.addresses.guest);
            ip.payload_mut().copy_from_slice(piece);
            ip.fill_checksum();
            self.queues.to_guest.push_back(frame);
        }
        self.next_poll = Some(self.now);
    }
}

/// The payload size of a fragment. Must be a multiple of eight.
const FRAGMENT: usize = 1480;

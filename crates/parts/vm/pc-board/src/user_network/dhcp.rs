//! A DHCP server with one fixed lease. See RFC 2131, 4.1 (reply addressing) and 4.3.2 (requests).

use smoltcp::socket::udp;
use smoltcp::wire::{
    DHCP_SERVER_PORT, DhcpMessageType, DhcpPacket, DhcpRepr, EthernetFrame, EthernetProtocol,
    IpAddress, IpEndpoint, IpProtocol, Ipv4Address, Ipv4Packet, UdpPacket,
};

use super::addresses::UserAddresses;

/// Handles one pending request, if any. Returns whether a lease was acknowledged.
pub(super) fn serve_dhcp_request(
    socket: &mut udp::Socket<'_>,
    addresses: &UserAddresses,
) -> Option<bool> {
    let request = socket.recv().ok()?.0.to_vec();
    let packet = DhcpPacket::new_checked(&request[..]).ok();
    let parsed = packet
        .as_ref()
        .and_then(|packet| DhcpRepr::parse(packet).ok());
    let Some((request, message_type)) =
        parsed.and_then(|request| Some((request.clone(), reply_type(&request, addresses)?)))
    else {
        return Some(false);
    };
    let reply = dhcp_reply(&request, message_type, addresses);
    let mut bytes = vec![0; reply.buffer_len()];
    let emitted = reply.emit(&mut DhcpPacket::new_unchecked(&mut bytes));
    // Unicast only to a client with a valid address; any other client needs a broadcast.
    let to = match request.client_ip {
        own if has_address(own) && message_type == DhcpMessageType::Ack => own,
        _ => Ipv4Address::BROADCAST,
    };
    let to = IpEndpoint::new(IpAddress::Ipv4(to), 68);
    let sent = emitted.is_ok() && socket.send_slice(&bytes, to).is_ok();
    let is_lease = request.message_type == DhcpMessageType::Request;
    Some(sent && is_lease && message_type == DhcpMessageType::Ack)
}

fn has_address(address: Ipv4Address) -> bool {
    address != Ipv4Address::UNSPECIFIED
}

/// The reply type, or `None` if the message needs no reply.
fn reply_type(request: &DhcpRepr<'_>, addresses: &UserAddresses) -> Option<DhcpMessageType> {
    match request.message_type {
        DhcpMessageType::Discover => Some(DhcpMessageType::Offer),
        DhcpMessageType::Inform => Some(DhcpMessageType::Ack),
        DhcpMessageType::Request => {
            let server = request.server_identifier;
            if server.is_some_and(|server| server != addresses.router) {
                // The client has chosen another server.
                return None;
            }
            let own = Some(request.client_ip).filter(|own| has_address(*own));
            let wanted = request.requested_ip.or(own);
            Some(match wanted {
                Some(wanted) if wanted != addresses.guest => DhcpMessageType::Nak,
                _ => DhcpMessageType::Ack,
            })
        }
        _ => None,
    }
}

fn dhcp_reply<'a>(
    request: &DhcpRepr<'a>,
    message_type: DhcpMessageType,
    addresses: &UserAddresses,
) -> DhcpRepr<'a> {
    let is_refused = message_type == DhcpMessageType::Nak;
    // A `DHCPINFORM` client already has an address and gets no lease.
    let gives_address = !is_refused && request.message_type != DhcpMessageType::Inform;
    let knows_own = !is_refused && has_address(request.client_ip);
    let mut reply = DhcpRepr {
        message_type,
        secs: 0,
        client_ip: match knows_own {
            true => request.client_ip,
            false => Ipv4Address::UNSPECIFIED,
        },
        your_ip: match gives_address {
            true => addresses.guest,
            false => Ipv4Address::UNSPECIFIED,
        },
        server_ip: match is_refused {
            true => Ipv4Address::UNSPECIFIED,
            false => addresses.router,
        },
        router: (!is_refused).then_some(addresses.router),
        subnet_mask: (!is_refused).then_some(addresses.mask()),
        broadcast: !knows_own,
        requested_ip: None,
        client_identifier: None,
        server_identifier: Some(addresses.router),
        parameter_request_list: None,
        dns_servers: (!is_refused).then(Default::default),
        max_size: None,
        renew_duration: None,
        rebind_duration: None,
        lease_duration: gives_address.then_some(86_400),
        additional_options: &[],
        ..request.clone()
    };
    if let Some(names) = &mut reply.dns_servers {
        let _ = names.push(addresses.names);
    }
    reply
}

/// UDP sends a computed checksum of 0 as 0xffff (RFC 768). Busybox's `udhcpc` compares that with
/// its own 0, and drops the reply. Each retry has the same checksum, so the guest gets no address.
/// Such a reply is therefore sent without a checksum, which IPv4 allows.
pub(super) fn omit_checksum_that_udhcpc_rejects(frame: &mut [u8]) {
    let mut frame = EthernetFrame::new_unchecked(frame);
    if frame.ethertype() != EthernetProtocol::Ipv4 {
        return;
    }
    let mut packet = Ipv4Packet::new_unchecked(frame.payload_mut());
    if packet.next_header() == IpProtocol::Udp
        && let Ok(mut datagram) = UdpPacket::new_checked(packet.payload_mut())
        && datagram.src_port() == DHCP_SERVER_PORT
        && datagram.checksum() == 0xffff
    {
        datagram.set_checksum(0);
    }
}

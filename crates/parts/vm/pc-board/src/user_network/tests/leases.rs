//! Tests the DHCP server against RFC 2131, acting as the guest's client.

use smoltcp::wire::{DhcpMessageType, DhcpPacket, DhcpRepr};

use super::*;

fn dhcp(message_type: DhcpMessageType) -> DhcpRepr<'static> {
    DhcpRepr {
        message_type,
        transaction_id: 7,
        secs: 0,
        client_hardware_address: GUEST_MAC,
        client_ip: Ipv4Address::UNSPECIFIED,
        your_ip: Ipv4Address::UNSPECIFIED,
        server_ip: Ipv4Address::UNSPECIFIED,
        router: None,
        subnet_mask: None,
        relay_agent_ip: Ipv4Address::UNSPECIFIED,
        broadcast: false,
        requested_ip: None,
        client_identifier: None,
        server_identifier: None,
        parameter_request_list: None,
        dns_servers: None,
        max_size: None,
        lease_duration: None,
        renew_duration: None,
        rebind_duration: None,
        additional_options: &[],
    }
}

fn encode_dhcp_request(request: &DhcpRepr<'_>) -> Vec<u8> {
    let mut bytes = vec![0; request.buffer_len()];
    let packet = &mut DhcpPacket::new_unchecked(&mut bytes);
    request.emit(packet).unwrap();
    bytes
}

#[test]
fn dhcp_offers_and_acknowledges_the_address() {
    let mut network = UserNetwork::new();
    let asked = [
        (DhcpMessageType::Discover, DhcpMessageType::Offer, 0),
        (DhcpMessageType::Request, DhcpMessageType::Ack, 1),
    ];
    for (request, reply, leases) in asked {
        let to = Ipv4Address::BROADCAST;
        let request = encode_dhcp_request(&dhcp(request));
        let frame = datagram(Ipv4Address::UNSPECIFIED, to, [68, 67], &request);
        let bytes = exchange_datagram(&mut network, &frame, 1_000_000).expect("an answer");
        let packet = DhcpPacket::new_checked(&bytes[..]).unwrap();
        let answered = DhcpRepr::parse(&packet).unwrap();
        assert_eq!(answered.message_type, reply);
        assert_eq!((answered.your_ip, answered.router), (GUEST, Some(ROUTER)));
        assert_eq!(answered.transaction_id, 7);
        assert_eq!(answered.dns_servers.unwrap()[..], [ROUTER]);
        assert_eq!(network.counts().leases, leases);
    }
}

#[test]
fn reply_whose_sum_is_zero_has_no_checksum() {
    let checksum_of_reply = |transaction_id| {
        let request = encode_dhcp_request(&DhcpRepr {
            transaction_id,
            ..dhcp(DhcpMessageType::Request)
        });
        let to = Ipv4Address::BROADCAST;
        let mut network = UserNetwork::new();
        network.send(
            &datagram(Ipv4Address::UNSPECIFIED, to, [68, 67], &request),
            1,
        );
        let mut frames = VecDeque::new();
        network.advance(1, &mut frames);
        UdpPacket::new_checked(&frames[0][34..]).unwrap().checksum()
    };
    let checksum = checksum_of_reply(0);
    assert_ne!(checksum, 0);
    // The reply repeats the ID, and data that includes its own checksum has the checksum 0.
    assert_eq!(checksum_of_reply(checksum.into()), 0);
}

/// Sends `request` from a guest that already has an address. Returns the reply's message type, the
/// address that it assigns, and whether it was broadcast.
fn asked_by_guest(request: &DhcpRepr<'_>) -> Option<(DhcpMessageType, Ipv4Address, bool)> {
    let mut guest = Guest::new();
    let handle = guest.add(udp_socket(68));
    let to = IpEndpoint::new(IpAddress::Ipv4(ROUTER), 67);
    guest
        .datagrams(handle)
        .send_slice(&encode_dhcp_request(request), to)
        .unwrap();
    for _ in 0..100 {
        guest.step();
        if let Ok((answer, from)) = guest.datagrams(handle).recv() {
            let packet = DhcpPacket::new_checked(answer).unwrap();
            let answer = DhcpRepr::parse(&packet).unwrap();
            let everybody = Some(IpAddress::Ipv4(Ipv4Address::BROADCAST));
            let to_all = from.local_address == everybody;
            return Some((answer.message_type, answer.your_ip, to_all));
        }
    }
    None
}

#[test]
fn renewal_ack_is_unicast() {
    let renewal = |client_ip| DhcpRepr {
        client_ip,
        ..dhcp(DhcpMessageType::Request)
    };
    let renewed = asked_by_guest(&renewal(GUEST));
    assert_eq!(renewed, Some((DhcpMessageType::Ack, GUEST, false)));
    let wrong = asked_by_guest(&renewal(Ipv4Address::new(10, 0, 2, 99)));
    let nobody = Ipv4Address::UNSPECIFIED;
    assert_eq!(wrong, Some((DhcpMessageType::Nak, nobody, true)));
}

#[test]
fn wrong_address_gets_nak_and_other_server_is_ignored() {
    let asked = |requested: [u8; 4], server: Option<Ipv4Address>| {
        asked_by_guest(&DhcpRepr {
            requested_ip: Some(requested.into()),
            server_identifier: server,
            ..dhcp(DhcpMessageType::Request)
        })
    };
    let nobody = Ipv4Address::UNSPECIFIED;
    let refused = Some((DhcpMessageType::Nak, nobody, true));
    assert_eq!(asked([10, 0, 2, 99], None), refused);
    assert_eq!(asked([10, 0, 2, 99], Some(ROUTER)), refused);
    let reclaimer = Some((DhcpMessageType::Ack, GUEST, true));
    assert_eq!(asked([10, 0, 2, 15], Some(ROUTER)), reclaimer);
    let other = Ipv4Address::new(10, 0, 2, 9);
    assert_eq!(asked([10, 0, 2, 15], Some(other)), None);
}

#[test]
fn inform_is_acknowledged_without_lease() {
    let informed = asked_by_guest(&DhcpRepr {
        client_ip: GUEST,
        ..dhcp(DhcpMessageType::Inform)
    });
    let nobody = Ipv4Address::UNSPECIFIED;
    assert_eq!(informed, Some((DhcpMessageType::Ack, nobody, false)));
}

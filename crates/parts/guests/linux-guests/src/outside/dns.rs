//! Forwards the guest's DNS queries to the host's name servers, in their order. If all refuse, the
//! guest gets SERVFAIL at once instead of waiting for its timeout.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};

use mio::net::UdpSocket;
use mio::{Interest, Registry, Token};

use super::DNS;

/// The server's address as the guest knows it, and the guest's port.
type Client = (SocketAddrV4, u16);

#[derive(Debug)]
pub(super) struct Forwarder {
    servers: Vec<SocketAddr>,
    /// The server that answered most recently. It gets TCP queries, with which a guest retries
    /// after a truncated answer.
    pub(super) tcp_server: SocketAddr,
    /// Names that are answered here, in wire format.
    local_names: Vec<(Vec<u8>, Ipv4Addr)>,
    queries: VecDeque<Query>,
}

#[derive(Debug)]
struct Query {
    client: Client,
    message: Vec<u8>,
    /// These sockets are connected, because unconnected ones do not report ICMP errors.
    sockets: Vec<(UdpSocket, SocketAddr)>,
    next_server: usize,
    sent_at: u64,
    /// The response to send if no server returns a usable one.
    fallback: Vec<u8>,
}

impl Forwarder {
    /// Uses the name servers in the text of a `resolv.conf`.
    pub(super) fn new(configuration: &str) -> Self {
        let addresses = configuration.lines().filter_map(|line| {
            let rest = line.trim().strip_prefix("nameserver")?.trim();
            rest.split([' ', '\t', '#', ';'])
                .next()?
                .parse::<IpAddr>()
                .ok()
        });
        let mut servers: Vec<SocketAddr> = addresses
            .take(SERVERS_MAX)
            .map(|ip| (ip, PORT).into())
            .collect();
        if servers.is_empty() {
            servers.push((Ipv4Addr::LOCALHOST, PORT).into());
        }
        Self {
            tcp_server: servers[0],
            servers,
            local_names: Vec::new(),
            queries: VecDeque::new(),
        }
    }

    pub(super) fn add_name(&mut self, name: &'static str, address: Ipv4Addr) {
        let mut encoded = Vec::new();
        for label in name.split('.').chain([""]) {
            encoded.push(u8::try_from(label.len()).expect("a label has at most 63 bytes"));
            encoded.extend(label.bytes());
        }
        self.local_names.push((encoded, address));
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queries.is_empty()
    }

    /// Queues a query for [`advance`](Self::advance). A message without a header is dropped.
    pub(super) fn submit(&mut self, client: Client, message: Vec<u8>) {
        if message.len() < HEADER {
            return;
        }
        if self.queries.len() == QUERIES_MAX {
            self.queries.pop_front();
        }
        let (fallback, next_server) = match self.local_response(&message) {
            Some(response) => (response, self.servers.len()),
            None => (response(&message, SERVFAIL), 0),
        };
        self.queries.push_back(Query {
            client,
            message,
            sockets: Vec::new(),
            next_server,
            sent_at: 0,
            fallback,
        });
    }

    /// Sends the queries that are due, and returns the responses for the guest.
    pub(super) fn advance(
        &mut self,
        now: u64,
        has_event: bool,
        registry: &Registry,
    ) -> Vec<(Client, Vec<u8>)> {
        let mut responses = Vec::new();
        self.queries.retain_mut(|query| {
            if has_event && let Some((server, response)) = query.receive() {
                self.tcp_server = server;
                responses.push((query.client, response));
                return false;
            }
            while (query.sockets.is_empty() || now.saturating_sub(query.sent_at) >= NEXT_SERVER_NS)
                && let Some(&server) = self.servers.get(query.next_server)
            {
                query.next_server += 1;
                if let Ok(socket) = send(&query.message, server, registry) {
                    query.sockets.push((socket, server));
                    query.sent_at = now;
                }
            }
            if query.sockets.is_empty() {
                responses.push((query.client, std::mem::take(&mut query.fallback)));
                return false;
            }
            now.saturating_sub(query.sent_at) < EXPIRY_NS
        });
        responses
    }

    /// Answers a query for a local name, which has one A record and no other records.
    fn local_response(&self, query: &[u8]) -> Option<Vec<u8>> {
        let (name, kind) = first_question(query)?.split_last_chunk()?;
        let mut names = self.local_names.iter();
        let (_, address) = names.find(|(local, _)| local.eq_ignore_ascii_case(name))?;
        let mut response = response(query, NOERROR);
        if *kind == TYPE_A_CLASS_IN {
            response[ANSWER_COUNT] = 1;
            let (seconds, length) = (60_u32.to_be_bytes(), 4_u16.to_be_bytes());
            response.extend(
                [
                    &QUESTION_POINTER[..],
                    kind,
                    &seconds,
                    &length,
                    &address.octets(),
                ]
                .concat(),
            );
        }
        Some(response)
    }
}

impl Query {
    /// The first usable response. Closes the sockets of servers that have failed.
    fn receive(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        let mut buffer = [0; u16::MAX as usize];
        let mut usable = None;
        self.sockets.retain(|(socket, server)| {
            match socket
                .recv(&mut buffer)
                .map(|length| buffer[..length].to_vec())
            {
                Err(error) => return error.kind() == ErrorKind::WouldBlock,
                Ok(response) if response.len() < HEADER => {}
                Ok(response) if [SERVFAIL, NOTIMP, REFUSED].contains(&(response[3] & 0xf)) => {
                    self.fallback = response;
                }
                Ok(response) => _ = usable.get_or_insert((*server, response)),
            }
            false
        });
        usable
    }
}

fn send(message: &[u8], server: SocketAddr, registry: &Registry) -> io::Result<UdpSocket> {
    let mut socket = UdpSocket::bind(match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    })?;
    socket.connect(server)?;
    registry.register(&mut socket, Token(DNS), Interest::READABLE)?;
    socket.send(message)?;
    Ok(socket)
}

/// The first question: name, type and class (RFC 1035, 4.1.2).
fn first_question(query: &[u8]) -> Option<&[u8]> {
    let mut end = HEADER;
    while let length @ 1.. = *query.get(end)? {
        end += 1 + usize::from(length);
    }
    query.get(HEADER..end + 5)
}

/// A response without records (RFC 1035, 4.1.1).
fn response(query: &[u8], code: u8) -> Vec<u8> {
    let question = first_question(query).unwrap_or_default();
    // QR and RA are set; the opcode and RD are the query's.
    let flags = [0x80 | query[2] & 0x79, 0x80 | code];
    let counts = [u16::from(!question.is_empty()), 0, 0, 0].map(u16::to_be_bytes);
    [&query[..2], &flags, counts.as_flattened(), question].concat()
}

pub(super) const PORT: u16 = 53;
const HEADER: usize = 12;
/// The offset of ANCOUNT's low byte.
const ANSWER_COUNT: usize = 7;
const QUESTION_POINTER: [u8; 2] = [0xc0, 12];
const TYPE_A_CLASS_IN: [u8; 4] = [0, 1, 0, 1];
const NOERROR: u8 = 0;
const SERVFAIL: u8 = 2;
const NOTIMP: u8 = 4;
const REFUSED: u8 = 5;
/// The maximum number of name servers, as in the C library.
const SERVERS_MAX: usize = 3;
const QUERIES_MAX: usize = 256;
/// How long to wait before trying the next server. It is short enough to try all servers within a
/// resolver's usual timeout of 5 s.
const NEXT_SERVER_NS: u64 = 1_500_000_000;
const EXPIRY_NS: u64 = 30_000_000_000;

#[cfg(test)]
mod tests;

//! The pair of queues on which the driver last sent each flow.

use crate::checksum::{IPV4, IPV6, payload};

/// A fixed-size hash table from flows to queue pairs. A collision can steer a flow to the wrong
/// pair, but never loses a frame.
#[derive(Clone, Debug, Default)]
pub(crate) struct Flows(Vec<u16>);

impl Flows {
    /// Records that a frame was sent on `pair`.
    pub(crate) fn learn(&mut self, frame: &[u8], pair: u16) {
        if self.0.is_empty() {
            self.0 = vec![UNKNOWN; BUCKETS];
        }
        self.0[bucket(frame)] = pair;
    }

    /// Returns the pair for the flow of an incoming frame. Flows without any sent frame are
    /// distributed over the active pairs.
    pub(crate) fn find(&self, frame: &[u8], active: u16) -> u16 {
        if active <= 1 {
            return 0;
        }
        let place = bucket(frame);
        match self.0.get(place) {
            Some(&pair) if pair < active => pair,
            _ => u16::try_from(place % usize::from(active)).unwrap_or(0),
        }
    }
}

/// The index is the same for both directions of a flow: the order of the two ends does not matter.
fn bucket(frame: &[u8]) -> usize {
    let (Some(a), Some(b)) = endpoints(frame) else {
        return 0;
    };
    let [a, b] = [a, b].map(hash_endpoint);
    let sum = hash_word(a.wrapping_add(b));
    usize::try_from(sum >> (64 - BUCKETS.trailing_zeros())).unwrap_or(0)
}

/// Returns address and port of source and destination.
fn endpoints(frame: &[u8]) -> (Option<Endpoint<'_>>, Option<Endpoint<'_>>) {
    let Some((kind, at)) = payload(frame) else {
        return (None, None);
    };
    let packet = &frame[at..];
    let first = packet.first().copied().unwrap_or(0);
    let (addresses, length, protocol, transport) = match kind {
        IPV4 => (12, 4, 9, usize::from(first & 0xf) * 4),
        IPV6 => (8, 16, 6, 40),
        _ => return (None, None),
    };
    // Hash IP fragments by their addresses only, because only the first fragment contains the
    // ports.
    let is_fragment = kind == IPV4
        && packet
            .get(6..8)
            .is_some_and(|word| word[0] & 0x3f | word[1] != 0);
    let has_ports = !is_fragment && matches!(packet.get(protocol), Some(&(TCP | UDP)));
    let end = |index: usize| {
        let address = packet.get(addresses + index * length..)?.get(..length)?;
        let port = packet.get(transport + 2 * index..)?.get(..2);
        Some((address, port.filter(|_| has_ports).unwrap_or_default()))
    };
    (end(0), end(1))
}

type Endpoint<'a> = (&'a [u8], &'a [u8]);

fn hash_endpoint((address, port): Endpoint<'_>) -> u64 {
    let bytes = address.iter().chain(port);
    bytes.fold(0, |word, byte| hash_word(word ^ u64::from(*byte)))
}

/// Multiplies by an odd number near 2^64 divided by the golden ratio, and mixes the high bits into
/// the low ones.
fn hash_word(word: u64) -> u64 {
    let word = word.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    word ^ word >> 32
}

const BUCKETS: usize = 4096;
const UNKNOWN: u16 = u16::MAX;
const TCP: u8 = 6;
const UDP: u8 = 17;

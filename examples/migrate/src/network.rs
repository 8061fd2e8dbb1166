//! The guest's network at source and destination, and how switches learn where the guest has moved.
//!
//! Switches send frames to the port where they last saw an address. The destination therefore
//! broadcasts a frame from the guest's address when it starts to load the guest, as QEMU does; the
//! guest does not need to do anything. From then on, frames arrive at the destination. Frames that
//! arrived at the source after the guest was paused are sent along with it, so that clients do not
//! have to retransmit.

use std::collections::VecDeque;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use machine::devices::{Section, StateError};
use machine::network::{Tap, Wire};
use parking_lot::Mutex;

/// Network options for the guest.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Network {
    /// Connect the guest to this host's network through this tap device. Source and destination
    /// both need one on the same network; clients stay connected when the guest migrates. By
    /// default the guest has a private network that migrates with it.
    #[arg(long, value_name = "NAME")]
    pub(crate) tap: Option<String>,
    /// MAC address of the guest's network adapter, the same at source and destination. It must be
    /// unique in the network.
    #[arg(long, value_name = "ADDRESS", default_value_t, requires = "tap")]
    mac: Mac,
}

/// A MAC address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mac([u8; 6]);

impl Default for Mac {
    /// The default address of QEMU's guests.
    fn default() -> Self {
        Self([0x52, 0x54, 0, 0x12, 0x34, 0x56])
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.0.map(|byte| format!("{byte:02x}"));
        f.write_str(&bytes.join(":"))
    }
}

impl FromStr for Mac {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.trim().split([':', '-']);
        let bytes = parts.map(|part| u8::from_str_radix(part, 16));
        let bytes: Vec<_> = bytes.collect::<Result<_, _>>().unwrap_or_default();
        match <[u8; 6]>::try_from(bytes) {
            Ok(bytes) if bytes[0] & 1 == 0 && bytes != [0; 6] => Ok(Self(bytes)),
            Ok(_) => Err("not an adapter's address: use a unicast address"),
            Err(_) => Err("six bytes are expected, such as 52:54:00:12:34:57"),
        }
    }
}

/// The address of the guest's network interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    own: Ipv4Addr,
    bits: u8,
    gateway: Option<Ipv4Addr>,
}

impl Address {
    /// The commands that configure the interface in the guest.
    pub(crate) fn commands(&self) -> String {
        let own = format!("ip address add {}/{} dev eth0\n", self.own, self.bits);
        let gateway = self.gateway;
        let route = gateway.map(|gateway| format!("ip route add default via {gateway}\n"));
        own + &route.unwrap_or_default()
    }
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (own, gateway) = match text.split_once(',') {
            Some((own, gateway)) => (own, Some(gateway)),
            None => (text, None),
        };
        let parsed = own.split_once('/').and_then(|(own, bits)| {
            let bits = bits.parse().ok().filter(|bits| (1..=32).contains(bits))?;
            let gateway = gateway.map(|gateway| gateway.trim().parse());
            Some(Self {
                own: own.trim().parse().ok()?,
                bits,
                gateway: gateway.transpose().ok()?,
            })
        });
        parsed.ok_or("an address with its prefix is expected, and a gateway if there is one: 10.0.0.9/24 or 10.0.0.9/24,10.0.0.1")
    }
}

/// The guest's connection to the host's network. Clones share the same connection.
#[derive(Clone, Debug)]
pub(crate) struct HostLink {
    state: Arc<Mutex<State>>,
    pub(crate) mac: Mac,
}

#[derive(Debug)]
struct State {
    tap: Tap,
    arrivals: Arrivals,
    /// The number of announcements still to send. They are repeated because a broadcast may be
    /// lost. `repeat_at` uses the host's clock, because the guest's time jumps after a pause.
    repeats: u8,
    repeat_at: Instant,
}

/// Frames for the guest that arrived while it was paused.
#[derive(Debug, Default)]
struct Arrivals {
    frames: VecDeque<Vec<u8>>,
    /// Whether the network already sends the guest's frames to the other host.
    is_known_elsewhere: bool,
}

impl HostLink {
    /// Opens the connection that the options ask for.
    pub(crate) fn open(network: &Network) -> Result<Option<Self>> {
        let Some(name) = &network.tap else {
            return Ok(None);
        };
        let state = State {
            tap: Tap::open(name)?,
            arrivals: Arrivals::default(),
            repeats: 0,
            repeat_at: Instant::now(),
        };
        Ok(Some(Self {
            state: Arc::new(Mutex::new(state)),
            mac: network.mac,
        }))
    }

    pub(crate) fn address(&self) -> [u8; 6] {
        self.mac.0
    }

    /// Announces the guest, so that the network sends its frames here. Frames received so far are
    /// dropped, because they were either meant for other hosts or also delivered to the guest at
    /// the source.
    pub(crate) fn announce(&self) {
        let mut state = self.state.lock();
        state.read();
        state.arrivals = Arrivals::default();
        state.announce(self.mac);
        state.repeats = REPEATS;
    }

    /// Resumes the guest's network after a failed migration, and delivers the frames that arrived
    /// during the pause.
    pub(crate) fn resume_at_source(&self) {
        let mut state = self.state.lock();
        state.arrivals.is_known_elsewhere = false;
        state.announce(self.mac);
        state.repeats = REPEATS;
    }

    /// The frames for the guest that arrived since it was paused, for
    /// [`inject_arrivals`](Self::inject_arrivals) at the destination.
    pub(crate) fn frames_since_pause(&self) -> Vec<u8> {
        let mut state = self.state.lock();
        for frame in state.read() {
            state.arrivals.keep_if_missed(frame, self.mac);
        }
        state.arrivals.bytes()
    }

    /// Delivers the frames that arrived at the source, before those that arrive here.
    pub(crate) fn inject_arrivals(&self, arrivals: &[u8]) {
        self.state.lock().arrivals.extend_from_bytes(arrivals);
    }
}

impl State {
    /// Reads all frames that the tap device has now.
    fn read(&mut self) -> VecDeque<Vec<u8>> {
        let mut frames = VecDeque::new();
        loop {
            let before = frames.len();
            self.tap.advance(0, &mut frames);
            // Stop at `KEPT_MAX` frames, because on a busy network frames may never stop arriving.
            if frames.len() == before || frames.len() >= KEPT_MAX {
                return frames;
            }
        }
    }

    fn announce(&mut self, mac: Mac) {
        self.tap.send(&reverse_arp(mac), 0);
    }
}

impl Arrivals {
    /// Stores a frame if the guest would otherwise not receive it at the destination.
    fn keep_if_missed(&mut self, frame: Vec<u8>, mac: Mac) {
        let (to, from) = (frame.get(..6), frame.get(6..12));
        if from == Some(&mac.0) {
            // This frame is the destination's announcement of the guest. From now on the
            // destination's host receives the guest's frames, and both hosts receive broadcasts.
            self.is_known_elsewhere = true;
            return;
        }
        let is_missed = !self.is_known_elsewhere || to == Some(&mac.0);
        if is_missed && self.frames.len() < KEPT_MAX {
            self.frames.push_back(frame);
        }
    }

    /// Serializes the frames, each preceded by its length.
    fn bytes(&self) -> Vec<u8> {
        let frames = self.frames.iter();
        let parts = frames.flat_map(|frame| {
            let length = u32::try_from(frame.len()).unwrap_or_default();
            [&length.to_le_bytes()[..], frame].concat()
        });
        parts.collect()
    }

    /// Appends the frames that [`bytes`](Self::bytes) has serialized. Stops at invalid data.
    fn extend_from_bytes(&mut self, mut bytes: &[u8]) {
        while let Some((length, rest)) = bytes.split_first_chunk() {
            let length = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
            let Some((frame, rest)) = rest.split_at_checked(length) else {
                return;
            };
            if self.frames.len() < KEPT_MAX {
                self.frames.push_back(frame.to_vec());
            }
            bytes = rest;
        }
    }
}

impl Wire for HostLink {
    fn send(&mut self, frame: &[u8], now: u64) {
        self.state.lock().tap.send(frame, now);
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        let mut state = self.state.lock();
        if state.repeats > 0 && Instant::now() >= state.repeat_at {
            state.announce(self.mac);
            state.repeats -= 1;
            state.repeat_at = Instant::now() + BETWEEN;
        }
        frames.append(&mut state.arrivals.frames);
        state.tap.advance(now, frames);
    }

    fn next_deadline(&self) -> Option<u64> {
        self.state.lock().tap.next_deadline()
    }

    fn resume(&mut self, now: u64) {
        self.state.lock().tap.resume(now);
    }

    /// Saves no state, because the destination has its own connection to the same network.
    fn save(&self) -> Result<Section, StateError> {
        Ok(Section::new(1, &()))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        saved.get(1)
    }
}

/// Builds a RARP broadcast from the guest's MAC address (RFC 903). It needs no answer, and serves
/// only to let switches learn the address. This works with any guest operating system, and whether
/// or not the guest has an IP address.
fn reverse_arp(Mac(mac): Mac) -> [u8; 60] {
    let mut frame = [0; 60];
    frame[..6].fill(0xff);
    frame[6..12].copy_from_slice(&mac);
    // The EtherType (RARP), the hardware and protocol types (Ethernet, IPv4), their address
    // lengths, and the opcode (reverse request).
    frame[12..22].copy_from_slice(&[0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3]);
    frame[22..28].copy_from_slice(&mac);
    frame[32..38].copy_from_slice(&mac);
    frame
}

/// Maximum number of frames kept for a paused guest.
const KEPT_MAX: usize = 1024;
/// Number of announcements, and the interval between them.
const REPEATS: u8 = 4;
const BETWEEN: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paused_guest_receives_each_frame_once() {
        let own = Mac::default();
        let frame = |to: [u8; 6], from: [u8; 6], text: &[u8]| [&to[..], &from, text].concat();
        let (all, client) = ([0xff; 6], [2; 6]);
        let mut here = Arrivals::default();
        here.keep_if_missed(frame(own.0, client, b"before"), own);
        here.keep_if_missed(frame(all, client, b"to all"), own);
        here.keep_if_missed(reverse_arp(own).to_vec(), own);
        here.keep_if_missed(frame(own.0, client, b"late"), own);
        // The destination received this frame itself.
        here.keep_if_missed(frame(all, client, b"to all again"), own);

        let mut there = Arrivals::default();
        let bytes = here.bytes();
        there.extend_from_bytes(&bytes);
        let texts: Vec<_> = there.frames.iter().map(|frame| &frame[12..]).collect();
        assert_eq!(texts, [&b"before"[..], b"to all", b"late"]);
        there.extend_from_bytes(&bytes[..bytes.len() - 1]);
        assert_eq!(there.frames.len(), 5);
        there.extend_from_bytes(&[0xff; 9]);
        assert_eq!(there.frames.len(), 5);
    }

    #[test]
    fn common_address_formats_are_parsed() {
        assert_eq!("52-54-00-12-34-56".parse(), Ok(Mac::default()));
        assert_eq!(Mac::default().to_string(), "52:54:00:12:34:56");
        for wrong in ["", "52:54:00:12:34", "01:00:5e:00:00:01", "0:0:0:0:0:0"] {
            assert!(wrong.parse::<Mac>().is_err(), "{wrong}");
        }
        let address: Address = "10.0.0.9/24, 10.0.0.1".parse().unwrap();
        let commands = "ip address add 10.0.0.9/24 dev eth0\nip route add default via 10.0.0.1\n";
        assert_eq!(address.commands(), commands);
        for wrong in ["10.0.0.9", "10.0.0.9/33", "10.0.0.9/24,x", "guest/24"] {
            assert!(wrong.parse::<Address>().is_err(), "{wrong}");
        }
    }
}

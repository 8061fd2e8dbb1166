//! The network of guests and clients: a hub that forwards each frame to all others, as UDP
//! datagrams.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use machine::Wire;

/// Received frames, and when they arrived.
#[derive(Debug, Default)]
struct Arrived {
    frames: Mutex<VecDeque<(Instant, Vec<u8>)>>,
    more: Condvar,
}

/// A connection to the hub.
#[derive(Clone, Debug)]
pub struct Cable {
    socket: Arc<UdpSocket>,
    arrived: Arc<Arrived>,
    taken: Arc<AtomicU64>,
}

impl Cable {
    /// Connects to the hub.
    ///
    /// # Errors
    ///
    /// If the hub's name has no address, or this host cannot open a UDP socket.
    pub fn plug(hub: &str) -> io::Result<Self> {
        let hub = hub.to_socket_addrs()?.next();
        let hub = hub.ok_or_else(|| io::Error::other("the hub's name has no IP address"))?;
        let any = match hub {
            SocketAddr::V4(_) => "0.0.0.0:0",
            SocketAddr::V6(_) => "[::]:0",
        };
        let socket = UdpSocket::bind(any)?;
        socket.connect(hub)?;
        // The hub learns of a connection from its first datagram.
        socket.send(&[])?;
        let cable = Self {
            socket: Arc::new(socket),
            arrived: Arc::default(),
            taken: Arc::default(),
        };
        let other = cable.clone();
        thread::spawn(move || other.listen());
        Ok(cable)
    }

    fn listen(&self) {
        let mut frame = [0; FRAME_MAX];
        loop {
            // A missing hub causes errors; another may start at its address.
            match self.socket.recv(&mut frame) {
                Ok(length) => {
                    let mut arrived = self.arrived();
                    if arrived.len() == WAITING_MAX {
                        arrived.pop_front();
                    }
                    arrived.push_back((Instant::now(), frame[..length].to_vec()));
                    self.arrived.more.notify_all();
                }
                Err(_) => thread::sleep(RETRY),
            }
        }
    }

    /// Sends a frame to the others. As on any network, frames may be lost.
    pub fn send(&self, frame: &[u8]) {
        let _ = self.socket.send(frame);
    }

    /// Returns the next received frame.
    pub fn take(&self) -> Option<Vec<u8>> {
        let (_, frame) = self.arrived().pop_front()?;
        self.taken.fetch_add(frame.len() as u64, Ordering::Relaxed);
        Some(frame)
    }

    /// Waits for a frame, for at most `patience`.
    pub fn wait(&self, patience: Duration) {
        let frames = self.arrived();
        if frames.is_empty() {
            drop(self.arrived.more.wait_timeout(frames, patience));
        }
    }

    /// Number of bytes in all frames taken.
    pub fn taken(&self) -> u64 {
        self.taken.load(Ordering::Relaxed)
    }

    /// Drops the frames that another host, last heard from at `time`, has received too.
    pub(crate) fn drop_frames_before(&self, time: Instant) {
        let since = time.checked_sub(OVERLAP).unwrap_or(time);
        self.arrived().retain(|(at, _)| *at >= since);
    }

    fn arrived(&self) -> MutexGuard<'_, VecDeque<(Instant, Vec<u8>)>> {
        let frames = self.arrived.frames.lock();
        frames.unwrap_or_else(PoisonError::into_inner)
    }
}

/// The guest's network adapter.
#[derive(Debug)]
pub(crate) struct GuestCable {
    cable: Cable,
    poll_at: u64,
}

impl GuestCable {
    pub(crate) fn new(cable: Cable) -> Self {
        let poll_at = 0;
        Self { cable, poll_at }
    }
}

impl Wire for GuestCable {
    fn send(&mut self, frame: &[u8], _: u64) {
        self.cable.send(frame);
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        self.poll_at = now.saturating_add(POLL_INTERVAL_NS);
        frames.extend(std::iter::from_fn(|| self.cable.take()));
    }

    fn next_deadline(&self) -> Option<u64> {
        Some(self.poll_at)
    }
}

/// A hub on this host. It runs until the program exits.
#[derive(Clone, Debug)]
pub struct Hub {
    /// The hub's UDP address.
    pub address: SocketAddr,
    is_split: Arc<AtomicBool>,
}

impl Hub {
    /// Starts a hub at a free port of the loopback address.
    ///
    /// # Errors
    ///
    /// If this host cannot open a UDP socket.
    pub fn new() -> io::Result<Self> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        let hub = Self {
            address: socket.local_addr()?,
            is_split: Arc::default(),
        };
        let is_split = Arc::clone(&hub.is_split);
        thread::spawn(move || pass_on(&socket, &is_split));
        Ok(hub)
    }

    /// Splits the network in two: half of the connections of the first port reach the second port,
    /// and the other half the third.
    pub fn split(&self) {
        self.is_split.store(true, Ordering::Relaxed);
    }
}

fn pass_on(socket: &UdpSocket, is_split: &AtomicBool) {
    let mut ports: Vec<SocketAddr> = Vec::new();
    let mut frame = [0; FRAME_MAX];
    loop {
        let Ok((length, from)) = socket.recv_from(&mut frame) else {
            continue;
        };
        if !ports.contains(&from) {
            if ports.len() == PORTS_MAX {
                ports.remove(0);
            }
            ports.push(from);
        }
        let frame = &frame[..length];
        let sender = ports.iter().position(|port| *port == from);
        let is_split = is_split.load(Ordering::Relaxed);
        let from = sender
            .filter(|_| is_split)
            .and_then(|port| half(port, frame));
        for (number, port) in ports.iter().enumerate() {
            let is_other = Some(number) != sender && length > 0;
            let is_near = from.is_none_or(|from| half(number, frame).is_none_or(|to| to == from));
            if is_other && is_near {
                // A port that no longer exists causes errors.
                let _ = socket.send_to(frame, port);
            }
        }
    }
}

/// Returns to which half of a split network a frame at a port of the hub belongs. The first port is
/// in both: its frames other than TCP reach everyone.
fn half(port: usize, frame: &[u8]) -> Option<usize> {
    if port > 0 {
        return Some(port % 2);
    }
    let is_tcp = frame.get(12..14) == Some(&[8, 0]) && frame.get(23) == Some(&6);
    let ports = frame.get(34..38).filter(|_| is_tcp)?;
    // The higher port number is the client's.
    let ports = [[ports[0], ports[1]], [ports[2], ports[3]]].map(u16::from_be_bytes);
    Some(usize::from(ports[0].max(ports[1]) % 2))
}

/// How long a host may have had frames without reporting them. Duplicates are harmless, as on any
/// network.
const OVERLAP: Duration = Duration::from_millis(200);
/// Interval at which a guest's adapter checks for frames.
const POLL_INTERVAL_NS: u64 = 500_000;
const FRAME_MAX: usize = 65_535;
/// Maximum number of waiting frames.
const WAITING_MAX: usize = 4_096;
/// Maximum number of ports of a hub; the oldest is removed for a new one.
const PORTS_MAX: usize = 64;
const RETRY: Duration = Duration::from_millis(10);

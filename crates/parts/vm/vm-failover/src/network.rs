//! The network that connects guests and clients. A hub forwards each frame to all other
//! participants as a UDP datagram.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use machine::network::Wire;
use parking_lot::{Condvar, Mutex};

/// Received frames, and when they arrived.
#[derive(Debug, Default)]
struct ReceiveQueue {
    frames: Mutex<VecDeque<(Instant, Vec<u8>)>>,
    not_empty: Condvar,
}

/// A connection to a [`Hub`], which carries one Ethernet frame per UDP datagram. Clones share the
/// receive queue.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use vm_failover::network::{Cable, Hub};
///
/// let hub = Hub::new()?.address.to_string();
/// let (sender, receiver) = (Cable::connect(&hub)?, Cable::connect(&hub)?);
/// // Frames may be lost, so retry.
/// let frame = loop {
///     sender.send(b"frame");
///     receiver.wait(Duration::from_millis(10));
///     if let Some(frame) = receiver.try_recv() {
///         break frame;
///     }
/// };
/// assert_eq!(frame, b"frame");
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Cable {
    socket: Arc<UdpSocket>,
    queue: Arc<ReceiveQueue>,
    received_bytes: Arc<AtomicU64>,
}

impl Cable {
    /// Connects to the hub.
    ///
    /// # Errors
    ///
    /// Fails if `hub` does not resolve to an address, or if a UDP socket cannot be opened.
    pub fn connect(hub: &str) -> io::Result<Self> {
        let hub = hub.to_socket_addrs()?.next();
        let hub = hub.ok_or_else(|| io::Error::other("the hub's name has no IP address"))?;
        let own = match hub {
            SocketAddr::V4(hub) if hub.ip().is_loopback() => "127.0.0.1:0",
            SocketAddr::V6(hub) if hub.ip().is_loopback() => "[::1]:0",
            SocketAddr::V4(_) => "0.0.0.0:0",
            SocketAddr::V6(_) => "[::]:0",
        };
        let socket = UdpSocket::bind(own)?;
        // From here on, the kernel drops the datagrams of all but the hub.
        socket.connect(hub)?;
        // Send an empty datagram to register this socket with the hub.
        socket.send(&[])?;
        let cable = Self {
            socket: Arc::new(socket),
            queue: Arc::default(),
            received_bytes: Arc::default(),
        };
        let other = cable.clone();
        thread::spawn(move || other.receive_loop());
        Ok(cable)
    }

    fn receive_loop(&self) {
        let mut frame = [0; FRAME_MAX];
        loop {
            // Retry after errors: the hub may be restarting.
            match self.socket.recv(&mut frame) {
                Ok(length) => {
                    let mut queue = self.queue.frames.lock();
                    if queue.len() == QUEUED_FRAMES_MAX {
                        queue.pop_front();
                    }
                    queue.push_back((Instant::now(), frame[..length].to_vec()));
                    self.queue.not_empty.notify_all();
                }
                Err(_) => thread::sleep(RETRY_DELAY),
            }
        }
    }

    /// Sends a frame to all other cables on the hub. As on any network, frames may be lost.
    pub fn send(&self, frame: &[u8]) {
        let _ = self.socket.send(frame);
    }

    /// Returns the next received frame, or `None` if the queue is empty. Does not block.
    pub fn try_recv(&self) -> Option<Vec<u8>> {
        let (_, frame) = self.queue.frames.lock().pop_front()?;
        self.received_bytes
            .fetch_add(frame.len() as u64, Ordering::Relaxed);
        Some(frame)
    }

    /// Waits for a frame, for at most `timeout`.
    pub fn wait(&self, timeout: Duration) {
        let mut frames = self.queue.frames.lock();
        if frames.is_empty() {
            self.queue.not_empty.wait_for(&mut frames, timeout);
        }
    }

    /// Returns the total size in bytes of the frames that [`try_recv`](Self::try_recv) has
    /// returned.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// Drops the queued frames that arrived more than `REDELIVERY_WINDOW` before `time`, which is
    /// the time of the last contact with the old primary.
    pub(crate) fn drop_frames_before(&self, time: Instant) {
        let since = time.checked_sub(REDELIVERY_WINDOW).unwrap_or(time);
        self.queue.frames.lock().retain(|(at, _)| *at >= since);
    }
}

/// Connects the guest's network adapter to a [`Cable`].
#[derive(Debug)]
pub(crate) struct NicBackend {
    cable: Cable,
    poll_at: u64,
}

impl NicBackend {
    pub(crate) fn new(cable: Cable) -> Self {
        let poll_at = 0;
        Self { cable, poll_at }
    }
}

impl Wire for NicBackend {
    fn send(&mut self, frame: &[u8], _: u64) {
        self.cable.send(frame);
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        self.poll_at = now.saturating_add(POLL_INTERVAL_NS);
        frames.extend(std::iter::from_fn(|| self.cable.try_recv()));
    }

    fn next_deadline(&self) -> Option<u64> {
        Some(self.poll_at)
    }
}

/// An Ethernet hub on the loopback interface. Its thread runs until the process exits.
///
/// See [`Cable`] for an example.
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
    /// Fails if a UDP socket cannot be opened.
    pub fn new() -> io::Result<Self> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        let hub = Self {
            address: socket.local_addr()?,
            is_split: Arc::default(),
        };
        let is_split = Arc::clone(&hub.is_split);
        thread::spawn(move || forward_frames(&socket, &is_split));
        Ok(hub)
    }

    /// Partitions the network, to test split brain.
    ///
    /// Cables are assigned to the two partitions alternately, in the order in which they connected.
    /// The first cable is meant for clients and belongs to both partitions. Each TCP connection on
    /// that cable reaches only one partition, chosen by the client's port number.
    pub fn split(&self) {
        self.is_split.store(true, Ordering::Relaxed);
    }
}

fn forward_frames(socket: &UdpSocket, is_split: &AtomicBool) {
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
            .and_then(|port| frame_partition(port, frame));
        for (number, port) in ports.iter().enumerate() {
            // An empty datagram only registers its sender.
            let is_other = Some(number) != sender && length > 0;
            let is_reachable =
                from.is_none_or(|from| frame_partition(number, frame).is_none_or(|to| to == from));
            if is_other && is_reachable {
                // Ignore errors: the receiver may have exited.
                let _ = socket.send_to(frame, port);
            }
        }
    }
}

/// Returns the partition of a frame at a hub port; `None` for non-TCP frames at port 0, which are
/// in both partitions.
fn frame_partition(port: usize, frame: &[u8]) -> Option<usize> {
    if port > 0 {
        return Some(port % 2);
    }
    // EtherType 0x0800 is IPv4, and IP protocol 6 is TCP. The offsets assume no IP options.
    let is_tcp = frame.get(12..14) == Some(&[8, 0]) && frame.get(23) == Some(&6);
    let ports = frame.get(34..38).filter(|_| is_tcp)?;
    // Assume that the higher of the two port numbers belongs to the client.
    let ports = [[ports[0], ports[1]], [ports[2], ports[3]]].map(u16::from_be_bytes);
    Some(usize::from(ports[0].max(ports[1]) % 2))
}

/// How long the primary may take to log a received frame. Frames in this window are delivered again
/// after a failover; duplicates are harmless.
const REDELIVERY_WINDOW: Duration = Duration::from_millis(200);
/// Interval at which a guest's adapter checks for frames.
const POLL_INTERVAL_NS: u64 = 500_000;
const FRAME_MAX: usize = 65_535;
/// Maximum number of waiting frames.
const QUEUED_FRAMES_MAX: usize = 4_096;
/// Maximum number of ports on a hub. When the hub is full, a new port evicts the oldest port.
const PORTS_MAX: usize = 64;
const RETRY_DELAY: Duration = Duration::from_millis(10);

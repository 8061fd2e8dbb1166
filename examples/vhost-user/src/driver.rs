//! The driver side of two rings, as a vhost-user front end: sends packets, receives packets, or
//! both.

use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use vhost_user::front_end::{self, FrontEnd};
use virtqueue::features::{RING_PACKED, VERSION_1};
use virtqueue::{Config, Pending, RingFeatures, Segment};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use vmm_sys_util::epoll::{ControlOperation, Epoll, EpollEvent, EventSet};

use crate::frames::{PACKET, number, packet};
use crate::layout::{self, RingKind, Waiting};

/// Configuration of a driver.
#[derive(Clone, Copy, Debug)]
pub struct DriverOptions {
    /// Ring format.
    pub kind: RingKind,
    /// Features to enable if the device offers them, in addition to the ring format and
    /// `VIRTIO_F_VERSION_1`.
    pub wanted: u64,
    /// Number of descriptors per ring.
    pub size: u16,
    /// How the driver waits for packets and for free descriptors.
    pub waiting: Waiting,
}

/// The direction of a driver's traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Traffic {
    /// Sends packets.
    Transmit,
    /// Receives packets.
    Receive,
    /// Sends packets, and receives the same number.
    Both,
}

/// Counters of a driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moved {
    /// Packets that the device has received.
    pub sent: u64,
    /// Packets that the driver has received.
    pub received: u64,
    /// How many received packets from this program were out of sequence.
    pub out_of_order: u64,
    /// Kicks sent.
    pub kicks: u64,
    /// How many times the driver slept.
    pub sleeps: u64,
}

/// A driver for a device in another process.
#[derive(Debug)]
pub struct Driver {
    front_end: FrontEnd,
    /// The interrupts of both rings, and the socket.
    events: Epoll,
    memory: Arc<GuestMemoryMmap>,
    rings: [DriverRing; 2],
    waiting: Waiting,
    moved: Moved,
    posted: u64,
}

#[derive(Debug)]
struct DriverRing {
    shared: front_end::DriverRing,
    /// The position of the buffer with each id.
    buffers: Vec<u16>,
    free: Vec<u16>,
    first: u64,
}

impl Driver {
    /// Negotiates features with the back end, shares memory with it, and starts both rings.
    ///
    /// # Errors
    ///
    /// If the back end does not support the ring format, or disconnects.
    pub fn connect(socket: UnixStream, options: DriverOptions) -> Result<Self> {
        let required = match options.kind {
            RingKind::Split => VERSION_1,
            RingKind::Packed => VERSION_1 | RING_PACKED,
        };
        let bytes = usize::try_from(2 * RING_SPACE)?;
        let mut front_end = FrontEnd::connect(socket, required, options.wanted, bytes)?;
        let rings = [
            DriverRing::new(&mut front_end, RECEIVE, options)?,
            DriverRing::new(&mut front_end, SEND, options)?,
        ];
        let events = Epoll::new()?;
        let calls = rings.iter().map(|ring| ring.shared.call.as_raw_fd());
        for (index, file) in (0..).zip(calls.chain([front_end.connection.as_raw_fd()])) {
            events.ctl(
                ControlOperation::Add,
                file,
                EpollEvent::new(EventSet::IN, index),
            )?;
        }
        let mut driver = Self {
            memory: Arc::clone(&front_end.memory),
            front_end,
            events,
            rings,
            waiting: options.waiting,
            moved: Moved::default(),
            posted: 0,
        };
        driver.offer_buffers()?;
        Ok(driver)
    }

    /// Enables or disables a ring.
    ///
    /// # Errors
    ///
    /// If the device has disconnected or reports an error.
    pub fn enable(&mut self, ring: usize, enabled: bool) -> Result<()> {
        Ok(self.front_end.enable(&self.rings[ring].shared, enabled)?)
    }

    /// Transfers `count` packets in each direction that `traffic` uses.
    ///
    /// # Errors
    ///
    /// If the device made an error.
    pub fn run(&mut self, traffic: Traffic, count: u64) -> Result<Moved> {
        let (begin, posted) = (self.moved, self.posted);
        let goal = |wanted: bool| if wanted { count } else { 0 };
        let to_send = goal(traffic != Traffic::Receive);
        let to_receive = goal(traffic != Traffic::Transmit);
        loop {
            let sent = self.moved.sent - begin.sent;
            let received = self.moved.received - begin.received;
            if sent >= to_send && received >= to_receive {
                break;
            }
            // All packets in flight must fit into the other ring, or a device that sends them back
            // would have to drop some.
            let ahead = match traffic {
                Traffic::Both => WINDOW.saturating_sub(self.posted - posted - received),
                _ => u64::MAX,
            };
            let left = to_send - (self.posted - posted).min(to_send);
            let mut worked = self.take_sent()?;
            worked += self.send(left.min(ahead))?;
            worked += self.receive()?;
            if worked == 0 && self.waiting == Waiting::Event {
                self.sleep()?;
            }
        }
        Ok(self.moved)
    }

    /// Stops both rings, and returns their positions.
    ///
    /// # Errors
    ///
    /// If the back end has disconnected.
    pub fn stop(mut self) -> Result<[u16; 2]> {
        let [receive, send] = &mut self.rings;
        let receive = self.front_end.stop(&mut receive.shared)?;
        Ok([receive, self.front_end.stop(&mut send.shared)?])
    }

    fn send(&mut self, most: u64) -> Result<u64> {
        let ring = &mut self.rings[SEND];
        let mut added = 0;
        while added < most.min(BATCH) {
            let Some(buffer) = ring.free.pop() else {
                break;
            };
            let segment = ring.segment(buffer, PACKET);
            let packet = packet(self.posted);
            self.memory.write_slice(&packet, segment.address)?;
            let id = ring.shared.queue.add(&[segment], &[])?;
            ring.buffers[usize::from(id)] = buffer;
            self.posted += 1;
            added += 1;
        }
        if added > 0 {
            self.publish(SEND)?;
        }
        Ok(added)
    }

    fn take_sent(&mut self) -> Result<u64> {
        let ring = &mut self.rings[SEND];
        let mut taken = 0;
        while let Some(used) = ring.shared.queue.take_used()? {
            ring.free.push(ring.buffers[usize::from(used.id)]);
            taken += 1;
        }
        self.moved.sent += taken;
        Ok(taken)
    }

    fn receive(&mut self) -> Result<u64> {
        let ring = &mut self.rings[RECEIVE];
        let mut taken = 0;
        let mut bytes = [0; PACKET];
        while taken < BATCH {
            let Some(used) = ring.shared.queue.take_used()? else {
                break;
            };
            let buffer = ring.buffers[usize::from(used.id)];
            let length = PACKET.min(usize::try_from(used.written)?);
            let at = ring.segment(buffer, PACKET).address;
            self.memory.read_slice(&mut bytes[..length], at)?;
            if let Some(number) = number(&bytes[..length]) {
                self.moved.out_of_order += u64::from(number != self.moved.received);
            }
            self.moved.received += 1;
            ring.free.push(buffer);
            taken += 1;
        }
        if taken > 0 {
            self.offer_buffers()?;
        }
        Ok(taken)
    }

    fn offer_buffers(&mut self) -> Result<()> {
        let ring = &mut self.rings[RECEIVE];
        while let Some(buffer) = ring.free.pop() {
            let id = ring
                .shared
                .queue
                .add(&[], &[ring.segment(buffer, BUFFER)])?;
            ring.buffers[usize::from(id)] = buffer;
        }
        self.publish(RECEIVE)
    }

    fn publish(&mut self, index: usize) -> Result<()> {
        self.moved.kicks += u64::from(self.rings[index].shared.publish()?);
        Ok(())
    }

    /// Waits for an interrupt, unless there is already something to do.
    fn sleep(&mut self) -> Result<()> {
        for ring in &mut self.rings {
            if ring.shared.queue.enable_interrupts()? == Pending::More {
                return Ok(());
            }
        }
        self.moved.sleeps += 1;
        let mut events = [EpollEvent::default(); 3];
        let ready = self.events.wait(1000 * TIMEOUT, &mut events)?;
        ensure!(ready > 0, "the device did not interrupt in {TIMEOUT} s");
        for event in &events[..ready] {
            let ring = self.rings.get_mut(usize::try_from(event.data())?);
            let ring = &mut ring.context("the back end has disconnected")?.shared;
            ring.call.read()?;
            ring.queue.disable_interrupts()?;
        }
        Ok(())
    }
}

impl DriverRing {
    fn new(front_end: &mut FrontEnd, index: usize, options: DriverOptions) -> Result<Self> {
        let first = RING_SPACE * index as u64;
        let size = options.size;
        ensure!(size <= SIZE_MAX, "at most {SIZE_MAX} descriptors");
        let config = Config {
            layout: options.kind.layout(),
            size,
            descriptors: first,
            driver: first + DRIVER,
            device: first + DEVICE,
            features: RingFeatures::from_features(front_end.features),
        };
        let mut ring = front_end.add_ring(index, &config.activate()?, None)?;
        ring.queue.disable_interrupts()?;
        Ok(Self {
            shared: ring,
            buffers: vec![0; size.into()],
            free: (0..size).rev().collect(),
            first: first + BUFFERS,
        })
    }

    fn segment(&self, buffer: u16, length: usize) -> Segment {
        let at = self.first + u64::from(buffer) * BUFFER as u64;
        Segment {
            address: GuestAddress(at),
            length: u32::try_from(length).unwrap_or(0),
        }
    }
}

const RECEIVE: usize = layout::RECEIVE as usize;
const SEND: usize = layout::SEND as usize;
const BATCH: u64 = 64;
/// Maximum number of packets in flight in both directions.
const WINDOW: u64 = 128;
/// Maximum number of seconds to wait for an interrupt; then the example fails.
const TIMEOUT: i32 = 20;
// Offsets in the memory of a ring.
const SIZE_MAX: u16 = 1024;
const DRIVER: u64 = 0x8000;
const DEVICE: u64 = 0x10000;
const BUFFERS: u64 = 0x20000;
const BUFFER: usize = 2048;
const RING_SPACE: u64 = BUFFERS + SIZE_MAX as u64 * BUFFER as u64;

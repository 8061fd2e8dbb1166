//! The device side of two rings: receives packets, generates packets, or sends them back.

use std::collections::VecDeque;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use anyhow::Result;
use clap::ValueEnum;
use vhost_user::{Counters, Daemon};
use virtqueue::features::{EVENT_IDX, IN_ORDER, RING_PACKED, VERSION_1};
use virtqueue::{Device, Handled, Identity, Request, Round, VirtioDevice};
use vm_memory::GuestMemory;

use crate::frames::{HEADER, packet};
use crate::layout::{MRG_RXBUF, SEND, Waiting};

/// Number of packets before the other ring is checked.
const BATCH: u16 = 64;
/// Maximum number of bytes that are read from a packet; no packet here is longer.
const BUFFER: usize = 2048;
/// How many packets can wait for the driver's buffers. Further ones stay in their ring.
const BACKLOG: usize = 256;

/// How a device handles packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// Receives the driver's packets.
    Sink,
    /// Generates packets for the driver, and receives the driver's.
    Source,
    /// Sends the driver's packets back.
    Loopback,
}

/// Counters of a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Passed {
    /// Packets received from the driver.
    pub taken: u64,
    /// Size of the received packets in bytes, without headers.
    pub taken_bytes: u64,
    /// Packets sent to the driver.
    pub given: u64,
    /// Packets whose buffer was too short or outside memory.
    pub dropped: u64,
}

/// A network adapter with one pair of queues.
#[derive(Debug)]
pub struct Adapter {
    /// The counters so far.
    pub passed: Passed,
    role: Role,
    /// Number of packets to generate.
    limit: u64,
    backlog: VecDeque<Vec<u8>>,
    buffer: Vec<u8>,
    /// The counters at the end of the last round.
    before: Passed,
    /// When the first packet was handled, and when the last.
    span: Option<(Instant, Instant)>,
}

/// What a device has done in its session.
#[derive(Clone, Copy, Debug)]
pub struct Summary {
    /// The packets.
    pub passed: Passed,
    /// The notifications.
    pub counters: Counters,
    /// Seconds between the first and the last packet.
    pub seconds: f64,
}

impl Adapter {
    /// Creates a device. As a source, it sends `limit` packets.
    #[must_use]
    pub fn new(role: Role, limit: Option<u64>) -> Self {
        Self {
            passed: Passed::default(),
            role,
            limit: if role == Role::Source {
                limit.unwrap_or(u64::MAX)
            } else {
                0
            },
            backlog: VecDeque::new(),
            buffer: vec![0; BUFFER],
            before: Passed::default(),
            span: None,
        }
    }

    /// Serves the front end at `socket` until it disconnects.
    ///
    /// # Errors
    ///
    /// If the front end made an error.
    pub fn serve(self, socket: UnixStream, waiting: Waiting) -> Result<Summary> {
        let mut daemon = Daemon::new(socket, self, ())?;
        if waiting == Waiting::Poll {
            daemon.set_polled();
        }
        daemon.run()?;
        let counters = daemon.counters();
        Ok(daemon.with(|adapter, ()| Summary {
            passed: adapter.passed,
            counters,
            seconds: (adapter.span).map_or(0.0, |(first, last)| (last - first).as_secs_f64()),
        }))
    }

    #[inline(always)]
    fn take<M: GuestMemory + ?Sized>(&mut self, request: &Request<'_, M>) {
        // The packet is copied, as in DPDK's device, which forwards a copy.
        let Ok(length @ HEADER..) = request.read(request.memory(), 0, &mut self.buffer) else {
            self.passed.dropped += 1;
            return;
        };
        self.passed.taken += 1;
        self.passed.taken_bytes += (length - HEADER) as u64;
        if self.role == Role::Loopback {
            self.buffer[..HEADER].copy_from_slice(&packet(0)[..HEADER]);
            self.backlog.push_back(self.buffer[..length].to_vec());
        }
    }

    /// Returns the number of bytes written.
    #[inline(always)]
    fn give<M: GuestMemory + ?Sized>(&mut self, request: &Request<'_, M>, packet: &[u8]) -> u32 {
        if request.write(request.memory(), 0, packet).ok() != Some(packet.len()) {
            self.passed.dropped += 1;
            return 0;
        }
        self.passed.given += 1;
        packet.len().try_into().unwrap_or(0)
    }
}

impl VirtioDevice for Adapter {
    fn offered(&self) -> u64 {
        VERSION_1 | RING_PACKED | IN_ORDER | EVENT_IDX | MRG_RXBUF
    }

    fn reset(&mut self) {
        self.backlog.clear();
    }
}

impl Device for Adapter {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 1,
            class: [2, 0, 0],
            queues: 2,
            queue_size: 256,
            config_length: 0,
        }
    }

    #[inline(always)]
    fn is_ready(&self, queue: u16, (): &()) -> bool {
        match queue {
            SEND => self.backlog.len() < BACKLOG,
            _ => self.passed.given < self.limit || !self.backlog.is_empty(),
        }
    }

    #[inline(always)]
    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, (): &mut ()) -> Handled {
        if request.queue() == SEND {
            self.take(&request);
            return request.complete(0);
        }
        let written = match self.backlog.pop_front() {
            Some(returned) => self.give(&request, &returned),
            None => self.give(&request, &packet(self.passed.given)),
        };
        request.complete(written)
    }

    fn begin_round(&mut self, round: &mut Round, (): &mut ()) {
        round.set_limit(BATCH);
    }

    fn end_round(&mut self, _: &Round, (): &mut ()) {
        if self.passed != self.before {
            self.before = self.passed;
            let now = Instant::now();
            self.span.get_or_insert((now, now)).1 = now;
        }
    }
}

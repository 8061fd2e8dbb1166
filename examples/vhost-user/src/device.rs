//! The device side of two rings: receives packets, generates packets, or sends them back.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use rustix::io::{read, write};
use vhost_user::RingSetup;
use virtqueue::recovery::Tracking;
use virtqueue::{Chain, DeviceQueue, HostRing, Notify, Pending, QueueState};

use crate::frames::{HEADER, PACKET, packet};
use crate::layout::{base, queue_state};
use vhost_user::linux::memory::Memory;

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
    /// Packets dropped because there was no buffer to send them back, or because their ring was
    /// disabled.
    pub dropped: u64,
    /// Interrupts sent.
    pub calls: u64,
    /// Kicks received.
    pub kicks: u64,
}

/// The rings of a network device: the driver receives packets through the first, and sends packets
/// through the second.
#[derive(Debug)]
pub struct Device {
    role: Role,
    /// Number of packets still to generate; `None` for no limit.
    limit: Option<u64>,
    rings: [Option<Ring>; 2],
    /// The event descriptor for interrupts may arrive before the ring is started.
    calls: [Option<OwnedFd>; 2],
    /// The position at which each ring has last stopped.
    bases: [u32; 2],
    passed: Passed,
    buffer: Vec<u8>,
}

#[derive(Debug)]
struct Ring {
    queue: DeviceQueue<HostRing<Arc<Memory>>>,
    chain: Chain,
    memory: Arc<Memory>,
    kick: Option<OwnedFd>,
    enabled: bool,
}

impl Device {
    /// The rings of a network device with one queue pair.
    pub const RINGS: usize = 2;

    /// Creates a device whose rings have not been started. In generator mode it sends `limit`
    /// packets.
    #[must_use]
    pub fn new(role: Role, limit: Option<u64>) -> Self {
        Self {
            role,
            limit,
            rings: [None, None],
            bases: [0; 2],
            calls: [None, None],
            passed: Passed::default(),
            buffer: vec![0; BUFFER],
        }
    }

    /// The counters so far.
    #[must_use]
    pub fn passed(&self) -> &Passed {
        &self.passed
    }

    /// Starts a ring.
    ///
    /// # Errors
    ///
    /// If the ring is invalid or outside memory.
    pub fn start(
        &mut self,
        ring: usize,
        setup: &RingSetup,
        memory: &Arc<Memory>,
        kick: Option<OwnedFd>,
        enabled: bool,
    ) -> Result<()> {
        let queue = resume(setup, memory).with_context(|| format!("ring {ring}"))?;
        self.rings[ring] = Some(Ring {
            chain: Chain::new(queue.config()),
            queue,
            memory: Arc::clone(memory),
            kick,
            enabled,
        });
        Ok(())
    }

    /// Changes the memory mapping of a running ring.
    ///
    /// # Errors
    ///
    /// If the ring is outside the new memory.
    pub fn remap(&mut self, ring: usize, setup: &RingSetup, memory: &Arc<Memory>) -> Result<()> {
        let Some(old) = self.rings[ring].take() else {
            return Ok(());
        };
        let setup = RingSetup {
            base: base(&old.queue.state()?),
            ..*setup
        };
        self.start(ring, &setup, memory, old.kick, old.enabled)
    }

    /// Stops a ring. Returns its position, or 0 if it was never started.
    ///
    /// # Errors
    ///
    /// If there are unfinished chains. This is never the case between two calls of
    /// [`work`](Self::work).
    pub fn stop(&mut self, ring: usize) -> Result<u32> {
        if let Some(running) = self.rings[ring].take() {
            self.bases[ring] = base(&running.queue.state()?);
        }
        Ok(self.bases[ring])
    }

    /// Stops both rings. QEMU 7.2 also does this for a pause, and then asks for their positions.
    pub fn reset(&mut self) {
        for ring in 0..Self::RINGS {
            let _has_no_position = self.stop(ring);
        }
    }

    /// Sets the event descriptor that interrupts the driver.
    pub fn set_call(&mut self, ring: usize, call: Option<OwnedFd>) {
        self.calls[ring] = call;
    }

    /// Sets whether the buffers of a ring may be used.
    pub fn enable(&mut self, ring: usize, enabled: bool) {
        if let Some(ring) = &mut self.rings[ring] {
            ring.enabled = enabled;
        }
    }

    /// Returns whether a driver may have packets for this device, or wait for packets from it.
    #[must_use]
    pub fn runs(&self) -> bool {
        let receives = self.rings[RECEIVE].as_ref();
        self.rings[SEND].is_some() || receives.is_some_and(|ring| ring.enabled)
    }

    /// The event descriptors that the driver kicks, for all running rings.
    pub fn kicks(&self) -> impl Iterator<Item = &OwnedFd> {
        self.rings.iter().flatten().filter_map(|r| r.kick.as_ref())
    }

    /// Resets the kicks that have arrived.
    pub fn take_kicks(&mut self) {
        for ring in self.rings.iter_mut().flatten() {
            // Non-blocking read: an error means that the event counter is zero.
            let mut counter = [0; 8];
            if let Some(kick) = &ring.kick
                && is_readable(kick)
                && read(kick, &mut counter).is_ok()
            {
                ring.queue.count_kick();
                self.passed.kicks += 1;
            }
        }
    }

    /// Disables kicks.
    ///
    /// # Errors
    ///
    /// If a ring cannot be accessed.
    pub fn disable_kicks(&mut self) -> Result<()> {
        for ring in self.rings.iter_mut().flatten() {
            ring.queue.disable_kicks()?;
        }
        Ok(())
    }

    /// Enables kicks. Returns whether the caller may sleep now.
    ///
    /// # Errors
    ///
    /// If the driver made an error.
    pub fn enable_kicks(&mut self) -> Result<bool> {
        let mut idle = true;
        for (index, ring) in self.rings.iter_mut().enumerate() {
            let serves = |ring: &&mut Ring| ring.enabled || index == SEND;
            let Some(ring) = ring.as_mut().filter(serves) else {
                continue;
            };
            let pending = ring.queue.enable_kicks()?;
            // Unused receive buffers may be in this ring.
            let wanted = index == SEND || self.role == Role::Source;
            idle &= pending == Pending::None || !wanted;
        }
        let made = self.limit.is_some_and(|limit| self.passed.given >= limit);
        Ok(idle || made && self.role == Role::Source)
    }

    /// Handles the pending packets, at most one batch. Returns their number.
    ///
    /// # Errors
    ///
    /// If the driver made an error.
    pub fn work(&mut self) -> Result<u64> {
        let before = self.passed;
        let discarded = self.discard()?;
        match self.role {
            Role::Sink => self.take()?,
            Role::Source => {
                self.take()?;
                self.make()?;
            }
            Role::Loopback => self.give_back()?,
        }
        let after = &self.passed;
        Ok(discarded + after.taken - before.taken + after.given - before.given)
    }

    /// Drops the packets that the driver sends to a disabled ring; otherwise it would wait forever.
    /// See the vhost-user specification, "Ring states".
    fn discard(&mut self) -> Result<u64> {
        let disabled = |ring: &&mut Ring| !ring.enabled;
        let Some(ring) = self.rings[SEND].as_mut().filter(disabled) else {
            return Ok(0);
        };
        let served = u64::from(ring.queue.serve(&mut ring.chain, BATCH, |_| 0)?);
        self.passed.dropped += served;
        self.flush(SEND, served > 0)?;
        Ok(served)
    }

    fn take(&mut self) -> Result<()> {
        let Some(ring) = usable(&mut self.rings[SEND]) else {
            return Ok(());
        };
        let (passed, buffer, memory) = (&mut self.passed, &mut self.buffer, &ring.memory);
        let mut fault = false;
        let served = ring.queue.serve(&mut ring.chain, BATCH, |chain| {
            // The packet is copied, as in DPDK's device, which forwards a copy.
            match chain.read(&**memory, 0, buffer) {
                Ok(length) => passed.taken_bytes += length.saturating_sub(HEADER) as u64,
                Err(_) => fault = true,
            }
            passed.taken += 1;
            0
        })?;
        ensure!(!fault, "a buffer is outside memory");
        self.flush(SEND, served > 0)
    }

    fn make(&mut self) -> Result<()> {
        let left = self
            .limit
            .map_or(u64::MAX, |limit| limit - self.passed.given);
        let batch = u16::try_from(left).unwrap_or(BATCH).min(BATCH);
        let Some(ring) = usable(&mut self.rings[RECEIVE]).filter(|_| batch > 0) else {
            return Ok(());
        };
        let (passed, memory) = (&mut self.passed, &ring.memory);
        let mut short = false;
        let served = ring.queue.serve(&mut ring.chain, batch, |chain| {
            let written = chain.write(&**memory, 0, &packet(passed.given));
            passed.given += 1;
            short |= written.as_ref().ok() != Some(&PACKET);
            written.map_or(0, |bytes| u32::try_from(bytes).unwrap_or(0))
        })?;
        ensure!(!short, "a buffer is too short or outside memory");
        self.flush(RECEIVE, served > 0)
    }

    fn give_back(&mut self) -> Result<()> {
        let [Some(receive), Some(send)] = &mut self.rings else {
            return Ok(());
        };
        let (passed, buffer) = (&mut self.passed, &mut self.buffer);
        let mut served = 0;
        while served < BATCH && send.enabled {
            let Some(taken) = send.queue.pop(&mut send.chain)? else {
                break;
            };
            served += 1;
            let length = send.chain.read(&*send.memory, 0, buffer)?;
            send.queue.complete(taken, 0)?;
            passed.taken += 1;
            passed.taken_bytes += length.saturating_sub(HEADER) as u64;
            let offered = match receive.enabled {
                true => receive.queue.pop(&mut receive.chain)?,
                false => None,
            };
            let Some(given) = offered else {
                passed.dropped += 1;
                continue;
            };
            buffer[10] = 1;
            let written = receive
                .chain
                .write(&*receive.memory, 0, &buffer[..length])?;
            receive.queue.complete(given, u32::try_from(written)?)?;
            passed.given += 1;
        }
        self.flush(RECEIVE, served > 0)?;
        self.flush(SEND, served > 0)
    }

    fn flush(&mut self, index: usize, served: bool) -> Result<()> {
        let Some(ring) = self.rings[index].as_mut().filter(|_| served) else {
            return Ok(());
        };
        if ring.queue.flush()? == Notify::Send
            && let Some(call) = &self.calls[index]
        {
            write(call, &1_u64.to_ne_bytes())?;
            self.passed.calls += 1;
        }
        Ok(())
    }
}

fn usable(ring: &mut Option<Ring>) -> Option<&mut Ring> {
    ring.as_mut().filter(|ring| ring.enabled)
}

/// Returns whether a read would not block.
fn is_readable(fd: &impl AsFd) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let mut fds = [PollFd::new(fd, PollFlags::IN)];
    matches!(poll(&mut fds, Some(&Timespec::default())), Ok(1))
}

/// The ring through which the driver receives packets: virtio 1.3, 5.1.2.
const RECEIVE: usize = 0;
/// The ring through which the driver sends packets.
const SEND: usize = 1;
/// Number of packets before the other ring is checked.
const BATCH: u16 = 64;
/// Maximum number of bytes that are read from a packet; no packet here is longer.
const BUFFER: usize = 2048;

/// Starts a queue where the previous back end has stopped. This device completes its chains in
/// order, so it needs no record of them, and a packet costs no more than on a plain ring.
fn resume(setup: &RingSetup, memory: &Arc<Memory>) -> Result<DeviceQueue<HostRing<Arc<Memory>>>> {
    let make_ring = |config: &_| HostRing::new(config, Arc::clone(memory));
    let requested = queue_state(setup);
    let config = requested.activate()?;
    let base = requested.next_avail;
    let (mut queue, _) =
        DeviceQueue::recover(&config, make_ring(&config)?, base, Tracking::InOrder)?;
    queue.release()?;
    let state = QueueState {
        signalled: None,
        ..queue.state()?
    };
    Ok(state.restore(make_ring)?)
}

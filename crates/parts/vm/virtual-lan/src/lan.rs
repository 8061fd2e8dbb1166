//! A learning Ethernet switch and its links, without I/O.

use std::collections::BTreeMap;

use crate::fault::{Effect, Fault};
use crate::link::Link;
use crate::rng::SplitMix64;

/// A switch with a link between each pair of ports, in each direction. Times are nanoseconds since
/// a starting point that all ports share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Lan {
    seed: u64,
    ports: usize,
    /// Indexed by `from * ports + to`.
    links: Vec<(Link, LinkState)>,
    /// The MAC table, from address to port. Keys are integers because formats such as JSON do not
    /// allow arrays as keys.
    addresses: BTreeMap<u64, usize>,
    faults: Vec<Fault>,
    counters: Counters,
}

/// State that a link keeps between frames.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename = "Line"))]
struct LinkState {
    frames: u64,
    /// Time at which the last frame was completely sent.
    free_at: u64,
    latest_arrival: u64,
}

/// A frame that arrives at a port.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Arrival {
    /// The port.
    pub port: usize,
    /// Time of arrival.
    pub at: u64,
    /// The frame, which may be damaged.
    pub frame: Vec<u8>,
}

/// Frame counters. A frame to several ports counts once for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Counters {
    /// Frames that were sent to a port.
    pub frames: u64,
    /// Frames lost because a link was cut.
    pub cut: u64,
    /// Frames lost at random.
    pub lost: u64,
    /// Frames delayed until a fault ended.
    pub held: u64,
    /// Frames delivered twice.
    pub copied: u64,
    /// Frames delivered with a flipped bit.
    pub damaged: u64,
    /// Frames too short to hold both MAC addresses.
    pub malformed: u64,
}

/// There is no port with this number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no port {port}: the switch has {ports} ports, starting at 0")]
pub struct NoSuchPort {
    port: usize,
    ports: usize,
}

impl Lan {
    /// Creates a switch with identical links. Random events depend only on `seed`, the link, and
    /// the frame's sequence number on that link, so removing a fault does not change the random
    /// events of other frames.
    #[must_use]
    pub fn new(ports: usize, link: Link, seed: u64) -> Self {
        Self {
            seed,
            ports,
            links: vec![(link, LinkState::default()); ports * ports],
            addresses: BTreeMap::new(),
            faults: Vec::new(),
            counters: Counters::default(),
        }
    }

    /// Replaces the link in one direction.
    ///
    /// # Errors
    ///
    /// If there is no such port.
    pub fn set_link(&mut self, from: usize, to: usize, link: Link) -> Result<(), NoSuchPort> {
        self.check_port(from)?;
        self.check_port(to)?;
        self.links[from * self.ports + to].0 = link;
        Ok(())
    }

    /// Changes the seed for all later random events, so that one network can be tried with many
    /// seeds.
    pub fn set_seed(&mut self, seed: u64) {
        self.seed = seed;
    }

    /// Adds a fault.
    ///
    /// # Errors
    ///
    /// If the fault mentions a port that does not exist.
    pub fn add_fault(&mut self, fault: Fault) -> Result<(), NoSuchPort> {
        fault
            .links
            .ports()
            .try_for_each(|port| self.check_port(port))?;
        self.faults.push(fault);
        Ok(())
    }

    /// The faults, in the order in which they were added.
    #[must_use]
    pub fn faults(&self) -> &[Fault] {
        &self.faults
    }

    /// Number of ports.
    #[must_use]
    pub fn ports(&self) -> usize {
        self.ports
    }

    /// Returns whether a deserialized switch is consistent. Using an inconsistent one may panic.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        let is_port = |&port: &usize| port < self.ports;
        self.ports.checked_mul(self.ports) == Some(self.links.len())
            && self.addresses.values().all(is_port)
    }

    /// Minimum delay of any frame, regardless of faults. Machines that have reached the same time
    /// can each run for this long without exchanging frames.
    #[must_use]
    pub fn lookahead(&self) -> u64 {
        let links = self.links.iter().enumerate();
        let links = links.filter(|(index, _)| index / self.ports != index % self.ports);
        let delays = links.map(|(_, (link, _))| link.delay);
        delays.min().unwrap_or(u64::MAX)
    }

    /// Returns the frame counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Sends a frame from a port, and calls `deliver` for each resulting arrival. Each port must
    /// send in chronological order; the order between ports affects only MAC learning.
    ///
    /// # Errors
    ///
    /// If there is no such port.
    pub fn send(
        &mut self,
        from: usize,
        now: u64,
        frame: &[u8],
        mut deliver: impl FnMut(Arrival),
    ) -> Result<(), NoSuchPort> {
        self.check_port(from)?;
        let Some((&[to, source], _)) = frame.as_chunks().0.split_first_chunk() else {
            self.counters.malformed += 1;
            return Ok(());
        };
        if !is_multicast(source) {
            self.learn(source, from);
        }
        match self.addresses.get(&mac_to_u64(to)) {
            Some(&port) if port == from => {}
            Some(&port) => self.transmit((from, port), now, frame, &mut deliver),
            None => {
                for port in (0..self.ports).filter(|&port| port != from) {
                    self.transmit((from, port), now, frame, &mut deliver);
                }
            }
        }
        Ok(())
    }

    fn check_port(&self, port: usize) -> Result<(), NoSuchPort> {
        let ports = self.ports;
        let exists = port < ports;
        exists.then_some(()).ok_or(NoSuchPort { port, ports })
    }

    fn learn(&mut self, address: [u8; 6], port: usize) {
        // A guest can spoof any number of addresses, so a full table is cleared. Frames are then
        // flooded until their destinations are learned again.
        let address = mac_to_u64(address);
        if self.addresses.len() == MAC_TABLE_CAPACITY && !self.addresses.contains_key(&address) {
            self.addresses.clear();
        }
        self.addresses.insert(address, port);
    }

    fn transmit(
        &mut self,
        (from, to): (usize, usize),
        now: u64,
        frame: &[u8],
        deliver: &mut impl FnMut(Arrival),
    ) {
        let index = from * self.ports + to;
        let (link, state) = &mut self.links[index];
        let counters = &mut self.counters;
        // Each frame has its own generator, and dropped frames count too. A fault therefore never
        // shifts the random numbers of later frames.
        let mut rng = SplitMix64::of([self.seed, index as u64, state.frames]);
        state.frames += 1;
        counters.frames += 1;

        let (mut delay, mut loss, mut release_at) = (link.delay, link.loss, now);
        let faults = self.faults.iter();
        for fault in faults.filter(|fault| fault.applies_to(now, (from, to))) {
            match fault.effect {
                Effect::Cut => {
                    counters.cut += 1;
                    return;
                }
                Effect::Hold => release_at = release_at.max(fault.during.end),
                Effect::Lose(extra) => loss = loss.saturating_add(extra),
                Effect::Delay(extra) => delay = delay.saturating_add(extra),
            }
        }
        counters.held += u64::from(release_at > now);

        let starts_at = state.free_at.max(release_at);
        state.free_at = starts_at.saturating_add(link.transmission_time(frame.len()));
        // Keep the order of these random draws. Changing it would change the outcome of every
        // existing seed.
        let is_lost = rng.hits(loss);
        let is_duplicated = rng.hits(link.copies);
        let damage = rng.hits(link.damage).then(|| rng.draw());
        if is_lost {
            counters.lost += 1;
            return;
        }
        let mut frame = frame.to_vec();
        if let Some(random) = damage {
            let bit = random % (frame.len() as u64 * 8);
            frame[usize::try_from(bit / 8).expect("in the frame")] ^= 1 << (bit % 8);
            counters.damaged += 1;
        }
        counters.copied += u64::from(is_duplicated);
        for _ in 0..=u8::from(is_duplicated) {
            let jitter = rng.draw() % link.jitter.saturating_add(1).max(1);
            let mut at = state.free_at.saturating_add(delay).saturating_add(jitter);
            if !link.reorders {
                at = at.max(state.latest_arrival);
                state.latest_arrival = at;
            }
            deliver(Arrival {
                port: to,
                at,
                frame: frame.clone(),
            });
        }
    }
}

impl Link {
    /// How long a frame occupies the link.
    fn transmission_time(&self, bytes: usize) -> u64 {
        let nanoseconds = |rate| u128::from(bytes as u64) * 1_000_000_000 / u128::from(rate);
        let rate = self.bytes_per_second;
        rate.map_or(0, |rate| {
            u64::try_from(nanoseconds(rate.get())).unwrap_or(u64::MAX)
        })
    }
}

fn mac_to_u64(address: [u8; 6]) -> u64 {
    address
        .iter()
        .fold(0, |value, byte| value << 8 | u64::from(*byte))
}

fn is_multicast(address: [u8; 6]) -> bool {
    address[0] & 1 != 0
}

/// Maximum number of addresses that a switch learns.
const MAC_TABLE_CAPACITY: usize = 4096;

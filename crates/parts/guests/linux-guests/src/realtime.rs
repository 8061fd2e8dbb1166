//! A VM that follows host time and serves TCP clients. It has no thread; the caller's event loop
//! runs it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use machine::devices::{Section, StateError};
use machine::network::{Nat, Wire};
use machine::{Machine, Progress, Stop};
use mio::event::Event;
use mio::net::TcpStream;
use mio::{Registry, Token};

use crate::outside::links::Links;

/// A VM with its clients.
pub(crate) struct RealtimeVm {
    pub(crate) machine: Machine,
    network: Network,
    pub(crate) links: Links,
    /// The host time that corresponds to guest time zero.
    epoch: Instant,
    /// When to run the VM next; `None` if only a client can wake it.
    pub(crate) due: Option<Instant>,
}

impl RealtimeVm {
    /// Creates a VM whose guest time counts from `epoch`. `network` must be the network backend of
    /// `machine`.
    pub(crate) fn new(machine: Machine, network: Network, epoch: Instant) -> Self {
        Self {
            machine,
            network,
            links: Links::default(),
            epoch,
            due: Some(epoch),
        }
    }

    /// Takes the port on which the guest last refused a connection, if any.
    pub(crate) fn take_refused_port(&self) -> Option<u16> {
        self.network.take_refused_port()
    }

    /// Connects a client to a guest port. Returns `false` if there are too many connections.
    pub(crate) fn connect(&mut self, client: TcpStream, port: u16, registry: &Registry) -> bool {
        let mut nat = self.network.0.borrow_mut();
        let Some(id) = nat.open(port) else {
            return false;
        };
        let is_there = self.links.add(id, client, true, registry);
        if !is_there {
            nat.reset(id);
        }
        self.due = Some(Instant::now());
        is_there
    }

    /// Records a socket readiness event.
    pub(crate) fn handle_event(&mut self, event: &Event) {
        self.links.note(event);
        self.due = Some(Instant::now());
    }

    /// Runs until the guest halts or its time slice ends. Returns the stop reason if the VM exits.
    pub(crate) fn run_slice(&mut self) -> Option<Stop> {
        let slice_start = Instant::now();
        // Advance the clock over the idle period before delivering any input.
        let now = self.clock();
        self.machine.board_mut().skip_idle_to(now);
        self.relay_client_data();
        loop {
            match self.machine.advance(INSTRUCTIONS) {
                Progress::Asleep => {
                    // Relay pending data in both directions before sleeping.
                    self.relay_client_data();
                    let now = self.clock();
                    let next = self.machine.board().next_deadline();
                    if next.is_none_or(|next| next > now) {
                        let wait = next.map(|next| Duration::from_nanos(next - now));
                        self.due = wait.map(|wait| Instant::now() + wait);
                        return None;
                    }
                    self.machine.board_mut().skip_idle_to(now);
                }
                Progress::Ended(stop) => return Some(stop),
                _ => self.relay_client_data(),
            }
            if slice_start.elapsed() > TIME_SLICE {
                // Catch the guest clock up with the host's, or it would fall behind in a guest that
                // is always busy.
                let now = self.clock();
                self.machine.board_mut().skip_idle_to(now);
                self.due = Some(Instant::now());
                return None;
            }
        }
    }

    /// Relays data between the clients and the guest.
    fn relay_client_data(&mut self) {
        self.links.pass(&mut self.network.0.borrow_mut());
        self.machine.board_mut().look_at_network();
    }

    /// The guest time that corresponds to the current host time.
    fn clock(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Sets the first poll token for connections, and drops any existing ones.
    pub(crate) fn set_tokens(&mut self, first: Token) {
        self.links = Links::with_tokens_from(first);
    }
}

/// A shared NAT backend that records the last port on which the guest refused a connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Network(pub(crate) Rc<RefCell<Nat>>, Rc<Cell<Option<u16>>>);

impl Network {
    /// Takes the port on which the guest last refused a connection, if any.
    pub(crate) fn take_refused_port(&self) -> Option<u16> {
        self.1.take()
    }
}

/// The source port, if `frame` refuses a connection: a TCP segment with RST, ACK and sequence
/// number 0 (RFC 9293, 3.5.2).
fn refused_tcp_port(frame: &[u8]) -> Option<u16> {
    const IPV4: &[u8] = &[8, 0];
    const TCP: u8 = 6;
    const RESET: u8 = 0x14;
    let packet = frame
        .get(14..)
        .filter(|_| frame.get(12..14) == Some(IPV4))?;
    let header = usize::from(packet.first()? & 15) * 4;
    let segment = packet
        .get(header..)
        .filter(|_| packet.get(9) == Some(&TCP))?;
    let refuses = segment.get(13)? & 0x17 == RESET && segment.get(4..8)? == [0; 4];
    let port = [*segment.first()?, *segment.get(1)?];
    refuses.then(|| u16::from_be_bytes(port))
}

impl Wire for Network {
    fn send(&mut self, frame: &[u8], now: u64) {
        if let Some(port) = refused_tcp_port(frame) {
            self.1.set(Some(port));
        }
        self.0.borrow_mut().send(frame, now);
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        self.0.borrow_mut().advance(now, frames);
    }

    fn next_deadline(&self) -> Option<u64> {
        self.0.borrow().next_deadline()
    }

    fn save(&self) -> Result<Section, StateError> {
        self.0.borrow().save()
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        self.0.borrow_mut().restore(saved)
    }
}

/// Instructions between polls of the clients: about 0.1 ms.
const INSTRUCTIONS: u64 = 100_000;
/// A guest's time slice.
const TIME_SLICE: Duration = Duration::from_millis(2);

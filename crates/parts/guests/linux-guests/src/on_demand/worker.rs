//! A worker thread that accepts clients on some ports and runs their guests.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use rustix::net::sockopt::set_socket_linger;

use super::guest::Guest;
use super::template::TemplateVm;
use super::{Counts, Policy};
use crate::Result;

pub(super) struct Worker {
    poll: Poll,
    ports: Vec<Port>,
    /// Each index has its own range of poll tokens.
    guests: Vec<Option<Guest>>,
    /// The round-robin position: the guest scheduled last.
    next: usize,
    /// A pool of unused guests, mostly rolled back after earlier use.
    spare: Vec<Guest>,
    template: Arc<TemplateVm>,
    counts: Arc<Counts>,
    policy: Policy,
    /// Whether a refused client has been logged since the last guest was started.
    is_full: bool,
}

struct Port {
    listener: TcpListener,
    /// When to call `accept` next; `None` until a readiness event arrives.
    next_poll: Option<Instant>,
    /// The guest that new clients get, if they share one.
    guest: Option<usize>,
}

impl Worker {
    pub(super) fn new(
        poll: Poll,
        listeners: Vec<TcpListener>,
        template: Arc<TemplateVm>,
        counts: Arc<Counts>,
        policy: Policy,
    ) -> Result<Self> {
        let mut ports = Vec::new();
        for (number, mut listener) in listeners.into_iter().enumerate() {
            let registry = poll.registry();
            registry.register(&mut listener, Token(number), Interest::READABLE)?;
            ports.push(Port {
                listener,
                // Poll immediately, because clients may have connected while the server was
                // booting.
                next_poll: Some(Instant::now()),
                guest: None,
            });
        }
        let spare = vec![Guest::fork(&template)?];
        Ok(Self {
            poll,
            ports,
            guests: Vec::new(),
            next: 0,
            spare,
            template,
            counts,
            policy,
            is_full: false,
        })
    }

    pub(super) fn run(mut self) -> Result<()> {
        let mut events = Events::with_capacity(1024);
        while !self.counts.is_stopped.load(Ordering::Relaxed) {
            match self.poll.poll(&mut events, self.wait()) {
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error.into()),
                _ => {}
            }
            for event in events.iter().filter(|event| event.token() != WAKER) {
                match event.token().0.checked_sub(GUESTS) {
                    None => self.ports[event.token().0].next_poll = Some(Instant::now()),
                    Some(token) => {
                        if let Some(Some(guest)) = self.guests.get_mut(token / TOKENS) {
                            guest.live.handle_event(event);
                        }
                    }
                }
            }
            let now = Instant::now();
            for port in 0..self.ports.len() {
                if self.ports[port].next_poll.is_some_and(|at| at <= now) {
                    self.accept(port);
                }
            }
            self.run_slice();
        }
        Ok(())
    }

    /// Returns the poll timeout, which is the time until the next deadline.
    fn wait(&self) -> Option<Duration> {
        let guests = self.guests.iter().flatten();
        let times =
            guests.flat_map(|guest| [guest.live.due, guest.idle_deadline(self.policy.idle)]);
        let ports = self.ports.iter().map(|port| port.next_poll);
        let next = times.chain(ports).flatten().min()?;
        Some(next.saturating_duration_since(Instant::now()))
    }

    /// Accepts a single client, so that its guest can run before guests for later clients are
    /// forked.
    fn accept(&mut self, port: usize) {
        let client = match self.ports[port].listener.accept() {
            Ok((client, _)) => client,
            // The client has already disconnected.
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => return,
            Err(error) => {
                // If file descriptors are exhausted, clients stay in the backlog; retry later.
                let has_waiting = error.kind() != ErrorKind::WouldBlock;
                self.ports[port].next_poll = has_waiting.then(|| Instant::now() + RETRY);
                return;
            }
        };
        let guest = match self.ports[port].guest {
            Some(guest) => Some(guest),
            None => self.start(),
        };
        let Some(number) = guest else {
            return reset_connection(&client);
        };
        if !self.policy.is_per_client {
            self.ports[port].guest = Some(number);
        }
        let (template, registry) = (&self.template, self.poll.registry());
        if let Some(Some(guest)) = self.guests.get_mut(number) {
            guest.connect(client, template.port, registry);
        }
    }

    /// Starts a guest and returns its index; `None` at the limit or if forking fails.
    fn start(&mut self) -> Option<usize> {
        let Counts {
            guests,
            started,
            refused,
            ..
        } = &*self.counts;
        let limit = self.policy.guests;
        let more = |count| (count < limit).then_some(count + 1);
        let has_room = guests
            .try_update(Ordering::Relaxed, Ordering::Relaxed, more)
            .is_ok();
        let why = if has_room {
            let free = self.guests.iter().position(Option::is_none);
            let number = free.unwrap_or(self.guests.len());
            let spare = self.spare.pop();
            match spare.map_or_else(|| Guest::fork(&self.template), Ok) {
                Ok(mut guest) => {
                    let generation = self.template.generations.next();
                    guest.begin(Token(GUESTS + number * TOKENS), generation);
                    if number == self.guests.len() {
                        self.guests.push(None);
                    }
                    self.guests[number] = Some(guest);
                    started.fetch_add(1, Ordering::Relaxed);
                    self.is_full = false;
                    return Some(number);
                }
                Err(error) => {
                    guests.fetch_sub(1, Ordering::Relaxed);
                    format!("{error:#}")
                }
            }
        } else {
            format!("there are {limit} guests")
        };
        refused.fetch_add(1, Ordering::Relaxed);
        if !std::mem::replace(&mut self.is_full, true) {
            log::warn!("clients are refused: {why}");
        }
        None
    }

    /// Runs due guests round-robin and stops idle ones. Returns after `ROUND`, so that clients need
    /// not wait for a full pass.
    fn run_slice(&mut self) {
        let now = Instant::now();
        for _ in 0..self.guests.len() {
            if now.elapsed() > ROUND {
                return;
            }
            self.next = (self.next + 1) % self.guests.len();
            let number = self.next;
            let place = &mut self.guests[number];
            let Some(guest) = place else { continue };
            let mut is_stopped = guest
                .idle_deadline(self.policy.idle)
                .is_some_and(|end| end <= now);
            if !is_stopped
                && guest.live.due.is_some_and(|due| due <= now)
                && let Err(error) = guest.run_slice()
            {
                log::warn!("a guest has ended: {error:#}");
                is_stopped = true;
            }
            if is_stopped {
                let mut guest = place.take();
                if self.spare.len() < SPARE && guest.as_mut().is_some_and(Guest::roll_back) {
                    self.spare.extend(guest);
                }
                self.counts.guests.fetch_sub(1, Ordering::Relaxed);
                for port in &mut self.ports {
                    port.guest = port.guest.filter(|&guest| guest != number);
                }
            }
        }
    }
}

/// Closes the connection with a reset, so that the client need not wait.
fn reset_connection(client: &TcpStream) {
    let _ = set_socket_linger(client, Some(Duration::ZERO));
}

/// Maximum number of pooled guests.
const SPARE: usize = 16;
/// How long guests run before the sockets are polled again.
const ROUND: Duration = Duration::from_millis(4);
const RETRY: Duration = Duration::from_millis(100);
pub(super) const WAKER: Token = Token(usize::MAX);
/// The first guest token. Lower tokens identify listeners.
const GUESTS: usize = 1 << 40;
/// The number of poll tokens per guest.
const TOKENS: usize = 1 << 40;

//! Serves a PCI function to one client.

use std::cell::RefCell;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::time::Duration;

use super::ConnectionError;
use super::client_memory::{ClientMemory, DmaCounts};
use super::events;
use super::link::Link;
use super::socket::{Received, Socket};
use crate::{Device, Effect, InterruptAction, Outcome, Server, SessionError, errno, irq};

type Result<T> = std::result::Result<T, ConnectionError>;

/// A PCI function with one interrupt: its pin, or one message (MSI).
pub trait Function {
    /// The device's regions and kinds of interrupts.
    fn description(&self) -> Device;

    /// Reads within the bounds of a region.
    fn read(&mut self, region: u32, offset: u64, data: &mut [u8]);

    /// Writes within the bounds of a region.
    fn write(&mut self, region: u32, offset: u64, data: &[u8]);

    /// Resets the function.
    fn reset(&mut self);

    /// Performs pending work, which may access the client's memory. Called after each request, and
    /// when the time returned by [`idle`](Self::idle) has elapsed.
    fn work(&mut self, memory: &ClientMemory);

    /// Returns the time until the device next has work to do on its own, or `None` if it acts only
    /// on requests.
    fn idle(&self) -> Option<Duration> {
        None
    }

    /// The level of the device's interrupt pin. A rising edge also sends the MSI.
    fn level(&self) -> bool;

    /// Called with each request that was rejected, for example for a log. The session continues.
    fn rejected(&mut self, _request: &Rejected) {}
}

/// A request that was rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Rejected {
    /// The request is invalid.
    #[error("rejected: {0}")]
    Request(SessionError),
    /// The client's memory cannot be used.
    #[error("memory at {address:#x}: {reason}")]
    Memory {
        /// The start address of the rejected DMA region.
        address: u64,
        /// Why the memory cannot be used.
        reason: io::Error,
    },
}

/// The session of one client with a function.
#[derive(Debug)]
pub struct Session<D> {
    link: Rc<RefCell<Link>>,
    server: Server<OwnedFd>,
    memory: ClientMemory,
    /// The PCI function that is served.
    pub function: D,
    /// The interrupt level at the last check: a message is sent when it rises.
    level: bool,
    refused: u64,
}

impl<D: Function> Session<D> {
    /// Creates a session.
    ///
    /// # Errors
    ///
    /// If the host has not enough memory.
    pub fn new(stream: UnixStream, function: D) -> io::Result<Self> {
        let link = Rc::new(RefCell::new(Link::new(Socket::new(stream)?)));
        Ok(Self {
            memory: ClientMemory::new(Rc::clone(&link))?,
            link,
            server: Server::new(function.description()),
            function,
            level: false,
            refused: 0,
        })
    }

    /// Serves the client until it disconnects.
    ///
    /// # Errors
    ///
    /// If the client sends invalid data after which no further message can be read.
    pub fn run(&mut self) -> Result<()> {
        while self.step()? {}
        Ok(())
    }

    /// How many times memory was accessed, by method.
    #[must_use]
    pub fn dma(&self) -> DmaCounts {
        self.memory.counts()
    }

    /// Number of rejected messages.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused
    }

    /// Waits until a message arrives or the function has work to do, then handles the message, if
    /// any, and runs the function's pending work. Returns `false` when the client has disconnected.
    fn step(&mut self) -> Result<bool> {
        let ready = self.link.borrow().wait(self.function.idle())?;
        if ready {
            let message = self.link.borrow_mut().next()?;
            let Some(message) = message else {
                self.server.disconnect();
                return Ok(false);
            };
            self.handle(message)?;
        }
        self.run_pending_work();
        Ok(true)
    }

    fn run_pending_work(&mut self) {
        self.function.work(&self.memory);
        self.memory.flush();
        self.signal_interrupt();
    }

    fn handle(&mut self, message: Received) -> Result<()> {
        let Received {
            header,
            payload,
            descriptors,
        } = message;
        // Make every received descriptor non-blocking, because any of them may be an eventfd that
        // the session signals later.
        for descriptor in &descriptors {
            events::make_nonblocking(descriptor).map_err(io::Error::from)?;
        }
        let answer = match self.server.handle(&header, &payload, descriptors) {
            Ok(Outcome { effect, answer }) => {
                let result = self.apply_effect(effect);
                self.server.answer(answer, result)
            }
            Err((error, answer)) => {
                self.refused += 1;
                self.function.rejected(&Rejected::Request(error));
                answer
            }
        };
        match answer {
            Some(answer) => Ok(self.link.borrow_mut().socket().send(&answer, &[])?),
            None => Ok(()),
        }
    }

    fn apply_effect(&mut self, effect: Effect<OwnedFd>) -> std::result::Result<Vec<u8>, u32> {
        match effect {
            Effect::None => {}
            Effect::Map(region, file) => {
                if let Err(reason) = self.memory.map(region, file) {
                    let address = region.address;
                    self.function
                        .rejected(&Rejected::Memory { address, reason });
                    return Err(errno::EINVAL);
                }
            }
            Effect::Unmap(regions) => self.memory.unmap(&regions),
            Effect::Read(access) => {
                let mut data = vec![0; access.count as usize];
                self.function.read(access.region, access.offset, &mut data);
                return Ok(data);
            }
            Effect::Write(access, data) => {
                self.function.write(access.region, access.offset, &data);
                // Let the device work before replying, so that an action started by a register
                // write has completed when the write returns.
                self.run_pending_work();
            }
            Effect::Interrupts(InterruptAction::Raise { index, vectors }) => {
                let interrupts = self.server.interrupts_mut();
                for vector in vectors {
                    if let Some(event) = interrupts.raise(index, vector) {
                        events::signal(event);
                    }
                }
            }
            Effect::Interrupts(InterruptAction::Changed { .. }) => {}
            Effect::Reset => self.function.reset(),
        }
        Ok(Vec::new())
    }

    /// Signals the function's interrupt. With MSI, it is signalled on a rising edge of the level.
    /// With INTx, it is raised whenever the level is high.
    fn signal_interrupt(&mut self) {
        let level = self.function.level();
        let rise = level && !self.level;
        self.level = level;
        let interrupts = self.server.interrupts_mut();
        let (index, tell) = if interrupts.is_enabled(irq::MSI) {
            (irq::MSI, rise)
        } else {
            (irq::INTX, level)
        };
        if tell && let Some(event) = interrupts.raise(index, 0) {
            events::signal(event);
        }
        while let Some(event) = interrupts.take_pending(irq::MSI) {
            events::signal(event);
        }
    }
}

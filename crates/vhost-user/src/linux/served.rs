//! Serves any virtio device that implements `Serve` on a vhost-user socket.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{read, retry_on_intr, write};
use virtqueue::{DeviceQueue, HostRing, Notify, Serve};

use super::ConnectionError;
use super::config_space::{GET_CONFIG, Part, SET_CONFIG, hide, offer};
use super::memory::{Memory, map};
use super::ring::{base, queue_state};
use super::socket::{Message, Socket};
use crate::{Backend, Effect, Outcome, RingSetup, VHOST_USER_F_PROTOCOL_FEATURES};

type Result<T> = std::result::Result<T, ConnectionError>;

/// A vhost-user session that serves the virtio device `V`. `B` is the resource behind the device,
/// such as the disk of a block device.
#[derive(Debug)]
pub struct Served<V, B> {
    socket: Socket,
    session: Backend<OwnedFd>,
    memory: Arc<Memory>,
    /// The virtio device model.
    pub device: V,
    /// The device's backing resource, such as a disk.
    pub behind: B,
    /// The features that the driver has enabled.
    features: Option<u64>,
    rings: Vec<Ring>,
    passed: Notifications,
}

/// Counters of the notifications.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Notifications {
    /// Kicks received.
    pub kicks: u64,
    /// Interrupts sent.
    pub calls: u64,
}

/// The state of one ring. Its eventfd for interrupts may arrive before the ring is started.
#[derive(Debug, Default)]
struct Ring {
    running: Option<Running>,
    call: Option<OwnedFd>,
}

#[derive(Debug)]
struct Running {
    queue: DeviceQueue<HostRing<Arc<Memory>>>,
    kick: OwnedFd,
}

impl<V: Serve<B>, B> Served<V, B> {
    /// Creates a device for the front end that is connected to `socket`.
    #[must_use]
    pub fn new(socket: Socket, device: V, behind: B) -> Self {
        let queues = device.identity().queues;
        Self {
            socket,
            session: Backend::new(queues.into(), device.offered()),
            memory: Arc::new(Memory::default()),
            device,
            behind,
            features: None,
            rings: (0..queues).map(|_| Ring::default()).collect(),
            passed: Notifications::default(),
        }
    }

    /// The notifications so far.
    #[must_use]
    pub fn passed(&self) -> &Notifications {
        &self.passed
    }

    /// Serves the front end until it disconnects.
    ///
    /// # Errors
    ///
    /// If the front end made an error.
    pub fn run(&mut self) -> Result<()> {
        loop {
            let (has_message, kicked) = self.wait()?;
            for ring in kicked {
                self.take_kick(ring)?;
                self.work(ring)?;
            }
            if !has_message {
                continue;
            }
            let Some(message) = self.socket.message()? else {
                return Ok(());
            };
            self.handle(message)?;
        }
    }

    /// Waits for events. Returns whether there is a message, and which rings were kicked.
    fn wait(&self) -> Result<(bool, Vec<usize>)> {
        let running = self.rings.iter().enumerate();
        let running = running.filter_map(|(index, ring)| Some((index, ring.running.as_ref()?)));
        // Kicks of a disabled ring are handled when the ring is enabled.
        let (indices, mut fds): (Vec<_>, Vec<_>) = running
            .filter(|(index, _)| self.session.is_enabled(*index))
            .map(|(index, ring)| (index, PollFd::new(&ring.kick, PollFlags::IN)))
            .unzip();
        fds.push(PollFd::new(&self.socket, PollFlags::IN));
        retry_on_intr(|| poll(&mut fds, None)).map_err(io::Error::from)?;
        let ready = |fd: &PollFd| !fd.revents().is_empty();
        let kicked = indices.into_iter().zip(&fds);
        let kicked = kicked.filter(|(_, fd)| ready(fd)).map(|(index, _)| index);
        Ok((fds.last().is_some_and(ready), kicked.collect()))
    }

    fn take_kick(&mut self, ring: usize) -> Result<()> {
        if let Some(running) = &mut self.rings[ring].running {
            read(&running.kick, &mut [0; 8]).map_err(io::Error::from)?;
            running.queue.count_kick();
            self.passed.kicks += 1;
        }
        Ok(())
    }

    /// Handles the requests in a ring, and interrupts the driver if it has requested this.
    fn work(&mut self, ring: usize) -> Result<()> {
        let enabled = self.session.is_enabled(ring);
        let Ring { running, call } = &mut self.rings[ring];
        let Some(running) = running.as_mut().filter(|_| enabled) else {
            return Ok(());
        };
        let index = u16::try_from(ring).expect("a device has at most 256 rings");
        let (device, behind) = (&mut self.device, &mut self.behind);
        serve_while_wanted(
            device,
            behind,
            index,
            &mut running.queue,
            &self.memory,
            || {
                if let Some(call) = call {
                    write(call, &1_u64.to_ne_bytes()).map_err(io::Error::from)?;
                    self.passed.calls += 1;
                }
                Ok(())
            },
        )
    }

    fn handle(&mut self, mut message: Message) -> Result<()> {
        let header = message.header;
        if [GET_CONFIG, SET_CONFIG].contains(&header.code) {
            return self.configure(&message);
        }
        hide(&mut message);
        let received = message.decode()?;
        let Outcome { effect, answer } =
            self.session
                .handle(received.request, received.needs_reply, received.descriptors)?;
        let stopped = self.apply(effect)?;
        if let Some(mut answer) = stopped.or_else(|| answer.message(true)) {
            offer(header.code, &mut answer);
            self.socket.send(&answer, &[])?;
        }
        Ok(())
    }

    /// Handles a request for the configuration space, which only the device can access.
    fn configure(&mut self, message: &Message) -> Result<()> {
        let mut part = Part::decode(&message.payload)?;
        if message.header.code == GET_CONFIG {
            self.device.read_config(part.offset.into(), &mut part.bytes);
            return self.socket.send(&part.message(GET_CONFIG, true), &[]);
        }
        let (at, behind) = (part.offset.into(), &mut self.behind);
        self.device.configure(at, &part.bytes, behind);
        if message.header.needs_reply {
            let mut header = message.header;
            header.is_reply = true;
            header.needs_reply = false;
            self.socket.send(&header.message(&[0; 8]), &[])?;
        }
        Ok(())
    }

    /// Handles a request, and sends the reply if there is one.
    fn apply(&mut self, effect: Effect<OwnedFd>) -> Result<Option<Vec<u8>>> {
        match effect {
            Effect::None | Effect::Error { .. } => {}
            Effect::Map(regions) => self.remap(map(regions)?)?,
            Effect::Start { ring, setup, kick } => {
                let kick = kick.ok_or(ConnectionError::NoKick { ring })?;
                self.start(ring, &setup, kick)?;
            }
            Effect::Stop { ring } => {
                let stopped = self.rings[ring].running.take();
                let base = match stopped {
                    Some(running) => base(&running.queue.state()?),
                    None => 0,
                };
                return Ok(Some(self.session.stopped(ring, base)));
            }
            Effect::Call { ring, call } => self.rings[ring].call = call,
            Effect::Enable { ring, .. } => self.work(ring)?,
            Effect::Reset => {
                self.device.reset();
                self.features = None;
                for ring in &mut self.rings {
                    ring.running = None;
                }
            }
        }
        Ok(None)
    }

    /// Starts a ring, which may already contain requests.
    fn start(&mut self, ring: usize, setup: &RingSetup, kick: OwnedFd) -> Result<()> {
        let features = setup.features & !VHOST_USER_F_PROTOCOL_FEATURES;
        // Negotiate the device's features now, because they are not final until a ring starts. All
        // rings share the same features.
        if self.features.replace(features) != Some(features) && !self.device.negotiate(features) {
            return Err(ConnectionError::Features { features });
        }
        let memory = &self.memory;
        let queue = queue_state(setup).restore(|config| HostRing::new(config, Arc::clone(memory)));
        let queue = queue.map_err(|source| ConnectionError::Ring { ring, source })?;
        self.rings[ring].running = Some(Running { queue, kick });
        self.work(ring)
    }

    /// Changes the memory mapping of the running rings.
    fn remap(&mut self, memory: Arc<Memory>) -> Result<()> {
        self.memory = memory;
        for ring in 0..self.rings.len() {
            let Some(old) = self.rings[ring].running.take() else {
                continue;
            };
            let setup = RingSetup {
                base: base(&old.queue.state()?),
                ..self.session.ring(ring)?
            };
            self.start(ring, &setup, old.kick)?;
        }
        Ok(())
    }
}

/// Serves a queue until the device has no more work or stops making progress. The loop is needed
/// because the driver does not kick again for requests that the device leaves in the ring.
fn serve_while_wanted<V: Serve<B>, B>(
    device: &mut V,
    behind: &mut B,
    index: u16,
    queue: &mut DeviceQueue<impl virtqueue::Ring>,
    memory: &Memory,
    mut interrupt: impl FnMut() -> Result<()>,
) -> Result<()> {
    // Stop only after two idle rounds. In a single round, the device may find the queue empty and
    // then notice a new request while re-enabling kicks.
    let mut idle_rounds = 0;
    while idle_rounds < 2 {
        let popped = queue.counters().chains;
        // Pass a time of 0, because the devices served over vhost-user do not use it.
        let notify = device.serve(index, queue, memory, behind, 0)?;
        if notify.is_due() {
            interrupt()?;
        }
        if device.wants(behind).checked_shr(index.into()).unwrap_or(0) & 1 == 0 {
            break;
        }
        let is_idle = notify == Notify::Idle && queue.counters().chains == popped;
        idle_rounds = if is_idle { idle_rounds + 1 } else { 0 };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use virtio_rng::{RngFeatures, VirtioRng};
    use virtqueue::testing::{self, Interleaved};
    use virtqueue::{VirtioDevice, features};

    use super::*;

    /// The driver adds a request at each possible point while the device serves a stale kick.
    #[test]
    fn request_after_a_stale_kick_is_served_or_causes_a_new_kick() {
        let memory = testing::memory(0x1_0000);
        for layout in [0, features::RING_PACKED] {
            for moment in 0..5 {
                let features = features::VERSION_1 | layout;
                let mut device = VirtioRng::new(RngFeatures::ALL);
                assert!(VirtioDevice::negotiate(&mut device, features));
                let (driver, queue) = testing::driver_and_device(&memory, features, 8, 0x1000);
                let (driver, config) = (RefCell::new(driver), *queue.config());
                let (kicked, accesses) = (Cell::new(true), Cell::new(0));
                let ring = Interleaved::new(HostRing::new(&config, &memory).unwrap(), || {
                    if accesses.replace(accesses.get() + 1) == moment {
                        let mut driver = driver.borrow_mut();
                        driver.add(&[], &[testing::segment(0x8000, 4)]).unwrap();
                        kicked.set(driver.publish().unwrap().is_due());
                    }
                });
                let mut queue = DeviceQueue::new(&config, ring);
                let mut source = |bytes: &mut [u8]| bytes.fill(1);
                while kicked.take() {
                    serve_while_wanted(&mut device, &mut source, 0, &mut queue, &memory, || Ok(()))
                        .unwrap();
                }
                let used = driver.borrow_mut().take_used().unwrap();
                assert_eq!(used.map(|used| used.written), Some(4), "{layout} {moment}");
            }
        }
    }
}

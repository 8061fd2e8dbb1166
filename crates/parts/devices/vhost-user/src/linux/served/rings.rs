//! A session's rings, and how they are presented to `virtqueue`'s serving loop.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::{io, mem};

use rustix::io::write;
use virtqueue::serving::{Queues, observe};
use virtqueue::{DeviceQueue, HostRing, Identity, Notify, Serve};

use super::pause::Stopped;
use super::{ConnectionError, Memory, Notifications, Result, Served};

pub(super) type Queue = DeviceQueue<HostRing<Arc<Memory>>>;

/// The state of one ring. Its eventfd for interrupts may arrive before or after it is started.
#[derive(Debug, Default)]
pub(super) struct Ring {
    pub(super) running: Option<Running>,
    /// Whether the ring may have requests that the device has not seen.
    pub(super) is_kicked: bool,
    /// Whether this session has started the ring before.
    pub(super) has_run: bool,
    /// Where the ring has stopped, until it starts again or the device is reset.
    pub(super) stopped: Option<Stopped>,
    /// Whether `RESET_OWNER` has disabled the ring, until it is enabled or started again.
    pub(super) is_disowned: bool,
    call: Option<OwnedFd>,
    /// Whether an interrupt was due while there was no eventfd for it.
    is_call_due: bool,
}

#[derive(Debug)]
pub(super) struct Running {
    pub(super) queue: Queue,
    pub(super) kick: OwnedFd,
}

impl Running {
    /// Returns the queue of ring number `ring`, unless another back end has served it.
    pub(super) fn checked_queue(&mut self, ring: usize) -> Result<&mut Queue> {
        let checked = self.queue.check_position();
        checked.map_err(|source| ConnectionError::Recovery { ring, source })?;
        Ok(&mut self.queue)
    }
}

impl Ring {
    /// Interrupts the driver if `notify` says so.
    pub(super) fn report(&mut self, notify: Notify, passed: &mut Notifications) -> Result<()> {
        if notify.is_due() {
            self.interrupt(passed)?;
        }
        Ok(())
    }

    fn interrupt(&mut self, passed: &mut Notifications) -> Result<()> {
        self.is_call_due = self.call.is_none();
        if let Some(call) = &self.call {
            write(call, &1_u64.to_ne_bytes()).map_err(io::Error::from)?;
            passed.calls += 1;
        }
        Ok(())
    }

    pub(super) fn set_call(
        &mut self,
        call: Option<OwnedFd>,
        passed: &mut Notifications,
    ) -> Result<()> {
        self.call = call;
        if self.is_call_due {
            self.interrupt(passed)?;
        }
        Ok(())
    }
}

pub(super) struct ServedQueues<'s, V, B> {
    pub(super) served: &'s mut Served<V, B>,
    pub(super) memory: &'s Memory,
    pub(super) has_progressed: bool,
    /// The first error, which ends the session.
    pub(super) error: Option<ConnectionError>,
}

impl<V: Serve<B>, B> ServedQueues<'_, V, B> {
    /// Returns the bitmask of the kicked rings. Those that would share a bit are served at once.
    pub(super) fn take_kicked(&mut self, now: u64) -> u64 {
        let mut kicked = 0;
        for index in 0..self.count() {
            if mem::take(&mut self.served.rings[usize::from(index)].is_kicked) {
                let bit = Identity::queue_bit(index);
                match bit == Identity::queue_bit(u16::MAX) {
                    true => _ = self.serve(index, now),
                    false => kicked |= bit,
                }
            }
        }
        kicked
    }
}

impl<V: Serve<B>, B> Queues for ServedQueues<'_, V, B> {
    fn count(&self) -> u16 {
        u16::try_from(self.served.rings.len()).unwrap_or(u16::MAX)
    }

    fn wants(&self) -> u64 {
        self.served.device.wants(&self.served.behind)
    }

    fn next_deadline(&self) -> Option<u64> {
        self.served.device.next_deadline()
    }

    fn serve(&mut self, index: u16, now: u64) -> bool {
        if !self.served.can_serve(index.into()) || self.error.is_some() {
            return false;
        }
        let Served {
            device,
            behind,
            rings,
            passed,
            ..
        } = self.served;
        let ring = &mut rings[usize::from(index)];
        let Some(running) = &mut ring.running else {
            return false;
        };
        let queue = match running.checked_queue(index.into()) {
            Ok(queue) => queue,
            Err(error) => {
                self.error = Some(error);
                return false;
            }
        };
        let (served, has_progressed) = observe(queue, |queue| {
            device.serve(index, queue, self.memory, behind, now)
        });
        self.error = match served {
            Ok(notify) => ring.report(notify, passed).err(),
            Err(error) => Some(error.into()),
        };
        self.has_progressed |= has_progressed;
        has_progressed
    }
}

//! Tells a pause of the VM from a reset of the device.
//!
//! QEMU sets the status to 0 for both. The device must keep its state in a pause, so its reset is
//! deferred until the front end shows that the driver has started again. No ring is served while
//! that is unknown.

use virtqueue::{Config, QueueError, Serve};

use super::rings::Queue;
use super::{Result, Served};
use crate::linux::ring::base;

/// What a pause leaves unchanged in a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stopped {
    pub(super) base: u32,
    config: Config,
    /// A new ring looks the same after a pause and after a reset.
    is_new: bool,
}

impl Stopped {
    pub(super) fn new(queue: &Queue) -> Result<Self> {
        let state = queue.state()?;
        Ok(Self {
            base: base(&state),
            config: state.config,
            is_new: queue.is_unused().map_err(QueueError::from)?,
        })
    }
}

impl<V: Serve<B>, B> Served<V, B> {
    /// Compares `queue`, with which `ring` is about to start, to the one that has stopped.
    pub(super) fn tell_pause_from_reset(&mut self, ring: usize, queue: &Queue) -> Result<()> {
        let before = self.rings[ring].stopped.take();
        if !self.may_be_reset {
            return Ok(());
        }
        let now = Stopped::new(queue)?;
        let has_changed = before.is_some_and(|before| before != now);
        if has_changed || self.features != Some(self.device_features()) {
            return self.confirm_reset();
        }
        let has_resumed = before.is_some_and(|before| !before.is_new);
        let mut others = self.rings.iter().filter_map(|ring| ring.stopped);
        let can_another_tell = others.any(|stopped| !stopped.is_new);
        if has_resumed || !can_another_tell {
            self.resume_serving();
        }
        Ok(())
    }

    /// Carries out the deferred reset, if there is one.
    pub(super) fn confirm_reset(&mut self) -> Result<()> {
        if !self.may_be_reset {
            return Ok(());
        }
        self.reset_device();
        if self.rings.iter().any(|ring| ring.running.is_some()) {
            self.negotiate()?;
        }
        Ok(())
    }

    pub(super) fn reset_device(&mut self) {
        self.device.reset();
        self.features = None;
        self.rings.iter_mut().for_each(|ring| ring.stopped = None);
        self.resume_serving();
    }

    fn resume_serving(&mut self) {
        self.may_be_reset = false;
        self.rings.iter_mut().for_each(|ring| ring.is_kicked = true);
    }
}

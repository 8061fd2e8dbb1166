//! Processes all chains of a queue, one after the other.

use crate::{Chain, DeviceQueue, Notify, Pending, QueueError, Ring};

/// Processes queues for a device that finishes a chain before it needs the next, in storage that is
/// reused.
#[derive(Debug, Default)]
pub struct QueueServer {
    /// Storage for queues of this size, with or without indirect descriptors.
    spare: Option<((u16, bool), Chain)>,
}

impl QueueServer {
    /// Passes each chain to `device`, including those that arrive in the meantime, then enables
    /// kicks. `device` returns the number of bytes written from the start of the writable buffers.
    /// Returns whether to interrupt the driver, once for all chains.
    ///
    /// Every remaining chain will cause a kick. Processes at most as many chains as the queue has
    /// descriptors.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    ///
    /// # Panics
    ///
    /// Like [`DeviceQueue::serve`].
    pub fn serve<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        device: impl FnMut(&Chain) -> u32,
    ) -> Result<Notify, QueueError> {
        let config = queue.config().config();
        let fits = (config.size, config.features.indirect);
        let spare = self.spare.take().filter(|(kept, _)| *kept == fits);
        let mut chain = spare.map_or_else(|| Chain::new(queue.config()), |(_, chain)| chain);
        let served = serve_all(queue, &mut chain, device);
        self.spare = Some((fits, chain));
        served?;
        Ok(queue.flush()?)
    }
}

fn serve_all<R: Ring>(
    queue: &mut DeviceQueue<R>,
    chain: &mut Chain,
    mut device: impl FnMut(&Chain) -> u32,
) -> Result<(), QueueError> {
    // The driver gets nothing back before the flush, so it cannot add more chains than there are
    // descriptors. The limit prevents an endless loop with a driver that takes back available
    // chains.
    let mut left = queue.config().config().size;
    while left > 0 {
        queue.disable_kicks()?;
        let served = queue.serve(chain, left, &mut device)?;
        left = left.saturating_sub(served.max(1));
        if queue.enable_kicks()? == Pending::None {
            break;
        }
    }
    Ok(())
}

//! The records of a queue's chains in flight, which may be completed in any order.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::{Chain, DeviceQueue, Fault, Head, Notify, Pending, QueueError, Ring, UsedError};

/// The chains that have been popped from one queue. Every method must be given that same queue.
pub(crate) struct InFlight {
    /// Each chain is popped into this buffer and then copied to its record, so records need no
    /// storage for an indirect table.
    scratch: Chain,
    pub(crate) records: Vec<ChainRecord>,
    // `free` and `order` hold indexes into `records`.
    free: Vec<usize>,
    /// With `VIRTIO_F_IN_ORDER`, the chains in flight, oldest first.
    order: VecDeque<usize>,
    next_sequence: u64,
    /// Set if a write to the ring has failed. A completion was then lost, so all later completions
    /// are rejected.
    fault: Option<Fault>,
}

/// The queue's bookkeeping for one in-flight chain.
pub(crate) struct ChainRecord {
    pub(crate) shared: Arc<SharedChain>,
    /// The chain's head, or `None` if the record is free.
    pub(crate) head: Option<Head>,
    /// The pop sequence number, which orders the chains.
    pub(crate) sequence: u64,
    /// With `VIRTIO_F_IN_ORDER`, the used length of a chain that completed before older ones.
    written: Option<u32>,
}

/// The data shared between a [`ChainRecord`] and at most one [`OwnedChain`].
#[derive(Debug)]
pub(crate) struct SharedChain {
    pub(crate) chain: Chain,
    is_cancelled: AtomicBool,
}

/// An in-flight descriptor chain that can be sent to another thread. It dereferences to [`Chain`].
///
/// A dropped chain stays in flight, and is never returned to the driver.
#[must_use = "a chain that is not completed is lost to the driver"]
#[derive(Debug)]
pub(crate) struct OwnedChain {
    shared: Arc<SharedChain>,
    record: usize,
    id: u16,
}

impl InFlight {
    pub(crate) fn new() -> Self {
        Self {
            scratch: Chain::empty(),
            records: Vec::new(),
            free: Vec::new(),
            order: VecDeque::new(),
            next_sequence: 0,
            fault: None,
        }
    }

    /// Pops the next chain. Kicks are disabled until this returns `None`.
    pub(crate) fn pop<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
    ) -> Result<Option<OwnedChain>, QueueError> {
        queue.error().map_or(Ok(()), Err)?;
        // Disable kicks before popping, so that a failure here cannot lose a popped chain.
        if queue.kicks_enabled() {
            let disabled = queue.disable_kicks();
            disabled.map_err(|fault| queue.fail(fault.into()))?;
        }
        let mut head = queue.pop(&mut self.scratch)?;
        // A chain may have arrived before kicks were enabled, so check again.
        if head.is_none() && queue.enable_kicks()? == Pending::More {
            head = queue.pop(&mut self.scratch)?;
        }
        Ok(head.map(|head| {
            let record = self.record(head, queue.is_ordered);
            self.owned_chain(record)
        }))
    }

    /// Copies the chain in `scratch` into a record, marks it as in flight, and returns the record's
    /// index.
    fn record(&mut self, head: Head, in_order: bool) -> usize {
        let index = self.free.pop().unwrap_or_else(|| {
            self.records.push(ChainRecord::new());
            self.records.len() - 1
        });
        let record = &mut self.records[index];
        let shared = Arc::get_mut(&mut record.shared).expect("a completed chain has no owner");
        shared.chain.copy_from(&self.scratch);
        record.head = Some(head);
        record.sequence = self.next_sequence;
        self.next_sequence += 1;
        if in_order {
            self.order.push_back(index);
        }
        index
    }

    fn owned_chain(&self, record: usize) -> OwnedChain {
        let ChainRecord { shared, head, .. } = &self.records[record];
        OwnedChain {
            shared: Arc::clone(shared),
            record,
            id: head.as_ref().expect("the chain is in flight").id(),
        }
    }

    /// Returns how many chains have been popped after `chain`, which must be in flight.
    pub(crate) fn popped_after(&self, chain: &OwnedChain) -> u64 {
        self.next_sequence - 1 - self.sequence(chain)
    }

    pub(crate) fn sequence(&self, chain: &OwnedChain) -> u64 {
        self.records[chain.record].sequence
    }

    /// Undoes the pop of `chain`, which must be the most recent one.
    pub(crate) fn put_back<R: Ring>(&mut self, queue: &mut DeviceQueue<R>, chain: OwnedChain) {
        let record = chain.record;
        drop(chain);
        let head = self.records[record].head.take();
        queue.put_back(head.expect("the chain is in flight"));
        self.order.pop_back();
        self.free.push(record);
        self.next_sequence -= 1;
    }

    /// Returns `chain` to the driver. It must not be cancelled, and `written` must fit its buffers.
    pub(crate) fn complete<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        chain: OwnedChain,
        written: u32,
    ) -> Result<(), UsedError> {
        let index = chain.record;
        drop(chain);
        if let Some(fault) = self.fault {
            return Err(UsedError::Ring(fault));
        }
        if !queue.is_ordered {
            return self.add_used(queue, index, written);
        }
        // With `VIRTIO_F_IN_ORDER`, return chains oldest first and stop at the first unfinished
        // chain.
        self.records[index].written = Some(written);
        while let Some(&oldest) = self.order.front()
            && let Some(written) = self.records[oldest].written.take()
        {
            self.order.pop_front();
            self.add_used(queue, oldest, written)?;
        }
        Ok(())
    }

    pub(crate) fn flush<R: Ring>(&mut self, queue: &mut DeviceQueue<R>) -> Result<Notify, Fault> {
        self.fault.map_or(Ok(()), Err)?;
        let flushed = queue.flush();
        flushed.inspect_err(|&fault| self.fail(queue, fault))
    }

    /// Marks all chains as cancelled.
    pub(crate) fn cancel(self) {
        for record in &self.records {
            record.shared.is_cancelled.store(true, Ordering::Relaxed);
        }
    }

    fn add_used<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        index: usize,
        written: u32,
    ) -> Result<(), UsedError> {
        let head = self.records[index].head.take();
        self.free.push(index);
        let head = head.expect("the chain is in flight");
        let used = queue.complete(head, written);
        if let Err(UsedError::Ring(fault)) = used {
            self.fail(queue, fault);
        }
        used
    }

    fn fail<R: Ring>(&mut self, queue: &mut DeviceQueue<R>, fault: Fault) {
        self.fault = Some(fault);
        if queue.error().is_none() {
            queue.fail(fault.into());
        }
    }
}

impl ChainRecord {
    fn new() -> Self {
        Self {
            shared: Arc::new(SharedChain {
                chain: Chain::empty(),
                is_cancelled: AtomicBool::new(false),
            }),
            head: None,
            sequence: 0,
            written: None,
        }
    }
}

impl OwnedChain {
    /// Returns the chain's id (see [`Head::id`]). It is unique among the chains in flight.
    pub(crate) fn id(&self) -> u16 {
        self.id
    }

    /// Returns whether the queue was reset or dropped. The device should then drop the chain
    /// without starting its request.
    pub(crate) fn is_cancelled(&self) -> bool {
        self.shared.is_cancelled.load(Ordering::Relaxed)
    }
}

impl Deref for OwnedChain {
    type Target = Chain;

    fn deref(&self) -> &Chain {
        &self.shared.chain
    }
}

//! A thread-safe wrapper that lets vCPU threads and I/O threads share an IOMMU.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;
use vm_memory::GuestMemory;

use crate::{DmaMemory, Event, InvalidState, Pasid, Scope, SourceId, Unit, UnitState};

/// Handles the events of a [`SharedUnit`]. The handler runs on the vCPU or device thread that
/// caused the event.
///
/// The methods are called with the unit locked, before the guest sees an invalidation as complete.
/// To avoid deadlock, they must not use the `SharedUnit` or its [`DmaMemory`], or take any lock
/// that is held during DMA.
///
/// This trait is implemented for closures that take an [`Event`].
pub trait EventHandler<M>: Send {
    /// Handles an event. `unit` and `memory` are provided so that the handler can call
    /// [`Shadow::update`](crate::shadow::Shadow::update).
    fn event(&mut self, unit: &mut Unit, memory: &M, event: Event);

    /// Called when interrupt routes may have changed. The handler should refresh the hypervisor's
    /// routes with [`Unit::interrupt_route`]. `indices` is the range returned by
    /// [`Unit::take_stale_routes`].
    fn interrupt_routes_changed(&mut self, unit: &Unit, memory: &M, indices: RangeInclusive<u16>) {
        let _ = (unit, memory, indices);
    }
}

impl<M, F: FnMut(Event) + Send> EventHandler<M> for F {
    fn event(&mut self, _: &mut Unit, _: &M, event: Event) {
        self(event);
    }
}

/// A handle to a [`Unit`] and its guest memory. Clones refer to the same unit.
///
/// vCPUs access the unit's registers through this handle, and each device gets its own
/// [`DmaMemory`]. With the `vm-device` feature, the handle implements `DeviceMmio` for a region of
/// [`LENGTH`](crate::registers::LENGTH) bytes. See the [crate documentation](crate) for an example.
pub struct SharedUnit<M>(Arc<Mutex<Inner<M>>>);

struct Inner<M> {
    unit: Unit,
    memory: M,
    handler: Option<Box<dyn EventHandler<M>>>,
}

impl<M: GuestMemory> SharedUnit<M> {
    /// Wraps a new or restored unit so that threads can share it. `memory` is the guest's physical
    /// memory.
    pub fn new(mut unit: Unit, memory: M, handler: impl EventHandler<M> + 'static) -> Self {
        unit.track_interrupt_routes();
        Self::build(unit, memory, Some(Box::new(handler)))
    }

    /// Like [`new`](Self::new), but without an event handler. The VMM must poll for
    /// [events](Unit::next_event) after register writes and after DMA.
    pub fn polled(unit: Unit, memory: M) -> Self {
        Self::build(unit, memory, None)
    }

    fn build(mut unit: Unit, memory: M, handler: Option<Box<dyn EventHandler<M>>>) -> Self {
        unit.requesters.is_shared = true;
        let shared = Self(Arc::new(Mutex::new(Inner {
            unit,
            memory,
            handler,
        })));
        shared.resume();
        shared
    }

    /// Returns the view of guest memory that device `source_id` must use for DMA.
    #[must_use]
    pub fn dma_memory(&self, source_id: SourceId) -> DmaMemory<M>
    where
        M: Clone,
    {
        self.attach(source_id, None)
    }

    /// Like [`dma_memory`](Self::dma_memory), but accesses are unprivileged requests that carry
    /// `pasid`.
    #[must_use]
    pub fn dma_memory_with_pasid(&self, source_id: SourceId, pasid: Pasid) -> DmaMemory<M>
    where
        M: Clone,
    {
        self.attach(source_id, Some(pasid))
    }

    fn attach(&self, source_id: SourceId, pasid: Option<Pasid>) -> DmaMemory<M>
    where
        M: Clone,
    {
        let mut inner = self.0.lock();
        let requester = inner.unit.requesters.attach(source_id, pasid);
        DmaMemory::new(self.clone(), &inner.memory, requester)
    }

    /// Replaces the guest memory after a hotplug. Every [`DmaMemory`] uses the new memory from its
    /// next access on, and writes that are in flight mark the new dirty bitmaps when they end.
    ///
    /// Slices may outlive an access, so a `DmaMemory` keeps each map that it has used until it is
    /// dropped. To free unplugged memory, replace the `DmaMemory` with a new one; a queue takes it
    /// with `set_ring`. A device's clone of `DmaMemory` keeps only the map that it began with.
    pub fn set_memory(&self, memory: M) {
        let inner = &mut *self.0.lock();
        inner.memory = memory;
        inner.unit.requesters.memory_replaced();
    }

    /// Reads registers; see [`Unit::read`].
    pub fn read(&self, offset: u64, data: &mut [u8]) {
        self.0.lock().unit.read(offset, data);
    }

    /// Writes registers, and passes the resulting events to the handler; see [`Unit::write`].
    pub fn write(&self, offset: u64, data: &[u8]) {
        self.with_unit(|unit, memory| unit.write(memory, offset, data));
    }

    /// Resets the unit, as [`Unit::reset`] does. Stop all devices first, because DMA is no longer
    /// translated after a reset.
    pub fn reset(&self) {
        self.with_unit(|unit, _| unit.reset());
    }

    /// Returns the unit's state for a snapshot. Stop all devices first, because finishing a DMA
    /// access can complete an invalidation and change the state.
    #[must_use]
    pub fn state(&self) -> UnitState {
        self.0.lock().unit.state()
    }

    /// Restores a saved state. Guest memory must be restored first.
    ///
    /// Devices keep their [`DmaMemory`], and the handler is told that all mappings and routes have
    /// changed. A [`polled`](Self::polled) unit gets no such extra event, so the caller must update
    /// each `Shadow` with [`Scope::All`].
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Unit::restore`]. On failure, the unit is unchanged.
    pub fn restore(&self, state: &UnitState) -> Result<(), InvalidState> {
        let inner = &mut *self.0.lock();
        inner
            .unit
            .replace(Unit::restore(inner.unit.capabilities, state)?);
        if inner.handler.is_some() {
            inner.unit.mappings_changed(Scope::All);
        }
        inner.unit.process(&inner.memory);
        inner.dispatch();
        Ok(())
    }

    /// Calls `work` with the locked unit and guest memory, then passes new events to the handler.
    /// `work` has the same restrictions as an [`EventHandler`].
    ///
    /// # Panics
    ///
    /// Panics if `work` replaces the unit, which would leave devices with stale translations.
    pub fn with_unit<T>(&self, work: impl FnOnce(&mut Unit, &M) -> T) -> T {
        let inner = &mut *self.0.lock();
        let result = work(&mut inner.unit, &inner.memory);
        let is_same = inner.unit.requesters.is_shared;
        assert!(
            is_same,
            "a shared unit was replaced: use SharedUnit::restore or reset"
        );
        inner.dispatch();
        result
    }

    /// Resumes the invalidation queue if it was waiting for in-flight DMA.
    #[cold]
    pub(crate) fn resume(&self) {
        self.with_unit(Unit::process);
    }
}

impl<M: GuestMemory> Inner<M> {
    fn dispatch(&mut self) {
        let Self {
            unit,
            memory,
            handler: Some(handler),
        } = self
        else {
            return;
        };
        // The loop terminates because the guest cannot advance the queue's tail while the unit is
        // locked.
        while unit.stale_routes.is_some() || !unit.events.is_empty() {
            if let Some(indices) = unit.take_stale_routes() {
                handler.interrupt_routes_changed(unit, memory, indices);
            }
            while let Some(event) = unit.next_event() {
                handler.event(unit, memory, event);
            }
            unit.process(memory);
        }
    }
}

impl<M> Clone for SharedUnit<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M> fmt::Debug for SharedUnit<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedUnit").finish_non_exhaustive()
    }
}

#[cfg(feature = "vm-device")]
impl<M: GuestMemory> vm_device::DeviceMmio for SharedUnit<M> {
    fn mmio_read(&self, _: vm_device::bus::MmioAddress, offset: u64, data: &mut [u8]) {
        self.read(offset, data);
    }

    fn mmio_write(&self, _: vm_device::bus::MmioAddress, offset: u64, data: &[u8]) {
        self.write(offset, data);
    }
}

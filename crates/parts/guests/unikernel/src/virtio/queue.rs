//! A split virtqueue, the driver's side. VIRTIO 1.3, 2.7.
#![expect(unsafe_code, reason = "memory that a device reads and writes")]

use alloc::alloc::{Layout, alloc_zeroed, handle_alloc_error};
use core::ptr::NonNull;
use core::sync::atomic::{AtomicU16, AtomicU32, AtomicU64, Ordering, fence};

use super::transport::write_at;

/// A virtqueue with `SIZE` descriptors. Each chain uses consecutive descriptors. The caller chooses
/// the head descriptor, and can therefore identify a completed chain without reading the descriptor
/// table.
#[derive(Debug)]
pub(super) struct Queue<const SIZE: usize> {
    rings: NonNull<Rings<SIZE>>,
    /// The next available-ring index. `published` is the index that was last made visible to the
    /// device.
    available: u16,
    published: u16,
    /// The used-ring index of the next entry to pop.
    last_used: u16,
    kick: Kick,
    /// The queue index, which is written to the notification register.
    queue_index: u16,
}

/// The register through which the driver notifies the device.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kick {
    /// The address of a 16-bit notification register. The device interrupts through MSI-X.
    Pci(usize),
    /// `kick` is the address of a 32-bit notification register. `acknowledge` is the address of the
    /// register that clears an interrupt, which must be written before the device can raise
    /// another.
    Mmio { kick: usize, acknowledge: usize },
}

/// One buffer of a descriptor chain.
#[derive(Clone, Copy, Debug)]
pub(super) struct Buffer {
    pub(super) address: u64,
    pub(super) length: u32,
    /// Whether the device writes to the buffer.
    pub(super) is_device_writable: bool,
}

/// The memory that the device accesses. Page alignment satisfies all alignments that the standard
/// requires.
#[repr(C, align(4096))]
struct Rings<const SIZE: usize> {
    descriptors: [Descriptor; SIZE],
    available: Available<SIZE>,
    used: Used<SIZE>,
}

#[repr(C, align(16))]
struct Descriptor {
    address: AtomicU64,
    length: AtomicU32,
    flags: AtomicU16,
    next: AtomicU16,
}

#[repr(C, align(2))]
struct Available<const SIZE: usize> {
    flags: AtomicU16,
    index: AtomicU16,
    ring: [AtomicU16; SIZE],
    used_event: AtomicU16,
}

#[repr(C, align(4))]
struct Used<const SIZE: usize> {
    flags: AtomicU16,
    index: AtomicU16,
    ring: [[AtomicU32; 2]; SIZE],
    available_event: AtomicU16,
}

// SAFETY: the queue owns the rings.
unsafe impl<const SIZE: usize> Send for Queue<SIZE> {}

impl<const SIZE: usize> Queue<SIZE> {
    /// Creates an empty queue that notifies the device through `kick`.
    pub(super) fn new(kick: Kick, queue_index: u16) -> Self {
        const { assert!(SIZE.is_power_of_two() && SIZE <= 1 << 15) };
        let layout = Layout::new::<Rings<SIZE>>();
        // SAFETY: the layout's size is not zero.
        let rings = unsafe { alloc_zeroed(layout) };
        let Some(rings) = NonNull::new(rings.cast()) else {
            handle_alloc_error(layout)
        };
        Self {
            rings,
            available: 0,
            published: 0,
            last_used: 0,
            kick,
            queue_index,
        }
    }

    /// Returns the addresses of the descriptor table, the driver area and the device area.
    pub(super) fn addresses(&self) -> [u64; 3] {
        let rings = self.rings();
        [
            rings.descriptors.as_ptr() as u64,
            &raw const rings.available as u64,
            &raw const rings.used as u64,
        ]
    }

    /// Adds `buffers` to the available ring as one chain, using consecutive descriptors starting at
    /// `head`.
    ///
    /// # Safety
    ///
    /// The buffers must exist, and must not be used otherwise, until the device has returned
    /// `head`.
    pub(super) unsafe fn add(&mut self, head: u16, buffers: &[Buffer]) {
        let rings = self.rings();
        for (at, buffer) in (usize::from(head)..).zip(buffers) {
            let descriptor = &rings.descriptors[at];
            let is_last = at + 1 == usize::from(head) + buffers.len();
            let flags =
                if is_last { 0 } else { NEXT } | if buffer.is_device_writable { WRITE } else { 0 };
            descriptor.address.store(buffer.address, Ordering::Relaxed);
            descriptor.length.store(buffer.length, Ordering::Relaxed);
            descriptor.flags.store(flags, Ordering::Relaxed);
            descriptor.next.store(at as u16 + 1, Ordering::Relaxed);
        }
        rings.available.ring[usize::from(self.available) % SIZE].store(head, Ordering::Relaxed);
        self.available = self.available.wrapping_add(1);
    }

    /// Makes the added requests visible to the device, and notifies it if it has asked for a
    /// notification.
    pub(super) fn publish(&mut self) {
        if self.published == self.available {
            return;
        }
        let rings = self.rings();
        rings
            .available
            .index
            .store(self.available, Ordering::Release);
        // The index must be written before `available_event` is read (2.7.13.4.1).
        fence(Ordering::SeqCst);
        let event = rings.used.available_event.load(Ordering::Relaxed);
        if needs_event(event, self.available, self.published) {
            match self.kick {
                Kick::Pci(register) => write_at(register, self.queue_index),
                Kick::Mmio { kick, .. } => write_at(kick, u32::from(self.queue_index)),
            }
        }
        self.published = self.available;
    }

    /// Pops a completed request. Returns its head descriptor and the number of bytes that the
    /// device wrote.
    pub(super) fn pop_used(&mut self) -> Option<(u16, u32)> {
        let used = &self.rings().used;
        if used.index.load(Ordering::Acquire) == self.last_used {
            return None;
        }
        let [head, length] = &used.ring[usize::from(self.last_used) % SIZE];
        let (head, length) = (head.load(Ordering::Relaxed), length.load(Ordering::Relaxed));
        self.last_used = self.last_used.wrapping_add(1);
        // The descriptor index comes from the device, so keep it in range.
        Some((head as u16 % SIZE as u16, length))
    }

    /// Asks for an interrupt when the next request completes. Returns `false` if a completed
    /// request is already waiting.
    pub(super) fn arm_interrupt(&mut self) -> bool {
        if let Kick::Mmio { acknowledge, .. } = self.kick {
            write_at(acknowledge, ALL_INTERRUPTS);
        }
        let rings = self.rings();
        rings
            .available
            .used_event
            .store(self.last_used, Ordering::Relaxed);
        // Check the used ring again, because a request that completed before the store above raises
        // no interrupt (2.7.7.2).
        fence(Ordering::SeqCst);
        rings.used.index.load(Ordering::Acquire) == self.last_used
    }

    fn rings(&self) -> &Rings<SIZE> {
        // SAFETY: the rings are zero-initialized and never freed. The device shares them, so the
        // driver accesses them only atomically.
        unsafe { self.rings.as_ref() }
    }
}

/// Returns whether the ring index passed `event` when it moved from `old` to `new` (2.7.10).
fn needs_event(event: u16, new: u16, old: u16) -> bool {
    new.wrapping_sub(event).wrapping_sub(1) < new.wrapping_sub(old)
}

/// The interrupt status bits for a used buffer, and for a change of configuration (4.2.2).
const ALL_INTERRUPTS: u32 = 3;
const NEXT: u16 = 1;
const WRITE: u16 = 2;

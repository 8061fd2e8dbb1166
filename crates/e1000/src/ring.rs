//! The index arithmetic of both descriptor rings (manual, 3.2.6 and 3.4).

use crate::descriptor::DESCRIPTOR_LENGTH;
use crate::device::E1000;
use crate::interrupts::Direction;
use crate::registers::*;

/// The register slot that tells which rings the adapter owns completely, although their head equals
/// their tail. The saved state has no field for this, and the mask of IMS is stored elsewhere.
const FULL_RINGS_SLOT: u32 = IMS;

/// A copy of a ring's registers. The guest may have set the indices beyond `size`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ring {
    pub(crate) base: u64,
    /// Number of descriptors.
    pub(crate) size: u32,
    pub(crate) head: u32,
    pub(crate) tail: u32,
}

impl Ring {
    /// The QEMU-compatible version of [`available`](Self::available). QEMU processes the descriptor
    /// at the head even if the head is outside the ring. A ring whose length rounds down to 0
    /// therefore behaves like a one-descriptor ring.
    #[inline]
    pub(crate) fn available_in_qemu(&self) -> u32 {
        if self.head >= self.size {
            u32::from(self.head != self.tail)
        } else {
            self.available()
        }
    }

    /// Returns the number of descriptors that the adapter owns. A tail outside the ring counts as a
    /// full ring, which bounds the work.
    #[inline]
    pub(crate) fn available(&self) -> u32 {
        if self.head >= self.size {
            0
        } else if self.tail >= self.size {
            self.size
        } else if self.tail >= self.head {
            self.tail - self.head
        } else {
            self.size - self.head + self.tail
        }
    }

    /// Returns the number of descriptors that the adapter owns once the tail has advanced to
    /// `tail`. Unlike [`available`](Self::available), this reaches or exceeds `size` if the tail
    /// catches up with the head. `is_full` tells whether it had done so before.
    #[inline]
    pub(crate) fn owned_after(&self, is_full: bool, tail: u32) -> Option<u32> {
        let added = Self {
            head: self.tail,
            tail,
            ..*self
        };
        let owned = if is_full { self.size } else { self.available() };
        (self.head.max(self.tail).max(tail) < self.size).then(|| owned + added.available())
    }

    /// Returns the address of the descriptor at the head, and advances the head.
    #[inline]
    pub(crate) fn pop(&mut self) -> u64 {
        let offset = self.head * DESCRIPTOR_LENGTH;
        self.head = if self.head + 1 >= self.size {
            0
        } else {
            self.head + 1
        };
        self.base.wrapping_add(offset.into())
    }
}

impl E1000 {
    /// Returns whether a burst has filled a ring before the adapter could process any of it. QEMU
    /// works during each register write, so its drivers need not leave a descriptor free.
    #[inline]
    pub(crate) fn is_ring_full(&self, direction: Direction) -> bool {
        self.register(FULL_RINGS_SLOT) & 1 << direction as u32 != 0
    }

    pub(crate) fn set_ring_full(&mut self, direction: Direction, is_full: bool) {
        let others = self.register(FULL_RINGS_SLOT) & !(1 << direction as u32);
        self.set_register(
            FULL_RINGS_SLOT,
            others | u32::from(is_full) << direction as u32,
        );
    }

    #[inline]
    pub(crate) fn rx_ring(&self) -> Ring {
        self.ring([RDBAL, RDBAH, RDLEN, RDH, RDT])
    }

    #[inline]
    pub(crate) fn tx_ring(&self) -> Ring {
        self.ring([TDBAL, TDBAH, TDLEN, TDH, TDT])
    }

    #[inline]
    fn ring(&self, [low, high, length, head, tail]: [u32; 5]) -> Ring {
        Ring {
            base: u64::from(self.register(high)) << 32 | u64::from(self.register(low) & !0xf),
            size: self.register(length) / DESCRIPTOR_LENGTH,
            head: self.register(head),
            tail: self.register(tail),
        }
    }
}

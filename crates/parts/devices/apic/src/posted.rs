//! The posted-interrupt descriptor, through which devices and other processors request interrupts
//! for a running guest.
//!
//! Reference: Intel SDM (September 2023), volume 3, 30.6; Intel VT-d specification 4.1, 9.11.

use std::sync::atomic::{AtomicU64, Ordering};

const OUTSTANDING: u64 = 1 << 0;
const SUPPRESS: u64 = 1 << 1;
const VECTOR_SHIFT: u32 = 16;
const DESTINATION_SHIFT: u32 = 32;

/// The notification interrupt that must be sent after posting an interrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PostedNotification {
    /// The notification vector (NV).
    pub vector: u8,
    /// NDST: an x2APIC id, or an xAPIC id in bits 15:8.
    pub destination: u32,
}

/// The 64-byte posted-interrupt descriptor, shared by the senders of interrupts and the receiving
/// processor.
///
/// Each operation is atomic, as the SDM requires, so several threads can use a descriptor
/// concurrently.
#[derive(Debug, Default)]
pub struct PostedDescriptor {
    /// Posted-interrupt requests (PIR): one bit for each vector.
    requests: [AtomicU64; 4],
    /// The control word: outstanding notification (ON), suppress notification (SN), notification
    /// vector (NV) and notification destination (NDST).
    control: AtomicU64,
}

impl PostedDescriptor {
    /// Creates a descriptor without requests, and with this notification.
    #[must_use]
    pub fn new(notification: PostedNotification) -> Self {
        let control = u64::from(notification.vector) << VECTOR_SHIFT
            | u64::from(notification.destination) << DESTINATION_SHIFT;
        Self {
            requests: Default::default(),
            control: AtomicU64::new(control),
        }
    }

    /// Posts the interrupt `vector`, and returns the notification to send. Returns `None` if a
    /// notification is already outstanding, or if notifications are suppressed and `urgent` is
    /// false.
    pub fn post(&self, vector: u8, urgent: bool) -> Option<PostedNotification> {
        let bit = 1 << (vector % 64);
        self.requests[usize::from(vector / 64)].fetch_or(bit, Ordering::AcqRel);
        let mut control = self.control.load(Ordering::Acquire);
        loop {
            if control & OUTSTANDING != 0 || control & SUPPRESS != 0 && !urgent {
                return None;
            }
            let told = control | OUTSTANDING;
            match self.compare_exchange_control(control, told) {
                Ok(()) => return Some(decode_notification(control)),
                Err(now) => control = now,
            }
        }
    }

    /// Handles a notification as a processor does (SDM 30.6, steps 3 and 4): clears the
    /// outstanding-notification bit, and then returns and clears all requests.
    pub fn take(&self) -> [u64; 4] {
        self.control.fetch_and(!OUTSTANDING, Ordering::AcqRel);
        std::array::from_fn(|word| self.requests[word].swap(0, Ordering::AcqRel))
    }

    /// Returns whether there are requests: a VMM must check this before it halts or enters the
    /// guest.
    #[must_use]
    pub fn has_requests(&self) -> bool {
        self.requests
            .iter()
            .any(|word| word.load(Ordering::Acquire) != 0)
    }

    /// Returns whether a notification is outstanding.
    #[must_use]
    pub fn is_outstanding(&self) -> bool {
        self.control.load(Ordering::Acquire) & OUTSTANDING != 0
    }

    /// Sets whether non-urgent notifications are suppressed, as they should be while the guest is
    /// not running. After it ends the suppression, the VMM must check for pending requests.
    pub fn suppress(&self, suppressed: bool) {
        if suppressed {
            self.control.fetch_or(SUPPRESS, Ordering::AcqRel);
        } else {
            self.control.fetch_and(!SUPPRESS, Ordering::AcqRel);
        }
    }

    /// Changes the notification vector and destination. Call this when the guest moves to another
    /// processor.
    pub fn set_notification(&self, to: PostedNotification) {
        let mut control = self.control.load(Ordering::Acquire);
        let new = |control: u64| {
            control & (OUTSTANDING | SUPPRESS)
                | u64::from(to.vector) << VECTOR_SHIFT
                | u64::from(to.destination) << DESTINATION_SHIFT
        };
        while let Err(now) = self.compare_exchange_control(control, new(control)) {
            control = now;
        }
    }

    fn compare_exchange_control(&self, old: u64, new: u64) -> Result<(), u64> {
        let exchanged =
            self.control
                .compare_exchange(old, new, Ordering::AcqRel, Ordering::Acquire);
        exchanged.map(|_| ())
    }
}

fn decode_notification(control: u64) -> PostedNotification {
    let bytes = control.to_le_bytes();
    PostedNotification {
        vector: bytes[2],
        destination: u32::try_from(control >> DESTINATION_SHIFT).expect("32 bits are left"),
    }
}

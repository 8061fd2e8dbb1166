//! Queues changes that a stub applies before guest code runs next.

use super::Stub;
use crate::StubError;
use crate::commands::{Command, is_free, protection};
use crate::context::Rights;
use crate::layout::{ORDERS_MAX, PAGE, REACH, WINDOW, WORDS};
use crate::process::hides_cpuid;

impl Stub {
    /// Maps `length` bytes of a file, given by its index, starting at `offset`, at address `at`,
    /// replacing existing mappings. This happens before guest code runs again.
    ///
    /// # Errors
    ///
    /// Like [`enter`](Self::enter), if there are so many commands that they must be carried out
    /// first.
    ///
    /// # Panics
    ///
    /// If the range is not aligned to pages, is not [available](Self::has_room), or the file does
    /// not exist.
    pub fn map(
        &mut self,
        at: u64,
        length: u64,
        (file, offset): (usize, u64),
        rights: Rights,
    ) -> Result<(), StubError> {
        self.order_mapping(at, length, (file, offset, protection(rights)))
    }

    /// Like [`map`](Self::map), for code that guest code cannot read. Hosts without protection keys
    /// still allow loads.
    ///
    /// # Errors
    ///
    /// Like [`map`](Self::map), which also lists the panics.
    pub fn map_execute_only(
        &mut self,
        at: u64,
        length: u64,
        (file, offset): (usize, u64),
    ) -> Result<(), StubError> {
        self.order_mapping(at, length, (file, offset, libc::PROT_EXEC))
    }

    fn order_mapping(
        &mut self,
        at: u64,
        length: u64,
        from: (usize, u64, i32),
    ) -> Result<(), StubError> {
        let (file, offset, _) = from;
        assert!(file < self.files, "there is no file {file}");
        assert!(offset.is_multiple_of(PAGE), "an offset of whole pages");
        let from = Some(from);
        self.order(Command { at, length, from })
    }

    /// Unmaps `length` bytes at `at`, before guest code runs again.
    ///
    /// # Errors
    ///
    /// Like [`map`](Self::map).
    ///
    /// # Panics
    ///
    /// Like [`map`](Self::map).
    pub fn unmap(&mut self, at: u64, length: u64) -> Result<(), StubError> {
        let from = None;
        self.order(Command { at, length, from })
    }

    /// Sets whether CPUID stops guest code, which is the default, or returns the host's features.
    /// On a host that is itself a virtual machine the trap makes every stop much slower. Without
    /// effect unless the host [hides CPUID](crate::hides_cpuid).
    pub fn trap_cpuid(&mut self, is_trapped: bool) {
        self.cpuid_order = hides_cpuid().then_some(is_trapped);
    }

    /// Sets whether RDTSC and RDTSCP stop guest code, which is the default, or read the host's
    /// counter. This trap slows stops, too.
    pub fn trap_rdtsc(&mut self, is_trapped: bool) {
        self.rdtsc_order = Some(is_trapped);
    }

    /// The address at which guest code can read the [published](Self::publish) words.
    pub const PUBLISHED: u64 = WINDOW + WORDS;

    /// Sets four words that guest code can read, but not write.
    pub fn publish(&mut self, words: [u64; 4]) {
        self.control.publish(words);
    }

    fn order(&mut self, mut order: Command) -> Result<(), StubError> {
        let is_whole = (order.at | order.length).is_multiple_of(PAGE) && order.length > 0;
        assert!(is_whole, "a mapping has whole pages");
        assert!(
            is_free(order.at, order.length),
            "no room at {:#x}",
            order.at
        );
        loop {
            let mut part = order;
            part.length = order.length.min(REACH - PAGE);
            let last = self.orders.last_mut();
            if !last.is_some_and(|last| last.extend(&part)) {
                // Two slots are reserved for the CPUID and RDTSC trap commands.
                if self.orders.len() == ORDERS_MAX - 2 {
                    self.run_commands()?;
                }
                self.orders.push(part);
            }
            order.length -= part.length;
            order.at += part.length;
            if let Some((_, offset, _)) = &mut order.from {
                *offset += part.length;
            }
            if order.length == 0 {
                return Ok(());
            }
        }
    }
}

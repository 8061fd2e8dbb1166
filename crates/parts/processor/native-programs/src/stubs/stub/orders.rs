//! Queues changes that a stub applies before guest code runs next.

use super::Stub;
use crate::stubs::StubError;
use crate::stubs::commands::{Command, is_outside_reserved_area, protection};
use crate::stubs::context::Rights;
use crate::stubs::layout::{ORDERS_MAX, PAGE, REACH, WINDOW, WORDS};
use crate::stubs::process::hides_cpuid;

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
        self.queue_mapping(at, length, (file, offset, protection(rights)))
    }

    /// Like [`map`](Self::map), but guest code can only execute the pages, not read them. On hosts
    /// without protection keys, the pages remain readable.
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
        self.queue_mapping(at, length, (file, offset, libc::PROT_EXEC))
    }

    fn queue_mapping(
        &mut self,
        at: u64,
        length: u64,
        from: (usize, u64, i32),
    ) -> Result<(), StubError> {
        let (file, offset, _) = from;
        assert!(file < self.files, "there is no file {file}");
        assert!(offset.is_multiple_of(PAGE), "an offset of whole pages");
        let from = Some(from);
        self.queue_command(Command { at, length, from })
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
        self.queue_command(Command { at, length, from })
    }

    /// Sets whether CPUID stops guest code (the default) or returns the host's features. If the
    /// host is itself a virtual machine, the trap makes every stop much slower. This has no effect
    /// unless the host [can hide CPUID](crate::stubs::hides_cpuid).
    pub fn trap_cpuid(&mut self, is_trapped: bool) {
        self.cpuid_order = hides_cpuid().then_some(is_trapped);
    }

    /// Sets whether RDTSC and RDTSCP stop guest code (the default) or read the host's counter. Like
    /// the CPUID trap, this trap makes stops slower.
    pub fn trap_rdtsc(&mut self, is_trapped: bool) {
        self.rdtsc_order = Some(is_trapped);
    }

    /// The address at which guest code can read the [published](Self::publish) words.
    pub const PUBLISHED: u64 = WINDOW + WORDS;

    /// Publishes four words that guest code can read at [`PUBLISHED`](Self::PUBLISHED), but cannot
    /// write.
    pub fn publish(&mut self, words: [u64; 4]) {
        self.control.publish(words);
    }

    fn queue_command(&mut self, mut order: Command) -> Result<(), StubError> {
        let is_whole = (order.at | order.length).is_multiple_of(PAGE) && order.length > 0;
        assert!(is_whole, "a mapping has whole pages");
        assert!(
            is_outside_reserved_area(order.at, order.length),
            "no room at {:#x}",
            order.at
        );
        loop {
            let mut part = order;
            part.length = order.length.min(REACH - PAGE);
            let last = self.orders.last_mut();
            if !last.is_some_and(|last| last.try_merge(&part)) {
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

//! A guest that is a thread of this program: it reads all its memory, and writes a given part of
//! it.

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use live_migration::linux::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use live_migration::linux::{DestinationVmm, GuestRam, SourceVmm, WriteLog};
use live_migration::{PageSet, Section};

/// The guest's memory access pattern.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AccessPattern {
    /// Number of pages, and how many of them the guest writes cyclically: the writable working set.
    pub(crate) pages: u64,
    pub(crate) written: u64,
    /// Steps per second: each writes one page and reads another.
    pub(crate) rate: u64,
}

impl AccessPattern {
    /// Returns the page that `step` reads, and the page that it writes, if any. Both advance
    /// sequentially, as in real programs.
    fn accesses(&self, step: u64) -> (u64, Option<u64>) {
        let read = (self.pages / 2 + step) % self.pages;
        (read, step.checked_rem(self.written))
    }

    /// Number of different pages that the guest accesses in these steps.
    pub(crate) fn count_accessed_pages(&self, steps: Range<u64>) -> usize {
        let pages = steps.flat_map(|step| {
            let (read, written) = self.accesses(step);
            [Some(read), written]
        });
        pages.flatten().collect::<HashSet<_>>().len()
    }
}

/// A simulated guest that walks through its memory, at the source or the destination.
#[derive(Debug)]
pub(crate) struct Walker {
    habits: AccessPattern,
    stop: AtomicBool,
    steps: AtomicU64,
    /// The time of the guest's last step, and the longest time between two steps, in nanoseconds.
    last: AtomicU64,
    longest: AtomicU64,
    began: Instant,
}

impl Walker {
    pub(crate) fn new(habits: AccessPattern) -> Arc<Self> {
        Arc::new(Self {
            habits,
            stop: AtomicBool::new(false),
            steps: AtomicU64::new(0),
            last: AtomicU64::new(0),
            longest: AtomicU64::new(0),
            began: Instant::now(),
        })
    }

    /// Runs the guest in `memory`.
    pub(crate) fn run(self: &Arc<Self>, memory: &GuestMemoryMmap) {
        let (guest, memory) = (Arc::clone(self), memory.clone());
        thread::spawn(move || {
            let (since, before) = (Instant::now(), guest.steps.load(Ordering::Relaxed));
            loop {
                let elapsed = saturating_nanos(since.elapsed());
                let due = before + elapsed / (1_000_000_000 / guest.habits.rate.max(1)).max(1);
                while guest.steps.load(Ordering::Relaxed) < due {
                    guest.step(&memory);
                    guest.record_pause();
                }
                if guest.stop.swap(false, Ordering::AcqRel) {
                    return;
                }
                thread::sleep(Duration::from_micros(200));
            }
        });
    }

    fn step(&self, memory: &GuestMemoryMmap) {
        let step = self.steps.fetch_add(1, Ordering::Relaxed);
        let (read, written) = self.habits.accesses(step);
        let at = |page: u64| GuestAddress(page * 4096);
        let _ = memory.read_obj::<u64>(at(read));
        if let Some(written) = written {
            let _ = memory.write_obj(step, at(written));
        }
    }

    /// Records how long the guest has not run.
    fn record_pause(&self) {
        let now = saturating_nanos(self.began.elapsed());
        let last = self.last.swap(now, Ordering::Relaxed);
        if last > 0 {
            self.longest.fetch_max(now - last, Ordering::Relaxed);
        }
    }

    /// Number of steps so far.
    pub(crate) fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }

    pub(crate) fn pause(&self) {
        self.stop.store(true, Ordering::Release);
        while self.stop.load(Ordering::Acquire) {
            thread::yield_now();
        }
    }

    /// Restarts the measurement.
    pub(crate) fn reset_longest_pause(&self) {
        self.longest.store(0, Ordering::Relaxed);
    }

    /// The longest time for which the guest did not run.
    pub(crate) fn longest_pause(&self) -> Duration {
        Duration::from_nanos(self.longest.load(Ordering::Relaxed))
    }
}

fn saturating_nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// The source's side of the migration.
pub(crate) struct SourceSide {
    pub(crate) guest: Arc<Walker>,
    pub(crate) memory: GuestMemoryMmap,
    pub(crate) ram: GuestRam,
    pub(crate) log: Option<WriteLog>,
}

impl SourceVmm for SourceSide {
    fn track_dirty(&mut self) -> io::Result<()> {
        self.log = Some(WriteLog::start(&self.ram)?);
        Ok(())
    }

    fn read_dirty(&mut self) -> io::Result<PageSet> {
        let log = self.log.as_mut();
        log.map_or_else(|| Err(io::Error::other("no log of writes")), WriteLog::take)
    }

    fn pause(&mut self) -> io::Result<Vec<Section>> {
        self.guest.pause();
        Ok(vec![])
    }

    fn resume(&mut self) {
        self.guest.run(&self.memory);
    }
}

/// The destination's side of the migration.
pub(crate) struct DestinationSide {
    pub(crate) guest: Arc<Walker>,
    pub(crate) memory: GuestMemoryMmap,
    pub(crate) waits: AtomicU64,
    /// The guest's first step at the destination.
    pub(crate) first: AtomicU64,
}

impl DestinationVmm for DestinationSide {
    fn load(&self, _: Vec<Section>) -> bool {
        true
    }

    fn run(&self) {
        self.first.store(self.guest.steps(), Ordering::Relaxed);
        self.guest.run(&self.memory);
    }

    fn waits_for(&self, _: u64) {
        self.waits.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::AccessPattern;

    #[test]
    fn repeatedly_accessed_pages_are_counted_once() {
        let habits = |written| AccessPattern {
            pages: 10,
            written,
            rate: 1,
        };
        assert_eq!(habits(0).count_accessed_pages(0..3), 3);
        assert_eq!(habits(0).count_accessed_pages(0..30), 10);
        // These four steps read pages 5, 6, 7 and 8, and write pages 0, 1, 0 and 1.
        assert_eq!(habits(2).count_accessed_pages(0..4), 6);
    }
}

//! Pins a stub and its VMM to the same host CPU.

use std::io;
use std::sync::LazyLock;

use parking_lot::{Mutex, MutexGuard};
use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};

/// The processors to which threads of this process are pinned.
static TAKEN: LazyLock<Mutex<CpuSet>> = LazyLock::new(|| Mutex::new(CpuSet::new()));

fn lock_reserved_cpus() -> MutexGuard<'static, CpuSet> {
    TAKEN.lock()
}

/// Pins this thread, and all stubs that it creates from now on, to one CPU. This makes stops
/// faster, because waking another CPU takes several times as long as the stop itself. Dropping this
/// value unpins the thread.
#[derive(Debug)]
pub struct OneProcessor {
    before: CpuSet,
    /// The CPU that is reserved for this thread, or `None` if all CPUs were already reserved and
    /// the thread shares one with another thread.
    taken: Option<usize>,
}

impl OneProcessor {
    /// Pins the calling thread to its current CPU. If another thread is already pinned to that CPU,
    /// a free one is chosen instead where possible.
    ///
    /// # Errors
    ///
    /// Returns the host's error if the thread cannot be pinned.
    pub fn here() -> io::Result<Self> {
        let before = sched_getaffinity(None)?;
        let mut all = lock_reserved_cpus();
        let current = sched_getcpu();
        let mut free = [current].into_iter().chain(0..CpuSet::MAX_CPU);
        let free = free.find(|&number| before.is_set(number) && !all.is_set(number));
        let mut here = CpuSet::new();
        here.set(free.unwrap_or(current));
        sched_setaffinity(None, &here)?;
        if let Some(number) = free {
            all.set(number);
        }
        Ok(Self {
            before,
            taken: free,
        })
    }
}

impl Drop for OneProcessor {
    fn drop(&mut self) {
        if let Some(number) = self.taken {
            lock_reserved_cpus().unset(number);
        }
        // Ignore errors. This fails only if CPUs were removed, in which case the host has already
        // moved the thread.
        let _ = sched_setaffinity(None, &self.before);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Held by each test that pins a thread, since the host may have only two processors.
    pub(crate) static PINNING: Mutex<()> = Mutex::new(());

    #[test]
    fn threads_are_pinned_to_different_processors() {
        let _alone = PINNING.lock();
        let allowed = sched_getaffinity(None).unwrap();
        let first = OneProcessor::here().unwrap();
        let own = sched_getcpu();
        let other = std::thread::spawn(move || {
            // A new thread inherits its creator's CPU affinity.
            sched_setaffinity(None, &allowed).unwrap();
            let _pin = OneProcessor::here().unwrap();
            sched_getcpu()
        });
        let other = other.join().unwrap();
        assert!(other != own || allowed.count() == 1);
        drop(first);
        assert_eq!(sched_getaffinity(None).unwrap().count(), allowed.count());
    }
}

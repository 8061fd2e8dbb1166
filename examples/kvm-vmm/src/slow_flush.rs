//! Holds flushes of the disk, to check that the rest of the VM keeps running.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::Result;
use disk_image::{Disk, DiskImage};

use crate::{Running, Vm};

const HOLD: Duration = Duration::from_secs(3);

/// Decides when each flush may proceed.
pub(crate) struct FlushGate {
    counts: Mutex<FlushCounts>,
    changed: Condvar,
}

struct FlushCounts {
    begun: u64,
    allowed: u64,
}

/// A disk image whose flushes wait at a gate.
pub(crate) struct GatedImage {
    pub(crate) image: DiskImage,
    pub(crate) gate: Arc<FlushGate>,
}

pub(crate) fn check(vm: &Vm, mut running: Running, rounds: u32) -> Result<Running> {
    let frames = || vm.nic.with(|adapter| adapter.counters().rx_frames);
    for round in 1..=u64::from(rounds) {
        running = vm.run_until(running, || vm.flushes.counts().begun >= round)?;
        let start = Instant::now();
        running = vm.run_until(running, || start.elapsed() >= HOLD)?;
        let before = frames();
        vm.legacy.type_line("probe")?;
        running = vm.run_until(running, || frames() > before)?;
        eprintln!(
            "the guest ran during flush {round}, which took {:.1?}",
            start.elapsed()
        );
        vm.flushes.allow(round);
    }
    vm.flushes.open();
    Ok(running)
}

impl FlushGate {
    pub(crate) fn new(is_open: bool) -> Self {
        let allowed = if is_open { u64::MAX } else { 0 };
        Self {
            counts: Mutex::new(FlushCounts { begun: 0, allowed }),
            changed: Condvar::new(),
        }
    }

    pub(crate) fn open(&self) {
        self.allow(u64::MAX);
    }

    fn allow(&self, flushes: u64) {
        self.counts().allowed = flushes;
        self.changed.notify_all();
    }

    fn pass(&self) {
        let mut counts = self.counts();
        counts.begun += 1;
        drop((self.changed).wait_while(counts, |counts| counts.begun > counts.allowed));
    }

    fn counts(&self) -> MutexGuard<'_, FlushCounts> {
        self.counts.lock().expect("no holder of the lock panics")
    }
}

impl Disk for GatedImage {
    fn sectors(&self) -> u64 {
        self.image.sectors()
    }

    fn read(&mut self, sector: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.image.read(sector, buffer)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        self.image.write(sector, from)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.gate.pass();
        self.image.flush()
    }

    fn discard(&mut self, sector: u64, count: u64) -> io::Result<()> {
        self.image.discard(sector, count)
    }

    fn write_zeroes(&mut self, sector: u64, count: u64, may_unmap: bool) -> io::Result<()> {
        self.image.write_zeroes(sector, count, may_unmap)
    }
}

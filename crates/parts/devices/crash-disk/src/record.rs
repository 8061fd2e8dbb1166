//! Records the writes and flushes of a disk, so that a power failure can be simulated at any point.

use std::io;

use disk_image::Disk;

/// A disk that records all writes and flushes.
#[derive(Clone, Debug)]
pub struct Recorded<D> {
    disk: D,
    steps: Vec<Step>,
}

/// A recorded request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A write that starts at this sector.
    Write(u64, Vec<u8>),
    /// A flush: the caller waited until all data was durable.
    Flush,
}

impl<D: Disk> Recorded<D> {
    /// Records all requests to `disk` from now on.
    #[must_use]
    pub fn new(disk: D) -> Self {
        Self {
            disk,
            steps: Vec::new(),
        }
    }

    /// The disk and the recorded requests.
    #[must_use]
    pub fn into_parts(self) -> (D, Vec<Step>) {
        (self.disk, self.steps)
    }

    /// The requests recorded since the last call.
    pub fn take_steps(&mut self) -> Vec<Step> {
        std::mem::take(&mut self.steps)
    }
}

impl Step {
    /// Repeats the request on another disk.
    ///
    /// # Errors
    ///
    /// Errors of the disk.
    pub fn apply(&self, disk: &mut impl Disk) -> io::Result<()> {
        match self {
            Self::Write(sector, bytes) => disk.write(*sector, bytes),
            Self::Flush => disk.flush(),
        }
    }
}

impl<D: Disk> Disk for Recorded<D> {
    fn sectors(&self) -> u64 {
        self.disk.sectors()
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> io::Result<()> {
        self.disk.read(sector, into)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        self.disk.write(sector, from)?;
        self.steps.push(Step::Write(sector, from.to_vec()));
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.disk.flush()?;
        self.steps.push(Step::Flush);
        Ok(())
    }
}

//! Sinks: outputs that contain each record exactly once.

use std::fmt::Display;
use std::io;
use std::sync::Arc;

use chandy_lamport::SnapshotId;
use parking_lot::Mutex;

use crate::body::push::Push;
use crate::body::{CapturedState, Emitter, RestoredState};
use crate::connectors::transactional::OpenOutput;
use crate::{Record, TaskError, Time};

/// A destination that receives each record of a stream exactly once. Pass it to
/// [`Stream::write_to`](crate::Stream::write_to).
///
/// Each task encodes its records, lets its [`Output`] [check](Output::check_record) them, and
/// stores them in the next snapshot. The output receives them when that snapshot is complete.
pub trait Sink<T>: Clone + Send + Sync + 'static {
    /// Returns the output of a task. After a scale-down or a rollback, this is also called for
    /// tasks that the job no longer has, to complete or truncate their outputs.
    fn open(&self, task: u32) -> Box<dyn Output>;

    /// Appends a record to `bytes`. Each write to an output consists of whole records.
    fn encode(&self, record: &T, bytes: &mut Vec<u8>);
}

/// The two functions of [`Stream::sink`](crate::Stream::sink).
#[derive(Clone)]
pub(crate) struct FunctionSink<F> {
    pub(crate) open: OpenOutput,
    pub(crate) format: F,
}

impl<T, F: Fn(&T, &mut Vec<u8>) + Clone + Send + Sync + 'static> Sink<T> for FunctionSink<F> {
    fn open(&self, task: u32) -> Box<dyn Output> {
        (self.open)(task)
    }

    fn encode(&self, record: &T, bytes: &mut Vec<u8>) {
        (self.format)(record, bytes);
    }
}

/// The destination of an exactly-once sink. Writes specify an offset, so they can safely be
/// repeated after a crash.
pub trait Output: Send {
    /// Writes `bytes` at `offset`, and makes them durable before returning.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error. The job then ends, and writes the bytes again after a restore.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Truncates the output to `length` bytes.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the output is shorter than `length`.
    fn truncate(&mut self, length: u64) -> io::Result<()>;

    /// Prepares an output that no snapshot refers to, so any existing contents do not belong to
    /// this job. If the job may [overwrite](crate::Job::allow_fresh_start) the output,
    /// [`truncate`](Self::truncate) is called instead.
    ///
    /// The default implementation empties the output at once, even if another task then refuses to
    /// start. Override it if existing contents matter.
    ///
    /// # Errors
    ///
    /// Should fail if the output is not empty and might belong to another program.
    fn begin(&mut self) -> io::Result<()> {
        self.truncate(0)
    }

    /// Returns a name that identifies this output across runs, such as a path. The location is
    /// recorded in snapshots. A sink whose outputs have no location cannot be scaled down or
    /// [moved](crate::Job::allow_new_outputs).
    fn output_location(&self) -> Option<String> {
        None
    }

    /// Returns the committed length of the output at the given [location](Self::output_location),
    /// or `None` if that output no longer exists. This must not disturb a job that is writing
    /// there.
    ///
    /// This method is required to [move](crate::Job::allow_new_outputs) a sink to a new location,
    /// and to roll back to a snapshot from before such a move.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error. Returns `Unsupported` if the location belongs to a different kind of
    /// output, and in the default implementation.
    fn length_at(&self, _location: &str) -> io::Result<Option<u64>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Fills `buffer` with the bytes at `offset`. A job that resumes from a savepoint uses this to
    /// verify the output's checksum.
    ///
    /// Implement this method if [`truncate`](Self::truncate) can remove bytes. Without it, the job
    /// has only the length to detect that a rollback has replaced the records of a later savepoint.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, and with `UnexpectedEof` if the output is too short. The default
    /// implementation returns `Unsupported`.
    fn read_back(&mut self, _offset: u64, _buffer: &mut [u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Called before a job resumes. An append-only output should check here that it ends at one of
    /// `points`. `is_rollback` is set if other runs may have written to the output since the
    /// snapshot.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the output ends at none of the points. The job then leaves all
    /// its outputs unchanged.
    fn check_resumption(&mut self, _points: &[CommitPoint], _is_rollback: bool) -> io::Result<()> {
        Ok(())
    }

    /// Checks the bytes of one record before they enter a snapshot. Check every limit of the
    /// destination here, because each restart must write the records that its snapshot holds.
    ///
    /// # Errors
    ///
    /// Fails if the record cannot be written. The job then ends, and a corrected program can resume
    /// from the last snapshot.
    fn check_record(&mut self, _record: &[u8]) -> io::Result<()> {
        Ok(())
    }

    /// Returns whether written bytes are hidden from readers until [`publish`](Self::publish)
    /// shows them. [`length_at`](Self::length_at) must then count only published bytes.
    fn delays_publication(&self) -> bool {
        false
    }

    /// Shows the written bytes to readers, if that is due. An output that
    /// [delays publication](Self::delays_publication) gets this call after each completed snapshot.
    /// `is_last` is set if the input has ended or the task was removed, and all bytes are then due.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error. The job then ends, and repeats the call after a restore.
    fn publish(&mut self, _is_last: bool) -> io::Result<()> {
        Ok(())
    }
}

/// The end of an output after a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommitPoint {
    /// The output's length in bytes.
    pub length: u64,
    /// The running CRC-32 of the output up to this point.
    pub checksum: u32,
}

/// An in-memory [`Output`]. Clones share one buffer, so keep a clone to read the results.
#[derive(Clone, Debug, Default)]
pub struct MemoryOutput(Arc<Mutex<Vec<u8>>>);

impl MemoryOutput {
    /// Returns the committed bytes.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        self.0.lock().clone()
    }
}

impl Output for MemoryOutput {
    fn read_back(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        io::Read::read_exact(&mut self.0.lock().get(offset..).unwrap_or_default(), buffer)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let mut all = self.0.lock();
        if offset > all.len() {
            return Err(too_short(all.len(), offset));
        }
        let overlap = bytes.len().min(all.len() - offset);
        all[offset..offset + overlap].copy_from_slice(&bytes[..overlap]);
        all.extend_from_slice(&bytes[overlap..]);
        Ok(())
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        let length = usize::try_from(length).map_err(io::Error::other)?;
        let mut all = self.0.lock();
        if length > all.len() {
            return Err(too_short(all.len(), length));
        }
        all.truncate(length);
        Ok(())
    }
}

/// Builds the error for an output that is shorter than what the job has written to it.
pub(crate) fn too_short(has: impl Display, wanted: impl Display) -> io::Error {
    let text = format!(
        "it has {has} bytes, and the job has written {wanted}. Restore the original output, or \
         start over with a new snapshot directory"
    );
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// An at-least-once sink that passes each batch to a callback immediately. Records may be repeated
/// after a restore.
pub(crate) struct ForEach<F> {
    pub(crate) f: F,
}

impl<T: Record, F: FnMut(Vec<T>) + Send> Push<T> for ForEach<F> {
    fn batch(&mut self, records: Vec<T>, _out: &mut Emitter) -> Result<(), TaskError> {
        if !records.is_empty() {
            (self.f)(records);
        }
        Ok(())
    }

    fn watermark(&mut self, _time: Time, _out: &mut Emitter) -> Result<(), TaskError> {
        Ok(())
    }

    fn capture(&mut self, _id: SnapshotId, _into: &mut CapturedState) -> Result<(), TaskError> {
        Ok(())
    }

    fn restore(&mut self, _from: &RestoredState<'_>) -> Result<(), TaskError> {
        Ok(())
    }

    fn completed(&mut self, _id: SnapshotId) -> Result<(), TaskError> {
        Ok(())
    }

    fn finish(&mut self) -> Result<(), TaskError> {
        Ok(())
    }
}

//! Sorted runs on disk, for external sorting and aggregation. A run is a sequence of checksummed
//! blocks, each preceded by its length as a little-endian `u32`.

use std::cmp::Ordering;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::PathBuf;

use tempfile::TempPath;

use crate::Row;
use crate::storage::batch::Batcher;
use crate::storage::block::{BlockError, decode};
use crate::storage::disk_block::{CHUNK_BYTES, encode_chunks};
use crate::storage::task::{Halt, TaskError};

/// The comparison function by which runs are sorted.
pub(crate) type CompareFn<'a, T> = &'a dyn Fn(&T, &T) -> Ordering;
type ElementSink<'a, T> = &'a mut dyn FnMut(T) -> Result<(), Halt>;

/// Sorted runs in temporary files.
pub(crate) struct Runs {
    directory: PathBuf,
    files: Vec<TempPath>,
    /// Number of elements in all runs, to detect a file that is truncated at a block boundary.
    elements: u64,
    /// The memory budget for merging. A merge holds one block of each input run in memory.
    limit: usize,
    largest_block: usize,
}

impl Runs {
    pub(crate) fn new(limit: usize, directory: PathBuf) -> Self {
        Self {
            directory,
            files: Vec::new(),
            elements: 0,
            limit,
            largest_block: CHUNK_BYTES,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Writes sorted values as a new run.
    pub(crate) fn add<T: Row>(&mut self, values: &[T]) -> Result<(), Halt> {
        let mut file = self.create()?;
        self.elements += values.len() as u64;
        self.append(&mut file, values)
    }

    fn create(&mut self) -> Result<File, TaskError> {
        let file = tempfile::Builder::new()
            .prefix("rdd-run-")
            .tempfile_in(&self.directory);
        let (file, path) = file
            .map_err(TaskError::spill(&self.directory))?
            .into_parts();
        self.files.push(path);
        Ok(file)
    }

    fn append<T: Row>(&mut self, file: &mut File, values: &[T]) -> Result<(), Halt> {
        let written = encode_chunks(0, values, &mut |_, _, block| {
            self.largest_block = self.largest_block.max(block.len());
            let length = u32::try_from(block.len()).or(Err(io::ErrorKind::FileTooLarge))?;
            file.write_all(&length.to_le_bytes())?;
            file.write_all(block)
        });
        Ok(written.map_err(TaskError::spill(&self.directory))?)
    }

    /// Merges the runs, passes the elements to `each` in order, and deletes the runs. Ties go to
    /// the earlier run, so the merge is stable.
    pub(crate) fn merge<T: Row>(
        &mut self,
        compare: CompareFn<'_, T>,
        each: ElementSink<'_, T>,
    ) -> Result<(), Halt> {
        // Cap the fan-in to limit the number of open files.
        let fan_in = (self.limit / self.largest_block).clamp(8, 64);
        while self.files.len() > fan_in {
            for group in std::mem::take(&mut self.files).chunks(fan_in) {
                let mut file = self.create()?;
                let mut append = |batch: Vec<T>| self.append(&mut file, &batch);
                let mut out = Batcher::large(&mut append);
                merge_files(group, compare, &mut |value| out.push(value))?;
                out.flush()?;
            }
        }
        let expected = std::mem::take(&mut self.elements);
        if merge_files(&std::mem::take(&mut self.files), compare, each)? != expected {
            let error = io::Error::new(io::ErrorKind::UnexpectedEof, "a sorted run is truncated");
            return Err(TaskError::spill(&self.directory)(error).into());
        }
        Ok(())
    }
}

/// Merges `files` in a single pass, and returns the number of elements.
fn merge_files<T: Row>(
    files: &[TempPath],
    compare: CompareFn<'_, T>,
    each: ElementSink<'_, T>,
) -> Result<u64, Halt> {
    let mut readers = Vec::new();
    for path in files {
        let file = File::open(path).map_err(TaskError::spill(path))?;
        readers.push(RunReader::<T, _>::new(file, path.to_path_buf()));
    }
    // The next element of each run, in descending order so that `pop` yields the smallest.
    let mut heads = Vec::new();
    let mut advance = |heads: &mut Vec<(T, usize)>, run: usize| {
        if let Some(value) = readers[run].next().transpose()? {
            let at = heads
                .partition_point(|head| compare(&head.0, &value).then(head.1.cmp(&run)).is_gt());
            heads.insert(at, (value, run));
        }
        Ok::<(), TaskError>(())
    };
    for run in 0..files.len() {
        advance(&mut heads, run)?;
    }
    let mut count = 0;
    while let Some((value, run)) = heads.pop() {
        each(value)?;
        advance(&mut heads, run)?;
        count += 1;
    }
    Ok(count)
}

/// Reads the elements of a run, with one block in memory at a time.
#[derive(Debug)]
pub struct RunReader<T, R> {
    from: R,
    path: PathBuf,
    block: std::vec::IntoIter<T>,
    is_finished: bool,
}

impl<T: Row, R: Read> RunReader<T, R> {
    /// Creates a reader for the run in `from`. `path` is used only in error messages.
    pub fn new(from: R, path: PathBuf) -> Self {
        Self {
            from,
            path,
            block: Vec::new().into_iter(),
            is_finished: false,
        }
    }

    fn block(&mut self) -> Result<Option<Vec<T>>, TaskError> {
        let spill = |source| TaskError::Spill {
            path: self.path.clone(),
            source,
        };
        let mut length = [0; 4];
        let mut found = 0;
        while found < 4 {
            match self.from.read(&mut length[found..]).map_err(spill)? {
                0 if found == 0 => return Ok(None),
                0 => return Err(BlockError::Truncated { length: found }.into()),
                n => found += n,
            }
        }
        let length = u32::from_le_bytes(length);
        // Preallocate at most one chunk, because `length` may be corrupt.
        let mut bytes = Vec::with_capacity(CHUNK_BYTES.min(length as usize));
        self.from
            .by_ref()
            .take(u64::from(length))
            .read_to_end(&mut bytes)
            .map_err(spill)?;
        Ok(Some(decode(&bytes)?))
    }
}

impl<T: Row, R: Read> Iterator for RunReader<T, R> {
    type Item = Result<T, TaskError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(value) = self.block.next() {
                return Some(Ok(value));
            }
            if self.is_finished {
                return None;
            }
            match self.block() {
                Ok(Some(block)) => self.block = block.into_iter(),
                Ok(None) => self.is_finished = true,
                Err(error) => {
                    self.is_finished = true;
                    return Some(Err(error));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_detects_truncated_run() {
        // With 20 runs the merge takes two passes.
        for count in [1, 20] {
            let directory = tempfile::tempdir().unwrap();
            let mut runs = Runs::new(0, directory.path().to_owned());
            assert!((0..count).all(|value: u8| runs.add(&[value]).is_ok()));
            let run = directory.path().read_dir().unwrap().next().unwrap();
            File::create(run.unwrap().path()).unwrap();
            assert!(runs.merge(&u8::cmp, &mut |_| Ok(())).is_err());
        }
    }
}

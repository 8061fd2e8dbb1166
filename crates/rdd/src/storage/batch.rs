//! The batches in which elements flow between operators. Both the length and the byte size of a
//! batch are bounded.

use std::mem::needs_drop;

use crate::Row;
use crate::row::{deep_size, has_heap};
use crate::storage::task::{Halt, TaskContext};

/// Receives a partition in batches. Narrow operators are chained through sinks, which costs one
/// dynamic call per batch rather than per element.
pub(crate) type Sink<'a, T> = &'a mut dyn FnMut(Vec<T>) -> Result<(), Halt>;
/// Receives batches by reference.
pub(crate) type Reader<'a, T> = &'a mut dyn FnMut(&[T]) -> Result<(), Halt>;
/// Receives stored batches by reference, and decoded ones by value.
pub(crate) type CowSink<'a, T> = &'a mut dyn FnMut(CowBatch<'_, T>) -> Result<(), Halt>;

/// Receives single elements.
pub(crate) type ElementSink<'a, T> = &'a mut dyn FnMut(T) -> Result<(), Halt>;

/// Where an operator that builds its elements one by one sends them.
pub(crate) enum Target<'a, T> {
    Batches(Sink<'a, T>),
    /// Only for elements that allocate. See `Rdd::unbatched`.
    Elements(ElementSink<'a, T>),
}

impl<T: Row> Target<'_, T> {
    pub(crate) fn send(&mut self, batch: Vec<T>) -> Result<(), Halt> {
        match self {
            Self::Batches(sink) => sink(batch),
            Self::Elements(sink) if T::ALLOCATES => batch.into_iter().try_for_each(sink),
            Self::Elements(_) => unreachable!("elements that do not allocate are always batched"),
        }
    }

    pub(crate) fn reborrow(&mut self) -> Target<'_, T> {
        match self {
            Self::Batches(sink) => Target::Batches(&mut **sink),
            Self::Elements(sink) => Target::Elements(&mut **sink),
        }
    }
}

/// The number of elements in a batch from a source. It is large enough to amortize the call
/// overhead, and small enough for the L1 cache.
pub(crate) const BATCH_LENGTH: usize = 1024;
/// A batch ends early when its elements take about this much memory.
pub(crate) const BATCH_BYTES: usize = 512 << 10;

/// Returns the batch length for `T`. It is below [`BATCH_LENGTH`] for large elements, because
/// allocators treat allocations over 64 KiB specially.
///
/// If elements allocate, the batch's own buffer is kept under 1 KiB. A larger allocation makes
/// glibc consolidate its small free chunks, which the next batch could otherwise reuse cheaply.
pub(crate) fn batch_length<T: Row>() -> usize {
    let (bytes, min_length) = if T::ALLOCATES {
        (1_000, 4)
    } else {
        (32 << 10, 16)
    };
    (bytes / size_of::<T>().max(1))
        .clamp(min_length, BATCH_LENGTH)
        .min(full_length::<T>())
}

/// Returns [`BATCH_LENGTH`], or fewer if so many elements alone would exceed [`BATCH_BYTES`].
fn full_length<T>() -> usize {
    (BATCH_BYTES / size_of::<T>().max(1)).clamp(1, BATCH_LENGTH)
}

/// An owned or borrowed batch. Using `Cow<[T]>` instead would force a `Clone` bound onto the
/// definition of `Rdd`.
pub(crate) enum CowBatch<'a, T> {
    Owned(Vec<T>),
    Borrowed(&'a [T]),
}

impl<T: Clone> CowBatch<'_, T> {
    pub(crate) fn into_owned(self) -> Vec<T> {
        match self {
            Self::Owned(batch) => batch,
            Self::Borrowed(batch) => batch.to_vec(),
        }
    }
}

impl<T> std::ops::Deref for CowBatch<'_, T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        match self {
            Self::Owned(batch) => batch,
            Self::Borrowed(batch) => batch,
        }
    }
}

impl<T> From<Vec<T>> for CowBatch<'_, T> {
    fn from(batch: Vec<T>) -> Self {
        Self::Owned(batch)
    }
}

impl<'a, T> From<&'a [T]> for CowBatch<'a, T> {
    fn from(batch: &'a [T]) -> Self {
        Self::Borrowed(batch)
    }
}

/// Collects elements, and passes them on whenever a batch is full.
pub(crate) struct Batcher<'a, T> {
    batch: Vec<T>,
    capacity: usize,
    bytes: usize,
    target: Target<'a, T>,
}

impl<'a, T: Row> Batcher<'a, T> {
    /// Creates a batcher whose batch length is the smaller of `capacity` and [`batch_length`].
    pub(crate) fn new(capacity: usize, sink: Sink<'a, T>) -> Self {
        Self {
            capacity: capacity.min(batch_length::<T>()),
            ..Self::to(Target::Batches(sink))
        }
    }

    /// Creates a batcher that collects nothing if `target` takes single elements.
    pub(crate) fn to(target: Target<'a, T>) -> Self {
        Self {
            batch: Vec::new(),
            capacity: batch_length::<T>(),
            bytes: 0,
            target,
        }
    }

    /// Creates a batcher with full-size batches, for a sink with a high per-batch cost.
    pub(crate) fn large(sink: Sink<'a, T>) -> Self {
        Self {
            capacity: full_length::<T>(),
            ..Self::to(Target::Batches(sink))
        }
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, value: T) -> Result<(), Halt> {
        if T::ALLOCATES
            && let Target::Elements(sink) = &mut self.target
        {
            return sink(value);
        }
        // A vector of zero-sized elements has unlimited capacity.
        let capacity = if size_of::<T>() == 0 {
            self.capacity
        } else {
            self.batch.capacity()
        };
        if self.batch.len() == capacity {
            self.start_batch()?;
        }
        self.bytes += value.heap_bytes();
        self.batch.push(value);
        if has_heap::<T>() && self.bytes > BATCH_BYTES {
            return self.flush();
        }
        Ok(())
    }

    #[cold]
    fn start_batch(&mut self) -> Result<(), Halt> {
        self.flush()?;
        self.batch = Vec::with_capacity(self.capacity);
        Ok(())
    }

    /// Sends the buffered elements to the sink.
    pub(crate) fn flush(&mut self) -> Result<(), Halt> {
        self.bytes = 0;
        if self.batch.is_empty() {
            return Ok(());
        }
        self.target.send(std::mem::take(&mut self.batch))
    }
}

/// Maps a batch into `sink`. Results that are large or own heap data are rebatched, because they
/// may be far larger than the inputs.
pub(crate) fn map_batch<T, U: Row>(
    batch: Vec<T>,
    f: impl Fn(T) -> U,
    sink: Sink<'_, U>,
) -> Result<(), Halt> {
    if const { U::ALLOCATES || size_of::<U>() > BATCH_BYTES / BATCH_LENGTH } {
        let mut out = Batcher::new(batch.len().min(BATCH_LENGTH), sink);
        for value in batch {
            out.push(f(value))?;
        }
        out.flush()
    } else if U::SHARES_TEXT {
        let mut values = batch.into_iter();
        while values.len() > 0 {
            let mut mapped = Vec::with_capacity(values.len().min(BATCH_LENGTH));
            let mut bytes = 0;
            for value in values.by_ref().take(BATCH_LENGTH) {
                let result = f(value);
                bytes += result.heap_bytes();
                mapped.push(result);
                if bytes > BATCH_BYTES {
                    break;
                }
            }
            sink(mapped)?;
        }
        Ok(())
    } else {
        sink(batch.into_iter().map(f).collect())
    }
}

/// Like [`Vec::retain`], but branchless for small elements, which avoids branch mispredictions.
pub(crate) fn filter_batch<T: Row>(batch: &mut Vec<T>, keep: impl Fn(&T) -> bool) {
    if const { needs_drop::<T>() || size_of::<T>() > 32 } {
        return batch.retain(keep);
    }
    let (values, mut length) = (batch.as_mut_slice(), 0);
    for index in 0..values.len() {
        let value = values[index].clone();
        let is_match = keep(&value);
        values[length] = value;
        length += usize::from(is_match);
    }
    batch.truncate(length);
}

/// Passes each element to `f` by value. Elements of a borrowed batch are cloned.
#[inline]
pub(crate) fn for_each_owned<T: Clone>(
    batch: CowBatch<'_, T>,
    f: impl FnMut(T) -> Result<(), Halt>,
) -> Result<(), Halt> {
    match batch {
        CowBatch::Owned(batch) if const { needs_drop::<T>() } => batch.into_iter().try_for_each(f),
        batch => batch.iter().cloned().try_for_each(f),
    }
}

/// Outputs the elements of a source in batches.
pub(crate) fn in_batches<T: Row>(
    values: impl IntoIterator<Item = T>,
    task: &TaskContext<'_>,
    sink: Sink<'_, T>,
) -> Result<(), Halt> {
    let mut sink = counting_sink(task, sink);
    if has_heap::<T>() {
        let mut out = Batcher::new(BATCH_LENGTH, &mut sink);
        for value in values {
            out.push(value)?;
        }
        out.flush()
    } else {
        let mut values = values.into_iter();
        loop {
            let batch: Vec<T> = values.by_ref().take(full_length::<T>()).collect();
            if batch.is_empty() {
                return Ok(());
            }
            sink(batch)?;
        }
    }
}

/// Wraps `sink` so that it also counts the task's records.
pub(crate) fn counting_sink<T>(
    task: &TaskContext<'_>,
    sink: Sink<'_, T>,
) -> impl FnMut(Vec<T>) -> Result<(), Halt> {
    move |batch| {
        task.count_records(batch.len())?;
        sink(batch)
    }
}

/// Passes `values` to `reader` in batch-sized slices.
pub(crate) fn in_slices<T: Row>(
    mut values: &[T],
    task: &TaskContext<'_>,
    reader: Reader<'_, T>,
) -> Result<(), Halt> {
    while !values.is_empty() {
        let length = prefix_length(
            &values[..values.len().min(batch_length::<T>())],
            BATCH_BYTES,
        );
        task.count_records(length)?;
        reader(&values[..length])?;
        values = &values[length..];
    }
    Ok(())
}

/// Returns how many leading values add up to about `limit` bytes. The result is at least 1 unless
/// `values` is empty.
pub(crate) fn prefix_length<T: Row>(values: &[T], limit: usize) -> usize {
    if !has_heap::<T>() {
        return values.len().min(limit.div_ceil(size_of::<T>().max(1)));
    }
    let (mut length, mut bytes) = (0, 0);
    while length < values.len() && bytes < limit {
        bytes += deep_size(&values[length]);
        length += 1;
    }
    length
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_of_large_arrays_are_limited_in_bytes() {
        let (value, mut sizes) = ([[0u128; 32]; 32], Vec::new());
        let mut sink = |batch: Vec<_>| {
            sizes.push(size_of_val(&*batch));
            Ok(())
        };
        let env = crate::storage::test_env::TestEnv::new(0);
        in_batches(vec![value; 40], &TaskContext::new(&env, 0), &mut sink).unwrap();
        map_batch(vec![(); 40], |()| value, &mut sink).unwrap();
        let mut batcher = Batcher::large(&mut sink);
        (0..40).try_for_each(|_| batcher.push(value)).unwrap();
        batcher.flush().unwrap();
        assert_eq!(sizes.iter().max(), Some(&BATCH_BYTES));
        assert_eq!(sizes.iter().sum::<usize>(), 120 * size_of_val(&value));
    }

    #[test]
    fn batches_are_limited_in_number_and_bytes() {
        assert_eq!(
            [batch_length::<u8>(), batch_length::<[u8; 64]>()],
            [1024, 512]
        );
        assert_eq!(prefix_length(&[0u64; 9], 17), 3);
        for (bytes, expected) in [(100, [4, 1]), (256 << 10, [3, 2])] {
            let values = vec!["x".repeat(bytes + 1 - deep_size(&"x".to_owned())); 5];
            assert_eq!(prefix_length(&values, 2 * bytes), 2);
            let mut lengths = Vec::new();
            let mut sink = |batch: Vec<String>| {
                lengths.push(batch.len());
                Ok(())
            };
            let mut batcher = Batcher::new(4, &mut sink);
            for value in values {
                batcher.push(value).unwrap();
            }
            batcher.flush().unwrap();
            assert_eq!(lengths, expected);
        }
    }
}

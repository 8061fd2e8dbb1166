//! The log of one partition.

use std::collections::{BTreeMap, VecDeque};
use std::time::SystemTime;

use bytes::{Bytes, BytesMut};
use kafka_protocol::records::{
    BatchDecodeInfo, Compression, Record, RecordBatchDecoder, RecordBatchEncoder,
    RecordEncodeOptions, TimestampType,
};

use crate::ResponseError;

#[derive(Default)]
pub(crate) struct Log {
    batches: VecDeque<Batch>,
    pub(crate) start: i64,
    pub(crate) end: i64,
    /// The first offset of each producer's open transaction.
    open: BTreeMap<i64, i64>,
    aborted: Vec<Aborted>,
    /// The base offset of each batch, by producer, epoch and sequence number.
    appended: BTreeMap<(i64, i16, i32), i64>,
    /// The next sequence number, by producer and epoch.
    sequences: BTreeMap<(i64, i16), i32>,
}

struct Batch {
    first: i64,
    end: i64,
    bytes: Bytes,
}

pub(crate) struct Aborted {
    pub(crate) producer: i64,
    pub(crate) first: i64,
    marker: i64,
}

impl Log {
    /// Returns the offset before which all transactions have ended.
    pub(crate) fn stable_end(&self) -> i64 {
        let first_open = self.open.values().min();
        first_open.map_or(self.end, |first| self.start.max(*first))
    }

    /// Returns the end for a client with the given isolation level.
    pub(crate) fn visible_end(&self, isolation_level: i8) -> i64 {
        if isolation_level == READ_COMMITTED {
            self.stable_end()
        } else {
            self.end
        }
    }

    /// Appends a producer's batch, unless it is a repetition. Returns its first offset.
    pub(crate) fn append(
        &mut self,
        batch: &BatchDecodeInfo,
        bytes: &[u8],
    ) -> Result<i64, ResponseError> {
        let (producer, epoch, sequence) =
            (batch.producer_id, batch.producer_epoch, batch.base_sequence);
        if producer >= 0 {
            if let Some(first) = self.appended.get(&(producer, epoch, sequence)) {
                return Ok(*first);
            }
            let next = self.sequences.entry((producer, epoch)).or_default();
            if sequence != *next {
                return Err(ResponseError::OutOfOrderSequenceNumber);
            }
            *next = next.wrapping_add(batch.record_count);
            self.appended.insert((producer, epoch, sequence), self.end);
        }
        if batch.transactional {
            self.open.entry(producer).or_insert(self.end);
        }
        Ok(self.push(bytes.into(), batch.record_count))
    }

    fn push(&mut self, mut bytes: BytesMut, records: i32) -> i64 {
        let first = self.end;
        self.end += i64::from(records);
        // A batch begins with its base offset, which its checksum does not cover.
        bytes[..8].copy_from_slice(&first.to_be_bytes());
        self.batches.push_back(Batch {
            first,
            end: self.end,
            bytes: bytes.freeze(),
        });
        first
    }

    /// Appends the control batch that ends a transaction.
    pub(crate) fn end_transaction(&mut self, producer: i64, epoch: i16, is_commit: bool) {
        if let Some(first) = self.open.remove(&producer).filter(|_| !is_commit) {
            self.aborted.push(Aborted {
                producer,
                first,
                marker: self.end,
            });
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let marker = Record {
            transactional: true,
            control: true,
            delete_horizon: false,
            partition_leader_epoch: 0,
            producer_id: producer,
            producer_epoch: epoch,
            timestamp_type: TimestampType::Creation,
            offset: 0,
            sequence: -1,
            timestamp: now.as_millis().try_into().unwrap_or(i64::MAX),
            // After a version, the key has the type, and the value the coordinator's epoch.
            key: Some(vec![0, 0, 0, is_commit.into()].into()),
            value: Some(vec![0; 6].into()),
            headers: FromIterator::from_iter([]),
        };
        let mut bytes = BytesMut::new();
        let options = RecordEncodeOptions {
            version: 2,
            compression: Compression::None,
        };
        RecordBatchEncoder::encode(&mut bytes, [&marker], &options).expect("the marker is valid");
        self.push(bytes, 1);
    }

    /// Returns whole batches from the one that contains `offset`, up to `end` and `limit` bytes,
    /// and the aborted transactions among them. If `needs_one` is set, the first may be larger.
    pub(crate) fn read(
        &self,
        offset: i64,
        end: i64,
        limit: usize,
        needs_one: bool,
    ) -> (Vec<u8>, Vec<&Aborted>) {
        let (mut bytes, mut reached) = (Vec::new(), offset);
        let skipped = self.batches.partition_point(|batch| batch.end <= offset);
        for batch in self
            .batches
            .range(skipped..)
            .take_while(|batch| batch.first < end)
        {
            if bytes.len() + batch.bytes.len() > limit && !(needs_one && bytes.is_empty()) {
                break;
            }
            bytes.extend_from_slice(&batch.bytes);
            reached = batch.end;
        }
        let overlaps = |aborted: &&Aborted| offset <= aborted.marker && aborted.first < reached;
        (bytes, self.aborted.iter().filter(overlaps).collect())
    }

    /// Returns the offset and the timestamp of the first message at or after `time`.
    pub(crate) fn find(&self, time: i64) -> Result<Option<(i64, i64)>, ResponseError> {
        for batch in &self.batches {
            let set = RecordBatchDecoder::decode(&mut batch.bytes.clone());
            let mut records = set
                .map_err(|_| ResponseError::UnsupportedCompressionType)?
                .records
                .into_iter();
            if let Some(record) =
                records.find(|record| record.offset >= self.start && record.timestamp >= time)
            {
                return Ok(Some((record.offset, record.timestamp)));
            }
        }
        Ok(None)
    }

    /// Deletes the records before `offset`, or all of them if it is -1. Returns the new start.
    pub(crate) fn delete_before(&mut self, offset: i64) -> Result<i64, ResponseError> {
        let offset = if offset == -1 { self.end } else { offset };
        if !(0..=self.end).contains(&offset) {
            return Err(ResponseError::OffsetOutOfRange);
        }
        self.start = self.start.max(offset);
        self.batches.retain(|batch| batch.end > offset);
        Ok(self.start)
    }
}

pub(crate) const READ_COMMITTED: i8 = 1;

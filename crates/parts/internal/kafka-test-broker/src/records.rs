//! The requests that write, read, find and delete records.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_protocol::messages::fetch_request::FetchPartition;
use kafka_protocol::messages::fetch_response::{
    AbortedTransaction, FetchableTopicResponse, PartitionData,
};
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::*;
use kafka_protocol::records::RecordBatchDecoder;

use crate::coordinator::Coordinator;
use crate::log::{Log, READ_COMMITTED};
use crate::topics::Topics;
use crate::{Fault, ResponseError, Shared, code};

pub(crate) fn produce(
    topics: &mut Topics,
    coordinator: &mut Coordinator,
    request: &ProduceRequest,
) -> ProduceResponse {
    let mut append = |name: &TopicName, partition: i32, bytes: Bytes| {
        let topic = topics.topic(name)?;
        if bytes.len() > topic.batch_bytes {
            return Err(ResponseError::MessageTooLarge);
        }
        let batches = RecordBatchDecoder::decode_batch_info(&mut bytes.clone());
        let [batch] = &batches.map_err(|_| ResponseError::CorruptMessage)?[..] else {
            return Err(ResponseError::InvalidRecord);
        };
        if topic.is_compacted
            && let Ok(set) = RecordBatchDecoder::decode(&mut bytes.clone())
            && set.records.iter().any(|record| record.key.is_none())
        {
            return Err(ResponseError::InvalidRecord);
        }
        if batch.transactional {
            let producer = (batch.producer_id, batch.producer_epoch);
            coordinator.check_write(
                request.transactional_id.as_ref(),
                producer,
                name,
                partition,
            )?;
        }
        topics.log(name, partition)?.append(batch, &bytes)
    };
    let responses = request.topic_data.iter().map(|topic| {
        let partitions = topic.partition_data.iter().map(|data| {
            let first = append(
                &topic.name,
                data.index,
                data.records.clone().unwrap_or_default(),
            );
            PartitionProduceResponse::default()
                .with_index(data.index)
                .with_error_code(code(&first))
                .with_base_offset(first.unwrap_or(-1))
        });
        TopicProduceResponse::default()
            .with_name(topic.name.clone())
            .with_partition_responses(partitions.collect())
    });
    ProduceResponse::default().with_responses(responses.collect())
}

/// Holds the request until it has enough bytes or an error, or until its time is up.
pub(crate) fn fetch(shared: &Shared, request: &FetchRequest) -> FetchResponse {
    let deadline =
        Instant::now() + Duration::from_millis(request.max_wait_ms.try_into().unwrap_or(0));
    let mut state = shared.state.lock();
    loop {
        let (mut bytes, mut has_error) = (0, false);
        let damages = state.faults.contains(&Fault::DamageFetches);
        let topics = request.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|wanted| {
                let log = state.topics.log(&topic.topic, wanted.partition);
                let data = log.and_then(|log| read(log, request, wanted, damages, &mut bytes));
                has_error |= data.is_err();
                let error = code(&data);
                let data =
                    data.unwrap_or_else(|_| PartitionData::default().with_high_watermark(-1));
                data.with_partition_index(wanted.partition)
                    .with_error_code(error)
            });
            FetchableTopicResponse::default()
                .with_topic(topic.topic.clone())
                .with_partitions(partitions.collect())
        });
        let response = FetchResponse::default().with_responses(topics.collect());
        let left = deadline.saturating_duration_since(Instant::now());
        if has_error || bytes >= size(request.min_bytes) || left.is_zero() || state.has_stopped {
            state.fetched_bytes += bytes as u64;
            return response;
        }
        shared.changed.wait_for(&mut state, left);
    }
}

/// Reads one partition, and adds the size of its batches to `total`.
fn read(
    log: &Log,
    request: &FetchRequest,
    wanted: &FetchPartition,
    damages: bool,
    total: &mut usize,
) -> Result<PartitionData, ResponseError> {
    if !(log.start..=log.end).contains(&wanted.fetch_offset) {
        return Err(ResponseError::OffsetOutOfRange);
    }
    let limit = size(request.max_bytes)
        .saturating_sub(*total)
        .min(size(wanted.partition_max_bytes));
    let end = log.visible_end(request.isolation_level);
    let (mut bytes, aborted) = log.read(wanted.fetch_offset, end, limit, *total == 0);
    // A record ends with its value and the number of its headers.
    if damages && let [.., last_of_value, _] = &mut bytes[..] {
        *last_of_value ^= 1;
    }
    *total += bytes.len();
    let aborted = aborted.into_iter().map(|aborted| {
        AbortedTransaction::default()
            .with_producer_id(aborted.producer.into())
            .with_first_offset(aborted.first)
    });
    Ok(PartitionData::default()
        .with_high_watermark(log.end)
        .with_last_stable_offset(log.stable_end())
        .with_log_start_offset(log.start)
        .with_aborted_transactions(
            (request.isolation_level == READ_COMMITTED).then(|| aborted.collect()),
        )
        .with_records(Some(bytes.into())))
}

fn size(bytes: i32) -> usize {
    bytes.try_into().unwrap_or(0)
}

pub(crate) fn list_offsets(
    topics: &mut Topics,
    request: &ListOffsetsRequest,
) -> ListOffsetsResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|wanted| {
            let found = topics
                .log(&topic.name, wanted.partition_index)
                .and_then(|log| {
                    let end = log.visible_end(request.isolation_level);
                    Ok(match wanted.timestamp {
                        LATEST => Some((end, -1)),
                        EARLIEST => Some((log.start, -1)),
                        time => log.find(time)?.filter(|(offset, _)| *offset < end),
                    })
                });
            let (offset, timestamp) = found.ok().flatten().unwrap_or((-1, -1));
            ListOffsetsPartitionResponse::default()
                .with_partition_index(wanted.partition_index)
                .with_error_code(code(&found))
                .with_offset(offset)
                .with_timestamp(timestamp)
        });
        ListOffsetsTopicResponse::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    ListOffsetsResponse::default().with_topics(topics.collect())
}

pub(crate) fn delete(topics: &mut Topics, request: &DeleteRecordsRequest) -> DeleteRecordsResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|wanted| {
            let log = topics.log(&topic.name, wanted.partition_index);
            let start = log.and_then(|log| log.delete_before(wanted.offset));
            DeleteRecordsPartitionResult::default()
                .with_partition_index(wanted.partition_index)
                .with_error_code(code(&start))
                .with_low_watermark(start.unwrap_or(-1))
        });
        DeleteRecordsTopicResult::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    DeleteRecordsResponse::default().with_topics(topics.collect())
}

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

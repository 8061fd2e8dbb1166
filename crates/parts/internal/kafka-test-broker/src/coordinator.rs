//! The coordinator of transactions, and of the offsets of consumer groups.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponsePartition, OffsetFetchResponseTopic,
};
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::*;
use kafka_protocol::protocol::StrBytes;

use crate::topics::Topics;
use crate::{ResponseError, code};

/// An offset and its metadata for each group, topic and partition.
type Offsets = BTreeMap<(GroupId, TopicName, i32), (i64, Option<StrBytes>)>;

#[derive(Default)]
pub(crate) struct Coordinator {
    last_producer: i64,
    producers: BTreeMap<TransactionalId, Producer>,
    offsets: Offsets,
}

/// The current owner of a transactional ID, and its open transaction.
#[derive(Default)]
struct Producer {
    id: i64,
    epoch: i16,
    partitions: BTreeSet<(TopicName, i32)>,
    groups: BTreeSet<GroupId>,
    offsets: Offsets,
    /// Whether the last transaction was committed. A client may repeat the request that ended it.
    was_committed: Option<bool>,
}

impl Producer {
    fn end(&mut self, topics: &mut Topics, is_commit: bool) -> Offsets {
        for (topic, partition) in take(&mut self.partitions) {
            if let Ok(log) = topics.log(&topic, partition) {
                log.end_transaction(self.id, self.epoch, is_commit);
            }
        }
        self.groups.clear();
        self.was_committed = Some(is_commit);
        take(&mut self.offsets)
    }
}

impl Coordinator {
    fn producer(
        &mut self,
        name: &TransactionalId,
        id: i64,
        epoch: i16,
    ) -> Result<&mut Producer, ResponseError> {
        match self
            .producers
            .get_mut(name)
            .filter(|producer| producer.id == id)
        {
            None => Err(ResponseError::InvalidProducerIdMapping),
            Some(producer) if producer.epoch != epoch => Err(ResponseError::ProducerFenced),
            Some(producer) => Ok(producer),
        }
    }

    /// Fences the earlier producer with the same transactional ID, and aborts its transaction.
    pub(crate) fn init_producer(
        &mut self,
        topics: &mut Topics,
        request: &InitProducerIdRequest,
    ) -> InitProducerIdResponse {
        self.last_producer += 1;
        let response = InitProducerIdResponse::default();
        let Some(name) = &request.transactional_id else {
            return response.with_producer_id(self.last_producer.into());
        };
        // Only the current producer may ask for a new epoch of its own.
        if *request.producer_id >= 0
            && let Err(error) = self.producer(name, *request.producer_id, request.producer_epoch)
        {
            return response.with_error_code(error.code());
        }
        let new = Producer {
            id: self.last_producer,
            epoch: -1,
            ..Producer::default()
        };
        let producer = self.producers.entry(name.clone()).or_insert(new);
        producer.epoch = producer.epoch.saturating_add(1);
        producer.end(topics, false);
        producer.was_committed = None;
        response
            .with_producer_id(producer.id.into())
            .with_producer_epoch(producer.epoch)
    }

    /// Checks that a transactional batch belongs to an open transaction.
    pub(crate) fn check_write(
        &mut self,
        name: Option<&TransactionalId>,
        (id, epoch): (i64, i16),
        topic: &TopicName,
        partition: i32,
    ) -> Result<(), ResponseError> {
        let producer = self.producer(name.ok_or(ResponseError::InvalidTxnState)?, id, epoch);
        let producer = producer.map_err(|_| ResponseError::InvalidProducerEpoch)?;
        let is_added = producer.partitions.contains(&(topic.clone(), partition));
        is_added.then_some(()).ok_or(ResponseError::InvalidTxnState)
    }

    pub(crate) fn add_partitions(
        &mut self,
        request: &AddPartitionsToTxnRequest,
    ) -> AddPartitionsToTxnResponse {
        let (id, epoch) = (
            *request.v3_and_below_producer_id,
            request.v3_and_below_producer_epoch,
        );
        let mut producer = self.producer(&request.v3_and_below_transactional_id, id, epoch);
        let topics = request.v3_and_below_topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|&partition| {
                if let Ok(producer) = &mut producer {
                    producer.partitions.insert((topic.name.clone(), partition));
                }
                AddPartitionsToTxnPartitionResult::default()
                    .with_partition_index(partition)
                    .with_partition_error_code(code(&producer))
            });
            AddPartitionsToTxnTopicResult::default()
                .with_name(topic.name.clone())
                .with_results_by_partition(partitions.collect())
        });
        AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics.collect())
    }

    pub(crate) fn add_offsets(
        &mut self,
        request: &AddOffsetsToTxnRequest,
    ) -> AddOffsetsToTxnResponse {
        let producer = self.producer(
            &request.transactional_id,
            *request.producer_id,
            request.producer_epoch,
        );
        let result = producer.map(|producer| producer.groups.insert(request.group_id.clone()));
        AddOffsetsToTxnResponse::default().with_error_code(code(&result))
    }

    pub(crate) fn stage_offsets(
        &mut self,
        request: &TxnOffsetCommitRequest,
    ) -> TxnOffsetCommitResponse {
        let mut producer = match self.producer(
            &request.transactional_id,
            *request.producer_id,
            request.producer_epoch,
        ) {
            Ok(producer) if producer.groups.contains(&request.group_id) => Ok(producer),
            Ok(_) => Err(ResponseError::InvalidTxnState),
            Err(_) => Err(ResponseError::InvalidProducerEpoch),
        };
        let topics = request.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|new| {
                if let Ok(producer) = &mut producer {
                    let key = (
                        request.group_id.clone(),
                        topic.name.clone(),
                        new.partition_index,
                    );
                    producer
                        .offsets
                        .insert(key, (new.committed_offset, new.committed_metadata.clone()));
                }
                TxnOffsetCommitResponsePartition::default()
                    .with_partition_index(new.partition_index)
                    .with_error_code(code(&producer))
            });
            TxnOffsetCommitResponseTopic::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        });
        TxnOffsetCommitResponse::default().with_topics(topics.collect())
    }

    pub(crate) fn end(
        &mut self,
        topics: &mut Topics,
        request: &EndTxnRequest,
    ) -> Result<(), ResponseError> {
        let producer = self.producer(
            &request.transactional_id,
            *request.producer_id,
            request.producer_epoch,
        )?;
        let is_open = !producer.partitions.is_empty() || !producer.groups.is_empty();
        if !is_open && producer.was_committed != Some(request.committed) {
            return Err(ResponseError::InvalidTxnState);
        }
        let offsets = producer.end(topics, request.committed);
        if request.committed {
            self.offsets.extend(offsets);
        }
        Ok(())
    }

    pub(crate) fn commit_offsets(&mut self, request: &OffsetCommitRequest) -> OffsetCommitResponse {
        let topics = request.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|new| {
                let key = (
                    request.group_id.clone(),
                    topic.name.clone(),
                    new.partition_index,
                );
                self.offsets
                    .insert(key, (new.committed_offset, new.committed_metadata.clone()));
                OffsetCommitResponsePartition::default().with_partition_index(new.partition_index)
            });
            OffsetCommitResponseTopic::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        });
        OffsetCommitResponse::default().with_topics(topics.collect())
    }

    pub(crate) fn fetch_offsets(&self, request: &OffsetFetchRequest) -> OffsetFetchResponse {
        let topics = request.topics.iter().flatten().map(|topic| {
            let partitions = topic.partition_indexes.iter().map(|&partition| {
                let key = (request.group_id.clone(), topic.name.clone(), partition);
                let is_pending = self
                    .producers
                    .values()
                    .any(|producer| producer.offsets.contains_key(&key));
                let found = if request.require_stable && is_pending {
                    Err(ResponseError::UnstableOffsetCommit)
                } else {
                    Ok(self.offsets.get(&key))
                };
                let (offset, metadata) = found.ok().flatten().cloned().unwrap_or((-1, None));
                OffsetFetchResponsePartition::default()
                    .with_partition_index(partition)
                    .with_error_code(code(&found))
                    .with_committed_offset(offset)
                    .with_metadata(metadata)
            });
            OffsetFetchResponseTopic::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        });
        OffsetFetchResponse::default().with_topics(topics.collect())
    }

    pub(crate) fn expire_offsets(&mut self) {
        self.offsets.clear();
    }

    pub(crate) fn forget_topics(&mut self, names: &[TopicName]) {
        self.offsets
            .retain(|(_, topic, _), _| !names.contains(topic));
    }
}

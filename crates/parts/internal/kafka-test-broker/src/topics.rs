//! The requests that create, change and describe topics.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::CreatableTopicResult;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult,
};
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::*;

use crate::log::Log;
use crate::{NODE, ResponseError, code};

#[derive(Default)]
pub(crate) struct Topics(BTreeMap<TopicName, Topic>);

pub(crate) struct Topic {
    partitions: Vec<Log>,
    /// The setting `max.message.bytes`.
    pub(crate) batch_bytes: usize,
    /// Whether `cleanup.policy` is `compact`. Keys are then required, but nothing is removed.
    pub(crate) is_compacted: bool,
}

impl Topic {
    fn new(request: &CreatableTopic) -> Result<Self, ResponseError> {
        let mut topic = Self {
            partitions: Vec::new(),
            batch_bytes: 1_048_588,
            is_compacted: false,
        };
        for setting in &request.configs {
            match (
                setting.name.as_str(),
                setting.value.as_deref().unwrap_or_default(),
            ) {
                ("max.message.bytes", bytes) => {
                    topic.batch_bytes = bytes.parse().map_err(|_| ResponseError::InvalidConfig)?;
                }
                ("cleanup.policy", policy) => topic.is_compacted = policy.contains("compact"),
                _ => return Err(ResponseError::InvalidConfig),
            }
        }
        topic.grow(request.num_partitions)?;
        Ok(topic)
    }

    fn grow(&mut self, partitions: i32) -> Result<(), ResponseError> {
        let count = usize::try_from(partitions).unwrap_or(0);
        if count <= self.partitions.len() || count > PARTITIONS_MAX {
            return Err(ResponseError::InvalidPartitions);
        }
        self.partitions.resize_with(count, Log::default);
        Ok(())
    }
}

impl Topics {
    pub(crate) fn topic(&mut self, name: &TopicName) -> Result<&mut Topic, ResponseError> {
        self.0
            .get_mut(name)
            .ok_or(ResponseError::UnknownTopicOrPartition)
    }

    pub(crate) fn log(
        &mut self,
        name: &TopicName,
        partition: i32,
    ) -> Result<&mut Log, ResponseError> {
        let index = usize::try_from(partition).unwrap_or(usize::MAX);
        let log = self.topic(name)?.partitions.get_mut(index);
        log.ok_or(ResponseError::UnknownTopicOrPartition)
    }

    pub(crate) fn metadata(
        &mut self,
        request: &MetadataRequest,
        address: SocketAddr,
    ) -> MetadataResponse {
        let names: Vec<_> = match &request.topics {
            Some(topics) => topics
                .iter()
                .filter_map(|topic| topic.name.clone())
                .collect(),
            None => self.0.keys().cloned().collect(),
        };
        let partition = |(index, _)| {
            MetadataResponsePartition::default()
                .with_partition_index(index)
                .with_leader_id(NODE.into())
                .with_replica_nodes(vec![NODE.into()])
                .with_isr_nodes(vec![NODE.into()])
        };
        let topics = names.into_iter().map(|name| {
            let count = self.topic(&name).map(|topic| topic.partitions.len());
            MetadataResponseTopic::default()
                .with_error_code(code(&count))
                .with_partitions((0..).zip(0..count.unwrap_or(0)).map(partition).collect())
                .with_name(Some(name))
        });
        let broker = MetadataResponseBroker::default()
            .with_node_id(NODE.into())
            .with_host(address.ip().to_string().into())
            .with_port(address.port().into());
        MetadataResponse::default()
            .with_brokers(vec![broker])
            .with_controller_id(NODE.into())
            .with_topics(topics.collect())
    }

    pub(crate) fn create(&mut self, request: &CreateTopicsRequest) -> CreateTopicsResponse {
        let results = request.topics.iter().map(|new| {
            let result = if self.0.contains_key(&new.name) {
                Err(ResponseError::TopicAlreadyExists)
            } else {
                Topic::new(new).map(|topic| self.0.insert(new.name.clone(), topic))
            };
            CreatableTopicResult::default()
                .with_name(new.name.clone())
                .with_error_code(code(&result))
        });
        CreateTopicsResponse::default().with_topics(results.collect())
    }

    pub(crate) fn delete(&mut self, request: &DeleteTopicsRequest) -> DeleteTopicsResponse {
        let results = request.topic_names.iter().map(|name| {
            let result = self
                .0
                .remove(name)
                .ok_or(ResponseError::UnknownTopicOrPartition);
            DeletableTopicResult::default()
                .with_name(Some(name.clone()))
                .with_error_code(code(&result))
        });
        DeleteTopicsResponse::default().with_responses(results.collect())
    }

    pub(crate) fn add_partitions(
        &mut self,
        request: &CreatePartitionsRequest,
    ) -> CreatePartitionsResponse {
        let results = request.topics.iter().map(|grown| {
            let result = self
                .topic(&grown.name)
                .and_then(|topic| topic.grow(grown.count));
            CreatePartitionsTopicResult::default()
                .with_name(grown.name.clone())
                .with_error_code(code(&result))
        });
        CreatePartitionsResponse::default().with_results(results.collect())
    }

    pub(crate) fn describe(
        &mut self,
        request: &DescribeConfigsRequest,
        is_denied: bool,
    ) -> DescribeConfigsResponse {
        let setting = |name: &'static str, value: String| {
            DescribeConfigsResourceResult::default()
                .with_name(name.into())
                .with_value(Some(value.into()))
                .with_config_source(TOPIC_SETTING)
        };
        let results = request.resources.iter().map(|resource| {
            let settings = match self.topic(&resource.resource_name.clone().into()) {
                _ if is_denied => Err(ResponseError::TopicAuthorizationFailed),
                topic => topic.map(|topic| {
                    let policy = if topic.is_compacted {
                        "compact"
                    } else {
                        "delete"
                    };
                    vec![
                        setting("max.message.bytes", topic.batch_bytes.to_string()),
                        setting("cleanup.policy", policy.into()),
                    ]
                }),
            };
            DescribeConfigsResult::default()
                .with_resource_type(resource.resource_type)
                .with_resource_name(resource.resource_name.clone())
                .with_error_code(code(&settings))
                .with_configs(settings.unwrap_or_default())
        });
        DescribeConfigsResponse::default().with_results(results.collect())
    }
}

const PARTITIONS_MAX: usize = 10_000;
/// The source of a setting that belongs to the topic itself.
const TOPIC_SETTING: i8 = 1;

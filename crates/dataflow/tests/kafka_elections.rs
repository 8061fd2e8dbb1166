//! Followers, elections and lost brokers on librdkafka's mock, which can be told what to answer.
#![cfg(feature = "kafka")]

use dataflow::rdkafka::ClientConfig;
use dataflow::rdkafka::mocking::{MockCluster, MockCoordinator};
use dataflow::rdkafka::producer::DefaultProducerContext;
use dataflow::rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use dataflow::{KafkaMessage, KafkaSink, KafkaTopic, Poll, Sink};

use crate::kafka_topics::{Topic, number};
use crate::outputs::read_until;

type Mock = MockCluster<'static, DefaultProducerContext>;

/// Returns three brokers, and a topic with one partition that broker 1 leads.
fn cluster() -> (Mock, Topic) {
    let mock = MockCluster::new(3).unwrap();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", mock.bootstrap_servers());
    let topic = Topic::at(config, None);
    mock.create_topic(&topic.name, 1, 3).unwrap();
    mock.partition_leader(&topic.name, 0, Some(1)).unwrap();
    (mock, topic)
}

#[test]
fn bounded_source_waits_for_a_follower_that_trails() {
    let (mock, mut topic) = cluster();
    topic.send_numbers(0..190, 1);
    topic.send_numbers(190..200, 1);
    // Unlike Kafka's, the mock's follower reports the leader's last stable offset.
    topic.config.set("isolation.level", "read_uncommitted");
    topic.config.set("client.rack", "b");
    mock.partition_follower(&topic.name, 0, 2).unwrap();
    // The follower then reports the partition's end before the last ten messages.
    mock.follower_watermarks(&topic.name, 0, Some(0), Some(190))
        .unwrap();
    let mut source = KafkaTopic::of(&topic.config, &topic.name, number);
    let read = read_until(&mut source, Poll::Ended).unwrap();
    assert_eq!(read, Vec::from_iter(0..200));
}

#[test]
fn retriable_answer_to_an_offset_query_neither_fails_nor_skips() {
    use RDKafkaRespErr::*;

    for error in [
        RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION,
        RD_KAFKA_RESP_ERR_OFFSET_NOT_AVAILABLE,
        RD_KAFKA_RESP_ERR_KAFKA_STORAGE_ERROR,
    ] {
        let (mock, topic) = cluster();
        topic.send_numbers(0..100, 1);
        for position in 0..2 {
            let mut answers = vec![RD_KAFKA_RESP_ERR_NO_ERROR; position];
            answers.push(error);
            mock.request_errors(RDKafkaApiKey::ListOffsets, &answers);
            let mut source = KafkaTopic::of(&topic.config, &topic.name, number).skip_deleted();
            let read = read_until(&mut source, Poll::Ended).unwrap();
            assert_eq!(read, Vec::from_iter(0..100), "{error:?} at {position}");
        }
    }
}

#[test]
fn sink_continues_when_the_broker_of_its_group_stays_away() {
    let (mock, mut topic) = cluster();
    topic.config.set("transaction.timeout.ms", "5000");
    let id = format!("test-{}-0", topic.name);
    let group_at = |broker| mock.coordinator(MockCoordinator::Group(id.clone()), broker);
    mock.coordinator(MockCoordinator::Transaction(id.clone()), 1)
        .unwrap();
    group_at(3).unwrap();
    let sink = KafkaSink::new(&topic.config, &topic.name, "test", KafkaMessage::clone);
    let mut output = sink.open(0);
    output.begin().unwrap();
    group_at(2).unwrap();
    mock.broker_down(3).unwrap();
    let mut bytes = Vec::new();
    sink.encode(&KafkaMessage::new("a"), &mut bytes);
    output.write_at(0, &bytes).unwrap();
    // The mock also shows the messages of aborted transactions.
    assert_eq!(topic.texts().last().unwrap(), "a");
}

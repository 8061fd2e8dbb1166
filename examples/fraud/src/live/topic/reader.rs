//! The Kafka topic reader, which is compiled only with the `kafka` feature.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dataflow::rdkafka::ClientConfig;
use dataflow::rdkafka::consumer::{BaseConsumer, Consumer};
use dataflow::rdkafka::message::{BorrowedMessage, Message};
use dataflow::{KafkaSource, Program, Stream};

use super::Topic;
use crate::live::arguments::Lines;

impl Topic {
    /// Checks that the topic can be read, before the job starts.
    pub(crate) fn check(&self) -> Result<()> {
        let consumer: BaseConsumer = self.config().create()?;
        let Self { brokers, name } = self;
        let found = consumer.fetch_metadata(Some(name), TIMEOUT);
        let found = found.with_context(|| {
            let seconds = TIMEOUT.as_secs();
            format!("no broker at {brokers} has answered within {seconds} s")
        })?;
        let has_partitions = found
            .topics()
            .iter()
            .any(|topic| !topic.partitions().is_empty());
        ensure!(has_partitions, "there is no topic {name} at {brokers}");
        Ok(())
    }

    pub(crate) fn add_source(&self, program: &Program, lines: &Lines) -> Stream<String> {
        // A message that is not text is ignored, like any other invalid line. A message without
        // contents is an empty line.
        let text = |message: &BorrowedMessage<'_>| {
            String::from_utf8_lossy(message.payload().unwrap_or_default()).into_owned()
        };
        let (config, name) = (self.config(), &self.name);
        let mut source = if lines.follow {
            KafkaSource::follow(&config, name, text)
        } else if lines.keep.is_some() {
            KafkaSource::available_now(&config, name, text)
        } else {
            KafkaSource::of(&config, name, text)
        };
        if lines.restart_when_cut {
            source = source.skip_deleted();
        }
        program.split_source("lines", 1, 256, source)
    }

    fn config(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &self.brokers);
        config
    }
}

/// Time limit for a broker to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

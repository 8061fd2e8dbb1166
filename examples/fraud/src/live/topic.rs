//! Reads lines from Kafka topics.

#[cfg(feature = "kafka")]
mod reader;

use std::str::FromStr;

#[cfg(not(feature = "kafka"))]
use anyhow::{Result, bail};
#[cfg(not(feature = "kafka"))]
use dataflow::{Program, Stream};

#[cfg(not(feature = "kafka"))]
use super::arguments::Lines;

/// A topic, and its brokers.
#[derive(Clone, Debug)]
#[cfg_attr(
    not(feature = "kafka"),
    expect(dead_code, reason = "the option is there, and says what is missing")
)]
pub(crate) struct Topic {
    brokers: String,
    name: String,
}

impl FromStr for Topic {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        match text.rsplit_once('/') {
            Some((brokers, name)) if !brokers.is_empty() && !name.is_empty() => Ok(Self {
                brokers: brokers.into(),
                name: name.into(),
            }),
            _ => Err("write it as HOST:PORT/TOPIC"),
        }
    }
}

#[cfg(not(feature = "kafka"))]
impl Topic {
    #[expect(clippy::unused_self, reason = "as with the feature")]
    pub(crate) fn check(&self) -> Result<()> {
        bail!(
            "this program was built without Kafka: build it with --features kafka, which takes a C compiler and make"
        )
    }

    #[expect(clippy::unused_self, reason = "as with the feature")]
    pub(crate) fn add_source(&self, _: &Program, _: &Lines) -> Stream<String> {
        unreachable!("`check` comes first")
    }
}

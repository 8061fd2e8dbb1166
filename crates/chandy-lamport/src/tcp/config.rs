//! The settings of a peer, and the numbering of its channels.

use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use tcp_mesh::Security;

use super::error::Error;
use crate::Channel;

/// The settings of a [`Peer`](super::Peer).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// This process's position in `addresses`.
    pub index: usize,
    /// The `HOST:PORT` of each process, in the same order everywhere. Addresses may change between
    /// runs, but their number may not.
    pub addresses: Vec<String>,
    /// How long the others may take to connect, and how long a write may block. Default: 60 s.
    pub timeout: Duration,
    /// How the connections are protected. By default, only loopback addresses are allowed.
    pub security: Security,
}

impl Config {
    /// Returns the default settings for the process at `addresses[index]`.
    pub fn new(index: usize, addresses: impl IntoIterator<Item: Into<String>>) -> Self {
        Self {
            index,
            addresses: addresses.into_iter().map(Into::into).collect(),
            timeout: Duration::from_secs(60),
            security: Security::default(),
        }
    }

    pub(super) fn validate(&self) -> Result<(), Error> {
        let has_port = |address: &String| {
            let port = address.rsplit_once(':').map(|(_, port)| port);
            port.is_some_and(|port| port.parse::<u16>().is_ok())
        };
        if self.index >= self.addresses.len() {
            Err(Error::Config(
                "`index` must be below the number of addresses",
            ))
        } else if !self.addresses.iter().all(has_port) {
            Err(Error::Config("each address must have the form HOST:PORT"))
        } else if self.timeout.is_zero() || self.timeout.as_secs() > u32::MAX.into() {
            Err(Error::Config("`timeout` must be positive and below 2^32 s"))
        } else {
            Ok(())
        }
    }

    /// There is an input and an output for each other process, in the order of their indexes.
    pub(super) fn channels(&self) -> Range<Channel> {
        0..self.addresses.len() - 1
    }

    pub(super) fn process_of(&self, channel: Channel) -> usize {
        channel + usize::from(channel >= self.index)
    }

    pub(super) fn channel_of(&self, process: usize) -> Option<Channel> {
        let is_other = process != self.index && process < self.addresses.len();
        is_other.then(|| process - usize::from(process > self.index))
    }
}

//! Completes the parsed options with implied settings and host-dependent defaults.

use anyhow::Result;
use linux_guests::{Net, limits};

use super::{Config, native, share_protocol, streams};
use crate::invocation::warn;

/// The subcommand to execute: `run`, `count` or `races`. All three are configured by a [`Config`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Run,
    Count,
    Races,
}

impl Config {
    pub(crate) fn mode(&self) -> Mode {
        match (self.count.count, self.search.races) {
            (true, _) => Mode::Count,
            (_, Some(_)) => Mode::Races,
            _ => Mode::Run,
        }
    }

    /// Returns the final configuration, which subcommands only borrow. Code that needs a different
    /// VM, such as the one behind `--warm`, derives a new configuration from it.
    pub(crate) fn resolve(self) -> Result<Self> {
        let config = self.with_setup_defaults()?;
        let config = match config.mode() {
            Mode::Count => config,
            Mode::Races => config.with_native_execution()?,
            Mode::Run => config
                .with_native_execution()?
                .with_module_reason()
                .with_command()?
                .with_profile()
                .with_rdrand_seed()?
                .with_implied_devices(),
        };
        let config = config.with_private_shares()?;
        share_protocol::check_share_protocol(&config)?;
        warn_if_memory_exceeds_limit(&config);
        Ok(config)
    }

    fn with_native_execution(mut self) -> Result<Self> {
        self.processor.direct_choice = native::requested_direct_mode(&self)?;
        self.processor.direct = native::threshold_ms(&self)?;
        Ok(self)
    }

    fn with_implied_devices(mut self) -> Self {
        if self.network.uses_host_sockets() {
            self.network.net.get_or_insert(Net::Virtio);
        }
        // Do not set up stream ports for `--write-initrd`. That initramfs is booted by other VMMs,
        // which lack the ports that carry the command's streams.
        if self.payload.write_initrd.is_none() {
            self.program.streams = self.program.run.as_ref().map(|_| streams::choose(&self));
        }
        self
    }
}

/// Warns if guest memory does not fit within the container's memory limit. The OOM killer would end
/// this process without a message.
fn warn_if_memory_exceeds_limit(config: &Config) {
    let (wanted, limit) = (config.processor.memory, limits::memory());
    if let Some(limit) = limit
        .map(|bytes| bytes >> 20)
        .filter(|limit| wanted >= *limit)
    {
        warn(format_args!(
            "this container may use {limit} MiB (memory.max), and is killed if the guest uses its {wanted} MiB: lower --memory"
        ));
    }
}

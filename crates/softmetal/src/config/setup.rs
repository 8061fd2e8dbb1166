//! Defaults that depend on the host and on the kind of run: setup, memory size and file owners.

use std::fs;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use linux_guests::initramfs::{Caller, numeric_user};
use linux_guests::{limits, share};
use machine::devices::virtio_9p::Owner;

use super::{Config, Profile};

/// Bounds of the default memory size, in MiB.
const MEMORY_MIN: u64 = 256;
const MEMORY_MAX: u64 = 2048;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SetupArg {
    /// Set the guest up like a distribution, with the usual mounts, user namespaces and on-demand
    /// module loading.
    Full,
    /// Mount only /proc, /sys and /dev. Digests and counts stay comparable between releases.
    Minimal,
}

impl Config {
    /// Fills in the defaults for `--setup`, the memory size and the owner of shared files.
    pub(super) fn with_setup_defaults(mut self) -> Result<Self> {
        if !self.has_generated_initramfs()
            && self.program.command.is_empty()
            && self.payload.write_initrd.is_none()
        {
            if self.program.setup.is_some() {
                bail!(
                    "--setup applies to the generated initramfs, and this guest has none: leave it out"
                );
            }
            return Ok(self);
        }
        let is_deterministic =
            self.profile() == Profile::Deterministic || self.payload.write_initrd.is_some();
        let default = if is_deterministic {
            SetupArg::Minimal
        } else {
            SetupArg::Full
        };
        self.program.setup.get_or_insert(default);
        // Recording, gdb and lockstep copy guest memory, so do not scale it up with the host's
        // memory.
        let copies_memory =
            self.state.is_recorded() || self.state.gdb.is_some() || self.processor.check.is_some();
        if !is_deterministic && !copies_memory && !self.is_explicit("--memory") {
            let sizes = [limits::host_memory(), limits::memory()];
            if let Some(bytes) = sizes.into_iter().flatten().min() {
                self.processor.memory = default_memory(bytes);
            }
        }
        if self.has_full_setup() {
            return self.with_identity(is_deterministic);
        }
        if self
            .program
            .user
            .as_deref()
            .and_then(numeric_user)
            .is_some()
        {
            bail!("the minimal setup takes --user only by name: give a name, or add --setup full");
        }
        Ok(self)
    }

    pub(crate) fn has_full_setup(&self) -> bool {
        self.program.setup == Some(SetupArg::Full)
    }

    /// Decides who owns the caller's files in the guest, and what the command inherits.
    fn with_identity(mut self, is_deterministic: bool) -> Result<Self> {
        let host = share::host_user();
        let user = self.program.user.as_deref();
        let is_caller = user.and_then(uid_on_host) == Some(host.uid);
        self.storage
            .shown_owner
            .get_or_insert(if is_caller { host } else { Owner::ROOT });
        if self.program.command.is_empty() || is_deterministic {
            return Ok(self);
        }
        let caller = Caller::current().context("cannot read /proc/self/status: mount /proc")?;
        let keeps_groups = (is_caller || user.is_none()) && self.storage.root.is_none();
        self.program.caller = Some(if keeps_groups {
            caller
        } else {
            caller.without_groups()
        });
        // Replace the user name with the caller's numeric IDs, because the caller's current groups
        // may differ from those of the named account.
        if keeps_groups && user.is_some_and(|user| !user.contains(':')) {
            self.program.user = Some(host.to_string());
        }
        Ok(self)
    }
}

/// Returns the default guest memory size in MiB for a host with `available` bytes.
fn default_memory(available: u64) -> u64 {
    ((available >> 20) / 2).clamp(MEMORY_MIN, MEMORY_MAX)
}

fn uid_on_host(user: &str) -> Option<u32> {
    numeric_user(user).map(|(uid, _)| uid).or_else(|| {
        let accounts = fs::read_to_string("/etc/passwd").ok()?;
        let account = accounts
            .lines()
            .find(|line| line.split(':').next() == Some(user))?;
        account.split(':').nth(2)?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full_setup_and_memory_for(line: &str) -> Result<(bool, u64)> {
        let config = Config::from_line(line).with_setup_defaults()?;
        Ok((config.has_full_setup(), config.processor.memory))
    }

    #[test]
    fn deterministic_defaults_ignore_host() {
        for line in [
            "run --icount",
            "count -- x",
            "races -- x",
            "run --write-initrd x",
        ] {
            assert_eq!(
                full_setup_and_memory_for(line).unwrap(),
                (false, 512),
                "{line}"
            );
        }
        assert_eq!(
            full_setup_and_memory_for("run --icount --setup full").unwrap(),
            (true, 512)
        );
        assert_eq!(
            full_setup_and_memory_for("run --memory 512 -- x").unwrap(),
            (true, 512)
        );
    }

    #[test]
    fn default_memory_is_half_of_host_memory_within_bounds() {
        let sizes = [300 << 20, 1 << 30, 64 << 30];
        assert_eq!(sizes.map(default_memory), [256, 512, 2048]);
    }

    #[test]
    fn unsupported_setup_is_rejected() {
        for (line, remedy) in [
            ("run --firmware x --setup full", "leave it out"),
            ("run --icount --user 7", "--setup full"),
        ] {
            assert!(
                full_setup_and_memory_for(line)
                    .unwrap_err()
                    .to_string()
                    .contains(remedy)
            );
        }
    }
}

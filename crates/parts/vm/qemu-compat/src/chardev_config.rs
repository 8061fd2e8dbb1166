//! Parses the backends of character devices.

use std::ffi::OsStr;
use std::os::fd::RawFd;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};

use super::properties::Properties;
use crate::os_text;

/// The backend of a character device, and its optional log file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChardevConfig {
    pub(crate) to: Backend,
    pub(crate) log: Option<PathBuf>,
    /// `mux=on` or `mon:`: Ctrl-A is an escape key.
    pub(crate) is_multiplexed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Backend {
    /// Standard input and output.
    Stdio,
    /// Output only.
    File(PathBuf),
    /// `PATH.in` and `PATH.out`, or one file for both directions.
    Pipe(PathBuf),
    Socket(Socket),
    Null,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Socket {
    pub(crate) address: Address,
    pub(crate) is_server: bool,
    /// The guest starts only after a client has connected.
    pub(crate) waits: bool,
    /// `insecure=on`: a server may listen beyond loopback, although it has no credentials.
    pub(crate) is_insecure: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    Unix(PathBuf),
    Tcp(String),
    /// An inherited descriptor.
    Inherited(RawFd),
}

impl Default for ChardevConfig {
    fn default() -> Self {
        Self::for_backend(Backend::Stdio)
    }
}

impl ChardevConfig {
    pub(crate) fn for_backend(to: Backend) -> Self {
        Self {
            to,
            log: None,
            is_multiplexed: false,
        }
    }

    /// Parses `-chardev`.
    pub(crate) fn from_chardev(properties: &Properties) -> Result<Self> {
        let path = || properties.path("path").context("it needs a path");
        let to = match &*properties.first {
            "stdio" => Backend::Stdio,
            "file" => Backend::File(path()?.into()),
            "pipe" => Backend::Pipe(path()?.into()),
            "socket" => {
                let address = match (properties.path("path"), properties.get("port")) {
                    (Some(path), _) => Address::Unix(path.into()),
                    (None, Some(port)) => {
                        let host = properties.get("host").unwrap_or_default();
                        Address::Tcp(format!("{host}:{port}"))
                    }
                    (None, None) => {
                        let number = properties.get("fd");
                        Address::parse_inherited_fd(
                            number.context("it needs a path, a port or an fd")?,
                        )?
                    }
                };
                Backend::Socket(Socket::new(address, properties))
            }
            "null" => Backend::Null,
            other => {
                bail!("chardev {other} is not supported: use stdio, file, pipe, socket or null")
            }
        };
        Ok(Self {
            to,
            log: properties.path("logfile").map(PathBuf::from),
            is_multiplexed: properties.is_on("mux", false),
        })
    }

    /// Parses the inline syntax of `-serial`, `-monitor` and `-qmp`.
    pub(crate) fn from_inline(text: &OsStr) -> Result<Self> {
        let (kind, rest) = os_text::split_once(text, b':').unwrap_or_else(|| (text, "".as_ref()));
        let socket = |address: fn(&Properties) -> Address| {
            let properties = Properties::new(rest);
            Backend::Socket(Socket::new(address(&properties), &properties))
        };
        let to = match &*kind.to_string_lossy() {
            "mon" => {
                let is_multiplexed = true;
                return Self::from_inline(rest).map(|inner| Self {
                    is_multiplexed,
                    ..inner
                });
            }
            "stdio" => Backend::Stdio,
            // Treat `vc` like `null`, because it would need a graphical window.
            "none" | "null" | "vc" => Backend::Null,
            "file" => Backend::File(rest.into()),
            "pipe" => Backend::Pipe(rest.into()),
            "unix" => socket(|properties| Address::Unix(properties.first_path().into())),
            "tcp" => socket(|properties| Address::Tcp(properties.first.clone())),
            _ => bail!("expected stdio, file:, pipe:, unix:, tcp:, null or none"),
        };
        Ok(Self::for_backend(to))
    }
}

impl Address {
    pub(crate) fn parse_inherited_fd(number: &str) -> Result<Self> {
        let parsed = number.parse().ok().filter(|number| *number >= 0);
        let parsed = parsed.with_context(|| format!("{number} is not a file descriptor"))?;
        Ok(Self::Inherited(parsed))
    }
}

impl Socket {
    fn new(address: Address, properties: &Properties) -> Self {
        let is_server = properties.is_on("server", false);
        Self {
            address,
            is_server,
            // `nowait` is the legacy spelling of `wait=off`.
            waits: is_server
                && properties.is_on("wait", true)
                && !properties.is_on("nowait", false),
            is_insecure: properties.is_on("insecure", false),
        }
    }
}

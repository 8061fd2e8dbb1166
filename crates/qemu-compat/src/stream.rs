//! Where a line of the guest's leads on the host: QEMU's character devices.

use std::ffi::OsStr;
use std::os::fd::RawFd;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};

use super::pairs::Pairs;
use crate::os_text;

/// A line's end on the host, with a copy of what the guest says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stream {
    pub(crate) to: To,
    pub(crate) log: Option<PathBuf>,
    /// Ctrl-A begins a command to this program.
    pub(crate) has_commands: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum To {
    /// Standard input and output.
    Standard,
    /// What the guest says, and nothing comes back.
    File(PathBuf),
    /// Two pipes, `PATH.in` and `PATH.out`, or one file for both ways.
    Pipe(PathBuf),
    Socket(Socket),
    Nowhere,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Socket {
    pub(crate) address: Address,
    pub(crate) listens: bool,
    /// The guest starts when somebody has come.
    pub(crate) waits: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    Unix(PathBuf),
    Tcp(String),
    /// A socket that this program was started with.
    Inherited(RawFd),
}

impl Default for Stream {
    fn default() -> Self {
        Self::to(To::Standard)
    }
}

impl Stream {
    pub(crate) fn to(to: To) -> Self {
        Self {
            to,
            log: None,
            has_commands: false,
        }
    }

    /// What `-chardev` says.
    pub(crate) fn of_chardev(pairs: &Pairs) -> Result<Self> {
        let path = || pairs.path("path").context("it needs a path");
        let to = match &*pairs.first {
            "stdio" => To::Standard,
            "file" => To::File(path()?.into()),
            "pipe" => To::Pipe(path()?.into()),
            "socket" => {
                let address = match (pairs.path("path"), pairs.get("port")) {
                    (Some(path), _) => Address::Unix(path.into()),
                    (None, Some(port)) => {
                        let host = pairs.get("host").unwrap_or_default();
                        Address::Tcp(format!("{host}:{port}"))
                    }
                    (None, None) => {
                        let number = pairs.get("fd");
                        Address::inherited(number.context("it needs a path, a port or an fd")?)?
                    }
                };
                To::Socket(Socket::new(address, pairs))
            }
            "null" => To::Nowhere,
            other => {
                bail!("there is no chardev {other} here: stdio, file, pipe, socket and null are")
            }
        };
        Ok(Self {
            to,
            log: pairs.path("logfile").map(PathBuf::from),
            has_commands: pairs.is_on("mux", false),
        })
    }

    /// What `-serial`, `-monitor` and `-qmp` say by themselves.
    pub(crate) fn of_text(text: &OsStr) -> Result<Self> {
        let (kind, rest) = os_text::split_once(text, b':').unwrap_or_else(|| (text, "".as_ref()));
        let socket = |address: fn(&Pairs) -> Address| {
            let pairs = Pairs::new(rest);
            To::Socket(Socket::new(address(&pairs), &pairs))
        };
        let to = match &*kind.to_string_lossy() {
            "mon" => {
                let has_commands = true;
                return Self::of_text(rest).map(|inner| Self {
                    has_commands,
                    ..inner
                });
            }
            "stdio" => To::Standard,
            // A virtual console is in a window, and there is none.
            "none" | "null" | "vc" => To::Nowhere,
            "file" => To::File(rest.into()),
            "pipe" => To::Pipe(rest.into()),
            "unix" => socket(|pairs| Address::Unix(pairs.first_path().into())),
            "tcp" => socket(|pairs| Address::Tcp(pairs.first.clone())),
            _ => bail!("a line leads to stdio, file:, pipe:, unix:, tcp:, null or none here"),
        };
        Ok(Self::to(to))
    }
}

impl Address {
    pub(crate) fn inherited(number: &str) -> Result<Self> {
        let parsed = number.parse().ok().filter(|number| *number >= 0);
        let parsed = parsed.with_context(|| format!("{number} is not a file descriptor"))?;
        Ok(Self::Inherited(parsed))
    }
}

impl Socket {
    fn new(address: Address, pairs: &Pairs) -> Self {
        let listens = pairs.is_on("server", false);
        Self {
            address,
            listens,
            // `nowait` is how it was written once.
            waits: listens && pairs.is_on("wait", true) && !pairs.is_on("nowait", false),
        }
    }
}

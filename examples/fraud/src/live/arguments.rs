//! Defines the command line: one subcommand per query, each with its own input format.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::savepoints::Savepoint;
use clap::{Args, Parser, Subcommand};

use super::monitor;
use super::topic::Topic;

/// Run streaming queries over log lines.
#[derive(Debug, Parser)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Question(Question),
    /// Manage the savepoints in a directory of --keep.
    #[command(subcommand)]
    Savepoint(Savepoint),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Question {
    /// Count the visitors of a website minute by minute, and how long they stay. Input: the access
    /// log of a web server.
    Visitors(Lines),
    /// Count the cars on each junction minute by minute. Input: lines with time, junction and car.
    Cars(Lines),
    /// Find the most frequent topics. Input: posts with #topics, one per line, each starting with
    /// its time.
    Trending {
        #[command(flatten)]
        lines: Lines,
        /// Count the posts of this many minutes.
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=1_000))]
        minutes: u64,
        /// List this many topics.
        #[arg(long, default_value_t = 5)]
        top: usize,
    },
    /// Find machines that are silent or exceed a limit. Input: lines with time, machine, name and
    /// value.
    Monitor {
        #[command(flatten)]
        lines: Lines,
        /// Alert when the one-minute average of the measurement NAME exceeds VALUE.
        #[arg(
            long,
            value_name = "NAME=VALUE",
            value_parser = monitor::parse_limit,
            default_value = "cpu=90"
        )]
        above: Vec<(String, f64)>,
        /// Report a machine as silent after it has sent no line for this many seconds.
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
        silent: u64,
    },
}

impl Question {
    pub(crate) fn lines(&mut self) -> &mut Lines {
        match self {
            Self::Visitors(lines)
            | Self::Cars(lines)
            | Self::Trending { lines, .. }
            | Self::Monitor { lines, .. } => lines,
        }
    }
}

/// Where lines are read from, and where answers are written.
#[derive(Clone, Debug, Args)]
pub(crate) struct Lines {
    #[command(flatten)]
    pub(crate) from: From,
    /// Keep waiting for new lines at the end of the file or Kafka topic, and follow log rotations.
    /// If the file is a compressed, rotated log such as `access.log.2.gz`, continue with the newer
    /// rotated files and then with the current log.
    #[arg(long, conflicts_with = "listen")]
    pub(crate) follow: bool,
    /// The names of the rotated files, with `*` for a date or a growing number, such as
    /// `access.log-*`. Without this, `access.log.1` is the newest.
    #[arg(long, value_name = "PATTERN", conflicts_with_all = ["listen", "kafka"])]
    pub(crate) rotated: Option<String>,
    /// Stop waiting for a Kafka partition that has had no message for this many seconds. Its later
    /// messages may be ignored.
    #[arg(long, value_name = "SECONDS", default_value_t = 30, conflicts_with_all = ["file", "listen"])]
    pub(crate) idle: u64,
    /// Lines may be out of order by this many seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    pub(crate) late: u64,
    /// Ignore lines whose time is more than this many seconds ahead of this machine's clock.
    #[arg(long, value_name = "SECONDS", default_value_t = 86_400)]
    pub(crate) ahead: u64,
    /// Write each answer exactly once to the file `answers` in this directory, and continue there
    /// when started again, even after a crash.
    #[arg(long, value_name = "FOLDER")]
    pub(crate) keep: Option<PathBuf>,
    /// With --keep: there will be no more lines, so also answer for minutes and visits that have
    /// not ended yet.
    #[arg(long, requires = "keep", conflicts_with_all = ["follow", "listen"])]
    pub(crate) complete: bool,
    /// If unread lines have been deleted, continue with the remaining lines instead of failing.
    #[arg(long, conflicts_with = "listen")]
    pub(crate) restart_when_cut: bool,
}

#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct From {
    /// Read this file, or standard input if it is `-`. A file may be compressed with gzip, xz or
    /// zstd.
    pub(crate) file: Option<PathBuf>,
    /// Read lines from clients that connect to this address, for example `nc`.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) listen: Option<SocketAddr>,
    /// Read this Kafka topic from its beginning, one line per message. Separate several brokers by
    /// commas.
    #[arg(long, value_name = "HOST:PORT/TOPIC")]
    pub(crate) kafka: Option<Topic>,
}

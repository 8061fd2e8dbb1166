//! The command line: the possible questions, and the format of the lines for each.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use example_fraud::Savepoint;

use crate::monitor;
use crate::topic::Topic;

/// Answer questions about current events.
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
        /// The limit of a value, on average over a minute.
        #[arg(long, value_name = "NAME=VALUE", value_parser = monitor::limit, default_value = "cpu=90")]
        above: Vec<(String, f64)>,
        /// A machine without a line for this many seconds is silent.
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
    /// Wait for more at the end of the file, also when it is rotated, or of the topic. After an old
    /// file of a log that was packed, such as `access.log.2.gz`, those after it are read, and the
    /// log.
    #[arg(long, conflicts_with = "listen")]
    pub(crate) follow: bool,
    /// Do not wait for a partition without a message for this many seconds: its later messages may
    /// be ignored.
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
    /// If the next lines have been deleted, continue with those that exist.
    #[arg(long, conflicts_with = "listen")]
    pub(crate) restart_when_cut: bool,
}

#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct From {
    /// Read this file, also if it is packed (gzip, xz, zstd), or standard input if it is `-`.
    pub(crate) file: Option<PathBuf>,
    /// Read lines from clients that connect to this address, for example `nc`.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) listen: Option<SocketAddr>,
    /// Read this Kafka topic from its beginning, one line per message. Separate several brokers by
    /// commas.
    #[arg(long, value_name = "HOST:PORT/TOPIC")]
    pub(crate) kafka: Option<Topic>,
}

//! The link between source and destination: its bandwidth, and the failures to simulate.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use linux_guests::output::say;
use live_migration::linux::{Channel, Stream};
use parking_lot::Mutex;
use rustix::process::{Signal, getpid, kill_process};

/// The faults that this side injects into its link. Positions are counted over all connections, in
/// the direction of the guest's memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct Faults {
    /// Bandwidth of the link in Mbit/s.
    #[arg(long, value_name = "MBIT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) bandwidth: Option<u64>,
    /// Cut the link once: after this many MiB, or during the hand-over.
    #[arg(long, value_name = Point::FORM)]
    pub(crate) cut_at: Option<Point>,
    /// Kill this process with SIGKILL: after this many MiB, or during the hand-over.
    #[arg(long, value_name = Point::FORM)]
    pub(crate) kill_at: Option<Point>,
}

/// A point during the migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Point {
    /// After this many MiB have been transferred.
    Passed(u64),
    /// During the hand-over. For the source, this is right after it has released the disks. For the
    /// destination, it is right after it has opened them. In both cases the other side has not been
    /// told yet.
    HandOver,
}

impl Point {
    pub(crate) const FORM: &str = "MIB|hand-over";
}

impl FromStr for Point {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "hand-over" => Ok(Self::HandOver),
            number => match number.parse() {
                Ok(number) => Ok(Self::Passed(number)),
                Err(_) => Err("a number, or \"hand-over\""),
            },
        }
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passed(number) => write!(f, "{number}"),
            Self::HandOver => f.write_str("hand-over"),
        }
    }
}

/// The link between source and destination. Its state persists across reconnections.
#[derive(Clone, Debug)]
pub(crate) struct Line(Arc<State>);

#[derive(Debug)]
struct State {
    faults: Faults,
    passed: AtomicU64,
    /// Time at which all data so far will have been sent.
    idle_at: Mutex<Instant>,
    /// The current connection.
    stream: Mutex<Option<Stream>>,
    is_cut: AtomicBool,
}

/// One direction of a connection.
struct Counted {
    stream: Stream,
    line: Line,
}

impl Line {
    pub(crate) fn new(faults: Faults) -> Self {
        Self(Arc::new(State {
            faults,
            passed: AtomicU64::new(0),
            idle_at: Mutex::new(Instant::now()),
            stream: Mutex::default(),
            is_cut: AtomicBool::new(false),
        }))
    }

    /// A connection that sends the guest's memory.
    pub(crate) fn sending_channel(&self, stream: Stream) -> io::Result<Channel> {
        if self.0.faults == Faults::default() {
            return Channel::over(stream);
        }
        channel(stream.clone(), stream.clone(), self.counting_stream(stream))
    }

    /// A connection that receives the guest's memory.
    pub(crate) fn receiving_channel(&self, stream: Stream) -> io::Result<Channel> {
        if self.0.faults == Faults::default() {
            return Channel::over(stream);
        }
        channel(stream.clone(), self.counting_stream(stream.clone()), stream)
    }

    /// Number of bytes transferred, if this side counts them.
    pub(crate) fn bytes_transferred(&self) -> u64 {
        self.0.passed.load(Ordering::Relaxed)
    }

    /// Marks the start of the hand-over, at which the link may be cut or this process killed.
    pub(crate) fn inject_hand_over_faults(&self) {
        let faults = &self.0.faults;
        if faults.kill_at == Some(Point::HandOver) {
            let _ = kill_process(getpid(), Signal::KILL);
        }
        if faults.cut_at == Some(Point::HandOver) && !self.0.is_cut.swap(true, Ordering::Relaxed) {
            say("the link is cut");
            if let Some(stream) = &*self.0.stream.lock() {
                // The connection may already be closed.
                let _ = stream.socket().shutdown(Shutdown::Both);
            }
        }
    }

    fn counting_stream(&self, stream: Stream) -> Counted {
        *self.0.stream.lock() = Some(stream.clone());
        Counted {
            stream,
            line: self.clone(),
        }
    }

    /// How many of `length` bytes may be sent now.
    fn sendable_bytes(&self, length: usize) -> usize {
        let faults = &self.0.faults;
        let Some(bandwidth) = faults.bandwidth else {
            return length;
        };
        let length = length.min(PIECE);
        let mut idle_at = self.0.idle_at.lock();
        let now = Instant::now();
        if let Some(wait) = idle_at.checked_duration_since(now) {
            thread::sleep(wait);
        }
        let time = Duration::from_nanos(length as u64 * 8_000 / bandwidth);
        // Let a thread that woke up late make up for the lost time, up to a limit.
        let late = now.checked_sub(LATE_MAX).unwrap_or(now);
        *idle_at = (*idle_at).max(late) + time;
        length
    }

    /// Counts `length` transferred bytes, and injects the faults that are due within them. Returns
    /// whether the link must be cut now. If a kill is due, this kills the process.
    fn count_bytes_and_inject_faults(&self, length: usize) -> bool {
        let before = self.0.passed.fetch_add(length as u64, Ordering::Relaxed);
        let passes = |point: Option<Point>| match point {
            Some(Point::Passed(mebibytes)) => {
                (before..before + length as u64).contains(&(mebibytes << 20))
            }
            _ => false,
        };
        if passes(self.0.faults.kill_at) {
            let _ = kill_process(getpid(), Signal::KILL);
        }
        let is_cut = passes(self.0.faults.cut_at);
        if is_cut {
            say("the link is cut");
        }
        is_cut
    }

    fn admit_bytes_or_cut(&self, stream: &Stream, length: usize) -> io::Result<usize> {
        if self.count_bytes_and_inject_faults(length) {
            stream.socket().shutdown(Shutdown::Both)?;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(length)
    }
}

impl Write for Counted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.line.sendable_bytes(bytes.len());
        let length = self.stream.write(&bytes[..length])?;
        self.line.admit_bytes_or_cut(&self.stream, length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

impl Read for Counted {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let length = self.stream.read(bytes)?;
        self.line.admit_bytes_or_cut(&self.stream, length)
    }
}

fn channel(
    stream: Stream,
    reader: impl Read + Send + 'static,
    writer: impl Write + Send + 'static,
) -> io::Result<Channel> {
    stream.handshake()?;
    Ok(Channel::new(reader, writer, move |how| {
        // The connection may already be closed, which is fine.
        let _ = stream.socket().shutdown(how);
    }))
}

/// The maximum delay that a rate-limited link makes up for after a late wakeup.
const LATE_MAX: Duration = Duration::from_millis(5);
/// Number of bytes sent at once over a slow link.
const PIECE: usize = 16 << 10;

//! Reads lines from all sources, and converts them to events.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use checked_unpack::Compression;
use dataflow::lines::Rotation;
use dataflow::{
    Lines as FileLines, PipedLines, Program, Record, Security, Source, Stream, TcpLines, Time,
    Timing,
};
use parking_lot::Mutex;
use tempfile::TempDir;

use super::arguments::Lines;
use super::counts::Counts;
use super::text::normalize_line;
use super::time::now;
use super::topic::Topic;

/// The source of the input lines, with counts of the parsed and the ignored lines.
pub(crate) struct Input {
    lines: Lines,
    origin: Origin,
    /// Whether event time advances with the host's clock while the input is idle.
    alone: bool,
    pub(crate) counts: Counts,
}

enum Origin {
    File(PathBuf),
    /// A compressed, rotated log file. Reading starts there and continues up to the current log.
    Old(PathBuf),
    /// Input that can be read only once: standard input, a pipe, or a compressed file.
    Pipe(Pipe),
    Socket(Socket),
    Topic(Topic),
}

type Pipe = Arc<Mutex<Option<Box<dyn Read + Send>>>>;

/// A function that parses the event of a line, and its time.
type Parse<'a, T> = &'a dyn Fn(&str) -> Option<(Time, T)>;

/// Lines received over TCP are written to a log before they are processed.
struct Socket {
    listener: Arc<TcpListener>,
    security: Security,
    log: PathBuf,
    /// The directory of this log, if it is temporary.
    _folder: Option<TempDir>,
}

impl Socket {
    fn open(address: SocketAddr, keep: Option<&PathBuf>) -> Result<Self> {
        let security = Security::from_env()?;
        security.check(address)?;
        let listener = TcpListener::bind(address).with_context(|| address.to_string())?;
        eprintln!("live: listening on {}", listener.local_addr()?);
        let (folder, path) = match keep {
            Some(folder) => (None, folder.clone()),
            None => {
                let folder = tempfile::tempdir()?;
                let path = folder.path().join("state");
                (Some(folder), path)
            }
        };
        let socket = Self {
            listener: Arc::new(listener),
            security,
            log: path.join("received"),
            _folder: folder,
        };
        open_tcp_lines(&socket.listener, &socket.log, &socket.security)
            .with_context(|| socket.log.display().to_string())?;
        Ok(socket)
    }
}

fn open_tcp_lines(listener: &TcpListener, log: &Path, security: &Security) -> io::Result<TcpLines> {
    Ok(TcpLines::new(listener.try_clone()?, log, security)?
        .plain()
        .lossy())
}

/// Opens `path` and determines how to read it: as a regular file, as a pipe that can be read only
/// once, or as a compressed, rotated log file to start following from.
fn open_path(path: &Path, follow: bool) -> Result<Origin> {
    let pipe = |from| Origin::Pipe(Arc::new(Mutex::new(Some(from))));
    if path == Path::new("-") {
        return Ok(pipe(Box::new(io::stdin())));
    }
    let there = fs::metadata(path).with_context(|| path.display().to_string())?;
    ensure!(
        !there.is_dir(),
        "{} is a folder: name one of its files",
        path.display()
    );
    let mut file = File::open(path).with_context(|| path.display().to_string())?;
    if !there.is_file() {
        return Ok(pipe(Box::new(file)));
    }
    let mut head = Vec::new();
    file.by_ref().take(6).read_to_end(&mut head)?;
    let Some(compression) = Compression::of_contents(&head) else {
        return Ok(Origin::File(path.into()));
    };
    if !follow {
        let text = compression.verified_reader(File::open(path)?);
        let text = text.with_context(|| path.display().to_string())?;
        return Ok(pipe(Box::new(text)));
    }
    ensure!(
        log_of(path).is_file(),
        "{} has no log beside it, as access.log.2.gz has access.log: follow the log itself",
        path.display()
    );
    Ok(Origin::Old(path.into()))
}

/// Returns `access.log` for `access.log.2.gz`.
fn log_of(old: &Path) -> PathBuf {
    old.with_extension("").with_extension("")
}

/// Checks timestamps for plausibility against the host's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    is_of_now: bool,
    late: Time,
}

impl Clock {
    /// Returns the latest plausible timestamp once lines have been read up to `watermark`. If the
    /// watermark is ahead of the host's clock, there is no limit, because all senders' clocks must
    /// then be ahead, for example due to another time zone.
    pub(crate) fn latest_plausible_time(self, watermark: Time) -> Time {
        let now = now().saturating_add(self.late);
        if self.is_of_now && watermark <= now {
            now
        } else {
            Time::MAX
        }
    }
}

impl Input {
    pub(crate) fn new(lines: &Lines) -> Result<Self> {
        let origin = match (&lines.from.kafka, lines.from.listen) {
            (Some(topic), _) => {
                topic.check()?;
                Origin::Topic(topic.clone())
            }
            (None, Some(address)) => Origin::Socket(Socket::open(address, lines.keep.as_ref())?),
            (None, None) => open_path(
                lines.from.file.as_deref().unwrap_or_else(|| Path::new("-")),
                lines.follow,
            )?,
        };
        Ok(Self {
            lines: lines.clone(),
            origin,
            alone: false,
            counts: Counts::default(),
        })
    }

    /// Lets event time follow the host's clock while no lines arrive, except in an old log.
    pub(crate) fn advance_time_when_idle(self) -> Self {
        Self {
            alone: true,
            ..self
        }
    }

    /// Reads the input lines, and converts them with `parse` to a stream of timestamped events.
    pub(crate) fn parse_events<T: Record>(
        &self,
        program: &Program,
        parse: impl Fn(&str) -> Option<(Time, T)> + Clone + Send + Sync + 'static,
    ) -> Result<Stream<(Time, T)>> {
        let timing = self.event_time_config(&parse)?;
        let lines = match &self.origin {
            Origin::Socket(Socket {
                listener,
                log,
                security,
                ..
            }) => {
                let listener = listener.clone();
                let log = log.clone();
                let security = security.clone();
                program.source("lines", 1, 256, move |_| {
                    open_tcp_lines(&listener, &log, &security)
                        .expect("this was possible a moment ago")
                })
            }
            Origin::Topic(topic) => topic.add_source(program, &self.lines),
            Origin::Pipe(from) => {
                let from = from.clone();
                program.source("lines", 1, 256, move |_| {
                    let from = from.lock().take();
                    PipedLines::new(from.unwrap_or_else(|| Box::new(io::empty()))).lossy()
                })
            }
            Origin::File(path) => {
                let (path, lines) = (path.clone(), self.lines.clone());
                program.source("lines", 1, 256, move |_| open_file_lines(&path, &lines))
            }
            Origin::Old(path) => {
                let (path, lines) = (path.clone(), self.lines.clone());
                program.source("lines", 1, 256, move |_| {
                    open_file_lines(&log_of(&path), &lines).starting_at(&path)
                })
            }
        };
        let counts = self.counts.clone();
        let events = lines.flat_map(move |line, events| {
            let line = normalize_line(&line);
            let event = parse(&line);
            if !line.is_empty() {
                counts.count_line(&line, event.is_some());
            }
            events.extend(event);
        });
        Ok(events.timed(|(time, _)| *time, timing))
    }

    /// Returns the [`Clock`] for this input. It imposes no limit if the input is a file that is not
    /// being followed and starts with future-dated events.
    pub(crate) fn reference_clock<T>(&self, parse: Parse<'_, T>) -> Result<Clock> {
        let is_of_now = match &self.origin {
            Origin::File(path) if !self.is_live_input() => {
                !starts_with_future_events(path, parse, self.lines.ahead * SECOND)?
            }
            _ => true,
        };
        let late = self.lines.late * SECOND;
        Ok(Clock { is_of_now, late })
    }

    /// Returns whether the lines are read as they are written.
    fn is_live_input(&self) -> bool {
        self.lines.follow || self.lines.from.listen.is_some()
    }

    fn event_time_config<T: Record>(&self, parse: Parse<'_, T>) -> Result<Timing> {
        let (lines, is_live) = (&self.lines, self.is_live_input());
        let mut timing = Timing::new(lines.late * SECOND)
            .confirm_jumps(SECOND, OTHER_ZONE_SPAN)
            .count(&self.counts.left_out);
        if self.reference_clock(parse)?.is_of_now {
            timing = timing.clock(now, lines.ahead * SECOND);
        }
        if is_live && self.alone {
            timing = timing.advance_when_idle(SECOND);
        } else if self.alone {
            timing = timing.advance_when_recent(SECOND, RECENT);
        }
        if matches!(self.origin, Origin::Topic(_)) {
            // Set an idle timeout, so that a partition without new messages does not delay the
            // answers for the others.
            timing = timing.idle_after(lines.idle * SECOND);
        }
        Ok(timing)
    }
}

fn open_file_lines(path: &Path, lines: &Lines) -> FileLines {
    let file = if lines.follow {
        FileLines::follow(path)
    } else if lines.keep.is_some() && !lines.complete {
        FileLines::available_now(path)
    } else if lines.keep.is_some() {
        FileLines::complete(path)
    } else {
        FileLines::of(path)
    };
    let mut file = file.lossy();
    if let Some(pattern) = &lines.rotated {
        file = file.rotated_as(Rotation::CountsUp(pattern.clone()));
    }
    if lines.restart_when_cut {
        file.restart_on_truncation().skip_missing_files()
    } else {
        file
    }
}

/// Returns whether most of the first events in a file are dated in the future, as in the output of
/// a simulation. The host's clock then cannot be used to check individual events.
fn starts_with_future_events<T>(path: &Path, parse: Parse<'_, T>, allowed: Time) -> Result<bool> {
    let mut lines = Vec::new();
    let read = FileLines::of(path).lossy().read(&mut lines, SAMPLE);
    read.with_context(|| path.display().to_string())?;
    let last = now().saturating_add(allowed);
    let times = lines.iter().filter_map(|line| parse(&normalize_line(line)));
    let (ahead, others): (Vec<_>, Vec<_>) = times.partition(|(time, _)| *time > last);
    Ok(ahead.len() > others.len())
}

const SAMPLE: usize = 256;
const SECOND: Time = 1_000;
/// If all lines are ahead of the host's clock for this long, they are assumed to come from another
/// time zone.
const OTHER_ZONE_SPAN: Time = 300 * SECOND;
/// The maximum age of a live log's last line. An older log is being replayed, so its end does not
/// mean that machines are silent.
const RECENT: Time = 86_400 * SECOND;

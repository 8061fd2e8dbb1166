//! Finds oopses, warnings and similar reports in a sequence of kernel messages. It does no I/O.

use std::fmt;

/// A line of the kernel's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Message {
    /// Zero for a console line without a timestamp.
    pub(super) time_us: u64,
    /// The facility and the level. The console shows neither.
    pub(super) priority: Option<u16>,
    pub(super) text: String,
}

/// The kinds of reports, from the least to the most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Warning,
    Locking,
    HungTask,
    Lockup,
    Bug,
    Sanitizer,
    Oops,
    Panic,
}

#[derive(Debug)]
pub(super) struct Report {
    pub(super) kind: Kind,
    pub(super) messages: Vec<Message>,
    /// The heading alone shows that this is a report.
    is_certain: bool,
    has_trace: bool,
    /// The stack trace has ended. Most kinds of reports have no line that marks their own end.
    may_be_complete: bool,
}

#[derive(Debug, Default)]
pub(super) struct Classifier {
    open: Option<Report>,
    /// The last error and the ruler below it, which may explain a report that follows.
    preamble: Vec<Message>,
    complete: Vec<Report>,
}

impl Classifier {
    pub(super) fn push(&mut self, message: Message) {
        if message.priority.is_some_and(|priority| priority >= USER) {
            return;
        }
        let heading = Kind::of_heading(&message.text);
        if self
            .open
            .as_ref()
            .is_some_and(|open| !open.continues_with(&message, heading))
        {
            self.flush();
        }
        let mut preamble = std::mem::take(&mut self.preamble);
        preamble.retain(|line| message.follows(line, PAUSE_US));
        if let Some(kind) = heading {
            let report = self.open.get_or_insert_with(|| Report {
                kind,
                messages: std::mem::take(&mut preamble),
                is_certain: false,
                has_trace: false,
                may_be_complete: false,
            });
            report.kind = report.kind.max(kind);
            // Drivers begin mere advice with "WARNING:", and any process can write to the console.
            report.is_certain |=
                kind == Kind::Lockup || kind > Kind::Warning && message.priority.is_some();
        }
        match &mut self.open {
            Some(report) => report.add(message),
            None if message.text.starts_with(RULER) => {
                self.preamble
                    .extend(preamble.pop().into_iter().chain([message]));
            }
            None if message.priority.is_some_and(|priority| priority <= ERROR) => {
                self.preamble.push(message);
            }
            None => {}
        }
    }

    /// Ends the current report, because no more messages are expected.
    pub(super) fn flush(&mut self) {
        let report = self.open.take();
        self.complete
            .extend(report.filter(|report| report.is_certain || report.has_trace));
    }

    pub(super) fn take_reports(&mut self) -> Vec<Report> {
        std::mem::take(&mut self.complete)
    }
}

impl Report {
    fn continues_with(&self, message: &Message, heading: Option<Kind>) -> bool {
        let Some(last) = self.messages.last() else {
            return true;
        };
        let is_closed = match self.kind {
            // An oops repeats its registers after the end marker.
            Kind::Oops | Kind::Panic => false,
            Kind::Sanitizer if self.has_trace && last.text.starts_with(RULER) => true,
            _ => last.text.starts_with(END),
        };
        // One report can have several headings, such as "BUG: ..." and then "Oops: ...".
        let is_next = heading.is_some_and(|kind| {
            let is_introduced = self.messages.iter().take(2).any(|line| line.text == CUT);
            self.has_trace || !is_introduced && kind != Kind::Oops
        });
        let pause = if self.may_be_complete {
            PAUSE_US
        } else {
            STALL_US
        };
        !is_closed && !is_next && message.follows(last, pause) && self.messages.len() < LINES_MAX
    }

    fn add(&mut self, message: Message) {
        let starts = |prefix| message.text.trim_start().starts_with(prefix);
        self.has_trace |= ["Call Trace:", "RIP: ", "CPU: "].into_iter().any(starts);
        self.may_be_complete |= match self.kind {
            Kind::Warning | Kind::Oops => starts(END),
            Kind::Sanitizer | Kind::Panic => false,
            _ => starts("</TASK>"),
        };
        self.messages.push(message);
    }
}

impl Kind {
    fn of_heading(text: &str) -> Option<Self> {
        let text = ["watchdog: ", "NMI watchdog: ", "rcu: ", "[ "]
            .iter()
            .find_map(|prefix| text.strip_prefix(prefix))
            .unwrap_or(text);
        if is_oops_heading(text) {
            return Some(Self::Oops);
        }
        if text.contains("Watchdog detected hard LOCKUP") {
            return Some(Self::Lockup);
        }
        let mut headings = HEADINGS.into_iter();
        headings.find_map(|(prefix, kind)| text.starts_with(prefix).then_some(kind))
    }

    /// The kinds that have set these flags (`admin-guide/tainted-kernels.rst`).
    pub(super) fn of_taint(flags: u64) -> impl Iterator<Item = Self> {
        let bits = [
            (7, Self::Oops),
            (5, Self::Bug),
            (14, Self::Lockup),
            (9, Self::Warning),
        ];
        bits.into_iter()
            .filter_map(move |(bit, kind)| (flags >> bit & 1 != 0).then_some(kind))
    }
}

/// Whether the text has an error code and a count, as in `invalid opcode: 0000 [#1] SMP`.
fn is_oops_heading(text: &str) -> bool {
    let numbers = || {
        let (cause, rest) = text.split_once(" [#")?;
        let code = cause
            .rsplit_once(": ")
            .filter(|(_, code)| code.len() == 4)?
            .1;
        u16::from_str_radix(code, 16)
            .and(rest.split_once(']')?.0.parse::<u32>())
            .ok()
    };
    numbers().is_some()
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Warning => "a warning",
            Self::Locking => "a locking error",
            Self::HungTask => "a hung task",
            Self::Lockup => "a lockup",
            Self::Bug => "a failed check",
            Self::Sanitizer => "a sanitizer's finding",
            Self::Oops => "an oops",
            Self::Panic => "a panic",
        })
    }
}

impl Message {
    /// Parses `PRIORITY,SEQUENCE,TIME,FLAGS;TEXT`, and returns the sequence number and the lines.
    pub(super) fn from_record(record: &str) -> Option<(u64, Vec<Self>)> {
        let (fields, text) = record.split_once(';')?;
        let mut fields = fields.split(',');
        let priority = Some(fields.next()?.parse().ok()?);
        let (sequence, time_us) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        let lines = text.split("\\x0a").map(|line| Self {
            time_us,
            priority,
            text: printable(&unescape(line)),
        });
        Some((sequence, lines.collect()))
    }

    /// Parses `[SECONDS][CALLER] TEXT`, in which both prefixes are optional.
    pub(super) fn from_console(line: &[u8]) -> Self {
        let line = printable(line);
        let timed = || {
            let (time, mut rest) = line.strip_prefix('[')?.split_once(']')?;
            if rest.starts_with('[') {
                rest = rest.split_once(']')?.1;
            }
            let time_us = time.trim_start().replacen('.', "", 1).parse().ok()?;
            Some((time_us, rest.strip_prefix(' ').unwrap_or(rest)))
        };
        let (time_us, text) = timed().unwrap_or((0, &line));
        Self {
            time_us,
            priority: None,
            text: text.to_owned(),
        }
    }

    fn follows(&self, earlier: &Self, within_us: u64) -> bool {
        self.time_us.saturating_sub(earlier.time_us) <= within_us
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seconds, fraction) = (self.time_us / 1_000_000, self.time_us % 1_000_000);
        write!(f, "[{seconds:5}.{fraction:06}] {}", self.text)
    }
}

/// Decodes the `\xNN` escapes of `/dev/kmsg`.
fn unescape(text: &str) -> Vec<u8> {
    let mut parts = text.split("\\x");
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).unwrap_or(("", part));
        bytes.extend(u8::from_str_radix(digits, 16));
        bytes.extend(rest.bytes());
    }
    bytes
}

fn printable(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace(|sign: char| sign.is_control() && sign != '\t', "")
}

/// The beginnings of reports. The first match counts.
const HEADINGS: [(&str, Kind); 21] = [
    ("Kernel panic - ", Kind::Panic),
    ("BUG: KASAN: ", Kind::Sanitizer),
    ("BUG: KCSAN: ", Kind::Sanitizer),
    ("BUG: KFENCE: ", Kind::Sanitizer),
    ("BUG: KMSAN: ", Kind::Sanitizer),
    ("UBSAN: ", Kind::Sanitizer),
    ("BUG: soft lockup", Kind::Lockup),
    ("BUG: workqueue lockup", Kind::Lockup),
    ("INFO: rcu_", Kind::Lockup),
    ("INFO: task ", Kind::HungTask),
    ("BUG: Invalid wait context", Kind::Locking),
    ("INFO: trying to register non-static key", Kind::Locking),
    ("WARNING: possible circular locking", Kind::Locking),
    ("WARNING: possible recursive locking", Kind::Locking),
    ("WARNING: possible irq lock inversion", Kind::Locking),
    ("WARNING: inconsistent lock state", Kind::Locking),
    ("kernel BUG at ", Kind::Bug),
    ("BUG: ", Kind::Bug),
    ("BUG ", Kind::Bug),
    ("WARNING: ", Kind::Warning),
    (CUT, Kind::Warning),
];
const CUT: &str = "------------[ cut here ]------------";
const END: &str = "---[ end trace ";
const RULER: &str = "================";
/// The priority of `KERN_ERR`.
const ERROR: u16 = 3;
/// The lowest priority value that a process can write to `/dev/kmsg`.
const USER: u16 = 8;
/// A pause that separates unrelated messages.
const PAUSE_US: u64 = 250_000;
/// The longest pause within an incomplete report. Guest time passes while the host is busy.
const STALL_US: u64 = 5_000_000;
const LINES_MAX: usize = 4000;

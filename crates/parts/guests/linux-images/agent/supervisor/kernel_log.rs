//! Sends the kernel's log to the host. A reader of `/dev/kmsg` has its own position, so neither
//! `dmesg -c` nor the console's log level affects it.

use super::ports::{self, Ports};
use crate::linux::*;

const RECORD_MAX: usize = 8 << 10;
/// The most records that are read at once, so that a flood cannot stall the command's streams.
const BATCH_MAX: usize = 4096;
/// How many records are sent after a warning, because some stack traces have a lower level.
const CONTEXT: u32 = 500;
/// The priority of `KERN_WARNING`.
const WARNING: u64 = 4;
/// The lowest priority value that a process can write. Linux reserves facility 0 for itself.
const USER: u64 = 8;
/// Messages that explain a command's failure, and their lines on the control port.
const CAUSES: [(&[u8], &str); 2] = [
    (b"trap invalid opcode", "illegal"),
    (b"__vm_enough_memory:", "refused"),
];

#[derive(Clone, Copy, PartialEq)]
enum Relay {
    Nothing,
    Reports,
    All,
}

pub struct KernelLog {
    /// Negative if the kernel lacks `CONFIG_PRINTK`.
    records: Fd,
    taint: Fd,
    buffer: &'static mut [u8],
    relay: Relay,
    context_left: u32,
    has_boot_report: bool,
    is_console_quiet: bool,
}

impl KernelLog {
    /// Opens the log, and reads past the boot's messages.
    pub fn open() -> Result<Self> {
        let open = |path| syscall!(OPENAT, AT_FDCWD, path, O_NONBLOCK | O_CLOEXEC).unwrap_or(-1);
        let levels = read(AT_FDCWD, format_args!("/proc/sys/kernel/printk"));
        let mut log = Self {
            records: open(c"/dev/kmsg"),
            taint: open(c"/proc/sys/kernel/tainted"),
            buffer: allocate(RECORD_MAX)?,
            relay: Relay::Nothing,
            context_left: 0,
            has_boot_report: false,
            is_console_quiet: levels.is_ok_and(|text| matches!(text.as_bytes(), [b'3' | b'4', ..])),
        };
        while let Ok(record) = read_record(log.records, log.buffer) {
            log.has_boot_report |= record.ends_with(b"Call Trace:\n") || contains(record, b";BUG");
        }
        Ok(log)
    }

    /// Starts to send records. This process does not run during a panic or lockup, so the console
    /// is made to carry the same messages.
    pub fn relay(&mut self, is_whole: bool) -> Result<()> {
        self.relay = if is_whole { Relay::All } else { Relay::Reports };
        if is_whole || self.has_boot_report {
            syscall!(LSEEK, self.records, 0)?;
        }
        if is_whole {
            let _ = super::append(c"/sys/module/printk/parameters/ignore_loglevel", 0, b"1");
        } else if self.is_console_quiet {
            syscall!(SYSLOG, SYSLOG_ACTION_CONSOLE_LEVEL, 0, WARNING as i64 + 1)?;
        }
        Ok(())
    }

    pub fn awaited(&self) -> [i32; 2] {
        [self.records as i32, POLLIN]
    }

    /// Sends the new records, and waits until the host has them. They thus arrive before any later
    /// output of the command, at which the host may end the run. Returns whether none is left.
    pub fn copy(&mut self, ports: &Ports) -> bool {
        let mut is_at_end = false;
        let is_relayed = self.relay != Relay::Nothing;
        let (mut last_time, mut follows_gap, mut has_gap) = (None, false, false);
        for _ in 0..BATCH_MAX {
            let record = match read_record(self.records, self.buffer) {
                Ok(record) => record,
                Err(EPIPE) => {
                    (follows_gap, has_gap) = (true, true);
                    continue;
                }
                Err(error) => {
                    is_at_end = error == EAGAIN;
                    break;
                }
            };
            for (_, cause) in CAUSES.iter().filter(|(text, _)| contains(record, text)) {
                ports.report(format_args!("{cause}"));
            }
            let (true, Some(priority), Some(time)) =
                (is_relayed, field(record, 0), field(record, 2))
            else {
                continue;
            };
            if core::mem::take(&mut follows_gap) {
                ports.report(format_args!("kernel read {}", last_time.unwrap_or(0)));
                ports.report(format_args!("kernel lost {time}"));
            }
            last_time = Some(time);
            if priority <= WARNING {
                self.context_left = CONTEXT;
            }
            if self.relay == Relay::All || priority < USER && self.context_left > 0 {
                self.context_left = self.context_left.saturating_sub(1);
                let _ = write_all(ports.control, b"kernel record ");
                let _ = write_all(ports.control, record);
            }
        }
        if let Some(time) = last_time {
            ports.report(format_args!("kernel read {time}"));
            if has_gap {
                self.report_taint(ports, "tainted");
            }
            ports::drain(ports.control);
        }
        is_at_end
    }

    /// Sends the remaining records, and the taint flags, which outlast overwritten records.
    pub fn flush(&mut self, ports: &Ports) {
        if self.relay != Relay::Nothing {
            let is_at_end = self.copy(ports);
            self.report_taint(ports, if is_at_end { "end" } else { "tainted" });
        }
    }

    /// Reports a process that has survived SIGKILL, unless it is merely slow to exit. Linux would
    /// report it only after two minutes.
    pub fn report_if_stuck(&self, pid: i64, ports: &Ports) {
        let file = |name| read(AT_FDCWD, format_args!("/proc/{pid}/{name}"));
        if self.relay != Relay::Nothing
            && let Ok(stat) = file("stat")
            && let Some((process, _)) = stat.as_str().rsplit_once(") D ")
        {
            let function = file("wchan");
            let function = function.as_ref().map_or("?", Text::as_str);
            let process = process.escape_default();
            ports.report(format_args!("kernel stuck {process}) in {function}"));
        }
    }

    fn report_taint(&self, ports: &Ports, word: &str) {
        if let Ok(flags) = Text::filled(|text| syscall!(PREAD64, self.taint, text, 32, 0)) {
            ports.report(format_args!("kernel {word} {}", flags.as_str().trim_end()));
        }
    }
}

/// Reads a record's first line. Further lines only name its device.
fn read_record(log: Fd, buffer: &mut [u8]) -> Result<&[u8]> {
    let length = syscall!(READ, log, &mut *buffer, RECORD_MAX as i64)? as usize;
    let mut lines = buffer[..length].split_inclusive(|&byte| byte == b'\n');
    lines.next().ok_or(EINVAL)
}

fn field(record: &[u8], index: usize) -> Option<u64> {
    let digits = record.split(|&byte| byte == b',').nth(index)?;
    str::from_utf8(digits).ok()?.parse().ok()
}

fn contains(record: &[u8], text: &[u8]) -> bool {
    record.windows(text.len()).any(|part| part.iter().eq(text))
}

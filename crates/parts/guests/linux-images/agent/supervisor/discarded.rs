//! Reports the files that the command has changed in the guest's memory.

use core::fmt::{self, Display, Write};

use super::ports::Ports;
use super::steps::Fields;
use crate::linux::*;

const DT_REG: u8 = 8;
const REPORTS_MAX: usize = 256;
/// Keeps one full directory from using up all reports.
const REPORTS_PER_DIRECTORY_MAX: usize = 32;
/// Longer paths are cut, so that they fit a [`Text`] even if each byte is escaped.
const LENGTH_MAX: usize = 320;

struct Walk<'a> {
    ports: &'a Ports,
    /// The host's root. Without it, only the names at the top are reported.
    host: Result<Fd>,
    /// NUL-separated paths that the setup has created. A final slash includes the contents.
    own: &'a [u8],
    path: [u8; LENGTH_MAX + 1],
    reports: usize,
}

/// Executes [`REPORT_DISCARDED`](crate::plan::REPORT_DISCARDED).
pub fn report(ports: &Ports, mut fields: Fields<'_>) -> Result<()> {
    let mut walk = Walk {
        ports,
        host: syscall!(OPENAT, AT_FDCWD, fields.path(), O_PATH),
        own: fields.bytes(),
        path: [0; LENGTH_MAX + 1],
        reports: 0,
    };
    walk.visit(syscall!(OPENAT, AT_FDCWD, fields.path())?, 0);
    Ok(())
}

/// Executes [`REPORT_FILES_IN_DEV`](crate::plan::REPORT_FILES_IN_DEV).
pub fn report_files_in_dev(ports: &Ports) -> Result<()> {
    let (directory, mut reports) = (syscall!(OPENAT, AT_FDCWD, c"/dev")?, 0);
    for_each_entry(directory, |name, kind| {
        if kind == DT_REG && reports < REPORTS_PER_DIRECTORY_MAX {
            ports.report(format_args!("discarded /dev/{}", Escaped(name)));
            reports += 1;
        }
    });
    close(directory);
    Ok(())
}

impl Walk<'_> {
    /// Visits and closes `directory`, whose path is the first `length` bytes of `self.path`.
    fn visit(&mut self, directory: Fd, length: usize) {
        let mut reports = 0;
        for_each_name(directory, |name| {
            // Python writes these wherever it imports from.
            if self.reports >= REPORTS_MAX || name == b"__pycache__" {
                return;
            }
            let end = LENGTH_MAX.min(length + 1 + name.len());
            self.path[length] = b'/';
            self.path[length + 1..end].copy_from_slice(&name[..end - length - 1]);
            self.path[end] = 0;
            if (end == LENGTH_MAX || self.visit_entry(directory, length + 1, end))
                && reports < REPORTS_PER_DIRECTORY_MAX
            {
                let path = Escaped(&self.path[usize::from(self.host.is_err())..end]);
                let cut = if end == LENGTH_MAX { "..." } else { "" };
                self.ports.report(format_args!("discarded {path}{cut}"));
                reports += 1;
                self.reports += 1;
            }
        });
        close(directory);
    }

    /// Returns whether the entry named `self.path[start..end]` is itself a change. A directory that
    /// existed before the command is searched for changes.
    fn visit_entry(&mut self, directory: Fd, start: usize, end: usize) -> bool {
        let mut is_own = false;
        for own in self.own.split(|&byte| byte == 0) {
            match own.strip_prefix(&self.path[..end]) {
                Some(b"/") => return false,
                Some([] | [b'/', ..]) => is_own = true,
                _ => {}
            }
        }
        let name = &self.path[start..];
        let Ok(inner) = syscall!(OPENAT, directory, name, O_DIRECTORY | O_NOFOLLOW) else {
            return !is_own;
        };
        let is_changed = match is_own {
            true => Ok(false),
            false => (self
                .host
                .and_then(|host| mode_and_owner(host, &self.path[1..])))
            .map(|old| Ok(old) != mode_and_owner(directory, name)),
        };
        match is_changed {
            Ok(_) => self.visit(inner, end),
            Err(_) => close(inner),
        }
        is_changed.unwrap_or(true)
    }
}

/// `path` must contain a NUL.
fn mode_and_owner(directory: Fd, path: &[u8]) -> Result<[u32; 3]> {
    let mut stat = [0_u32; 36];
    syscall!(NEWFSTATAT, directory, path, &mut stat, AT_SYMLINK_NOFOLLOW)?;
    Ok([stat[6], stat[7], stat[8]])
}

/// Percent-encodes a path, so that it cannot break the line-based protocol.
struct Escaped<'a>(&'a [u8]);

impl Display for Escaped<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|&byte| match byte {
            b'!'..=b'~' if byte != b'%' => out.write_char(byte.into()),
            _ => write!(out, "%{byte:02x}"),
        })
    }
}

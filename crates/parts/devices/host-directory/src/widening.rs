//! Temporarily adds missing owner permissions to a file ("widens" its mode) for one system call.
//!
//! Linux has no compare-and-set for file modes, so restoring the mode can undo another process's
//! concurrent `chmod`. This module uses inotify to detect that case.

use std::fs::File;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::OnceLock;

use parking_lot::Mutex;
use rustix::fs::Statx;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Result;

use crate::host;
use crate::overrides::SET_ID;

#[derive(Debug, Default)]
pub(crate) struct Widening {
    /// A pool of inotify instances, one for each file that is widened concurrently. They are
    /// reused, because closing one takes milliseconds.
    idle: Mutex<Vec<OwnedFd>>,
    /// The path of the first file on which restoring the mode may have undone another process's
    /// `chmod`.
    pub(crate) contended: OnceLock<PathBuf>,
}

/// Counts the changes of one file's attributes.
struct Watch {
    inotify: OwnedFd,
    /// A watch on the parent directory. Its events are interleaved with the file's events, which
    /// keeps inotify from merging consecutive ones.
    parent: Option<i32>,
    file: Option<i32>,
}

impl Watch {
    fn add_path(&self, path: impl rustix::path::Arg) -> Option<i32> {
        inotify::add_watch(&self.inotify, path, WatchFlags::ATTRIB).ok()
    }

    fn finish(&self) -> usize {
        for descriptor in [self.file, self.parent].into_iter().flatten() {
            // Ignore errors, because the kernel has already removed the watch if the file was
            // deleted.
            let _ = inotify::remove_watch(&self.inotify, descriptor);
        }
        let (mut buffer, mut count) = ([MaybeUninit::uninit(); 1024], 0);
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        while let Ok(event) = events.next() {
            let is_own = Some(event.wd()) == self.file && event.file_name().is_none();
            count += usize::from(is_own && event.events().contains(ReadFlags::ATTRIB));
        }
        count
    }
}

impl Widening {
    /// Adds the missing owner permissions to `files`, runs `call`, and restores the modes.
    /// `sets_attributes` must be `true` if a successful `call` causes an `IN_ATTRIB` event.
    pub(crate) fn run<T>(
        &self,
        files: &[&File],
        sets_attributes: bool,
        call: &dyn Fn() -> Result<T>,
    ) -> Result<T> {
        let Some((&file, others)) = files.split_first() else {
            return call();
        };
        let call = || self.run(others, sets_attributes, call);
        let idle = || self.idle.lock();
        let path = host::location(file).unwrap_or_default();
        let inotify = idle()
            .pop()
            .or_else(|| inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok());
        let mut watch = inotify.map(|inotify| Watch {
            inotify,
            parent: None,
            file: None,
        });
        if let Some(watch) = &mut watch {
            watch.parent = path.parent().and_then(|parent| watch.add_path(parent));
            watch.file = watch.add_path(host::proc_path(file));
        }
        let old = host::status(file).ok().filter(|old| {
            widened_mode(old) != host::mode(old) && host::set_mode(file, widened_mode(old)).is_ok()
        });
        let mut own_changes = 2;
        // inotify needs read permission, so adding the watch may have failed above. Retry now that
        // the mode is widened.
        if let Some(watch) = watch.as_mut().filter(|watch| watch.file.is_none()) {
            (watch.file, own_changes) = (watch.add_path(host::proc_path(file)), 1);
        }
        let mut result = call();
        own_changes += usize::from(sets_attributes && result.is_ok());
        if let Some(old) = &old {
            let now = host::status(file).unwrap_or(*old);
            own_changes += usize::from(now.stx_nlink < old.stx_nlink);
            // Restore the old mode only if no other process has changed the mode meanwhile. Ignore
            // the set-ID bits in the comparison, because the kernel itself may clear them.
            if (host::mode(&now) ^ widened_mode(old)) & !SET_ID == 0 {
                result = host::set_mode(file, host::mode(old)).and(result);
            }
        }
        if let Some(watch) = watch {
            if watch.finish() > own_changes && old.is_some() {
                self.contended.get_or_init(|| path);
            }
            idle().push(watch.inotify);
        }
        result
    }
}

fn widened_mode(status: &Statx) -> u32 {
    host::mode(status)
        | if host::kind(status).is_dir() {
            0o700
        } else {
            0o600
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_chmod_is_preserved_or_reported_while_permissions_are_raised() {
        let (named, widening) = (tempfile::NamedTempFile::new().unwrap(), Widening::default());
        let file = named.as_file();
        let mode = || host::status(file).map(|status| host::mode(&status));
        host::set_mode(file, 0o444).unwrap();
        assert_eq!(widening.run(&[file], false, &mode), Ok(0o644));
        assert_eq!(mode(), Ok(0o444));
        for (new, is_reported) in [(0o400, false), (0o600, true)] {
            widening
                .run(&[file], false, &|| host::set_mode(file, new))
                .unwrap();
            assert_eq!(
                (mode(), widening.contended.get().is_some()),
                (Ok(0o400), is_reported)
            );
        }
    }
}

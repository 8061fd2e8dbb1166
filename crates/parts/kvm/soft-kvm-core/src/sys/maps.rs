//! The mappings of a process, from its `maps` or `smaps` in `/proc`.

use std::ffi::c_int;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

/// The protection of ordinary memory.
pub const READ_WRITE: c_int = libc::PROT_READ | libc::PROT_WRITE;

/// One mapping, or a part of it. Only `smaps` has its flags and page counts.
#[derive(Debug, Default)]
pub struct Mapping {
    /// The addresses.
    pub range: Range<u64>,
    /// The `PROT_*` bits.
    pub protection: c_int,
    /// Whether the mapping is `MAP_SHARED`.
    pub is_shared: bool,
    /// The file offset of the first address.
    pub offset: u64,
    /// The file's path, or a label such as `[heap]`.
    pub name: String,
    /// Whether any page is in RAM.
    pub is_resident: bool,
    /// Whether any page is in swap.
    pub is_swapped: bool,
    device: u64,
    inode: u64,
    has_protection_key: bool,
    flags: String,
}

/// Reads the mappings in `path`, clipped to `range`. No two overlap. `smaps` is slow, because the
/// kernel walks the page tables.
pub fn read(path: &str, range: &Range<u64>) -> io::Result<Vec<Mapping>> {
    let mappings = parse(&mut BufReader::new(File::open(path)?), range.end)?;
    Ok(clip(mappings, range))
}

/// Keeps the first entry for each address in `range`. The kernel lists a mapping a second time if
/// another thread merges it with the next one during the read.
fn clip(mut mappings: Vec<Mapping>, range: &Range<u64>) -> Vec<Mapping> {
    let mut next = range.start;
    mappings.retain_mut(|mapping| {
        let skipped = next.saturating_sub(mapping.range.start);
        mapping.offset = mapping.offset.wrapping_add(skipped);
        mapping.range = mapping.range.start + skipped..mapping.range.end.min(range.end);
        next = next.max(mapping.range.end);
        !mapping.range.is_empty()
    });
    mappings
}

/// Parses the mappings that start below `end`.
fn parse(text: &mut dyn BufRead, end: u64) -> io::Result<Vec<Mapping>> {
    let mut mappings: Vec<Mapping> = Vec::new();
    for line in text.split(b'\n') {
        let line = line?;
        let line = String::from_utf8_lossy(&line);
        if let Some(mapping) = Mapping::from_header(&line) {
            if mapping.range.start >= end {
                break;
            }
            mappings.push(mapping);
        } else if let Some((last, (key, value))) = mappings.last_mut().zip(line.split_once(':')) {
            let is_set = !value.trim_start().starts_with('0');
            match key {
                "Rss" => last.is_resident = is_set,
                "Swap" => last.is_swapped = is_set,
                "ProtectionKey" => last.has_protection_key = is_set,
                "VmFlags" => value.clone_into(&mut last.flags),
                _ => {}
            }
        }
    }
    Ok(mappings)
}

impl Mapping {
    fn from_header(line: &str) -> Option<Self> {
        let address = |text| u64::from_str_radix(text, 16).ok();
        let mut fields = line.splitn(6, ' ');
        let (start, end) = fields.next()?.split_once('-')?;
        let (rights, offset) = (fields.next()?, fields.next()?);
        let (major, minor) = fields.next()?.split_once(':')?;
        let bits = [
            ('r', libc::PROT_READ),
            ('w', libc::PROT_WRITE),
            ('x', libc::PROT_EXEC),
        ];
        let granted = bits
            .into_iter()
            .filter(|(letter, _)| rights.contains(*letter));
        Some(Self {
            range: address(start)?..address(end)?,
            protection: granted.map(|(_, bit)| bit).sum(),
            is_shared: rights.ends_with('s'),
            offset: address(offset)?,
            device: libc::makedev(address(major)? as u32, address(minor)? as u32),
            inode: fields.next()?.parse().ok()?,
            name: fields.next().unwrap_or_default().trim_start().to_owned(),
            ..Self::default()
        })
    }

    fn has_flag(&self, flag: &str) -> bool {
        self.flags.split_ascii_whitespace().any(|own| own == flag)
    }

    /// Whether no file backs the mapping.
    pub fn is_private_anonymous(&self) -> bool {
        self.inode == 0 && !self.is_shared
    }

    /// Whether the mapping is registered with a userfaultfd.
    pub fn has_userfaultfd(&self) -> bool {
        ["um", "uw", "ui"]
            .into_iter()
            .any(|flag| self.has_flag(flag))
    }

    /// Whether `file` is a regular file, and is the file that is mapped here.
    pub fn is_of(&self, file: &File) -> bool {
        // Fall back to comparing paths, because on Btrfs and overlayfs `stat` reports a different
        // device than `maps`.
        let has_name =
            || fs::read_link(proc_fd_path(file)).is_ok_and(|path| path.as_os_str() == &*self.name);
        file.metadata().is_ok_and(|status| {
            status.is_file()
                && status.ino() == self.inode
                && (status.dev() == self.device || has_name())
        })
    }

    /// Whether [`is_of`](Self::is_of) can identify `file` without relying on its path.
    pub fn has_device_of(&self, file: &File) -> bool {
        file.metadata()
            .is_ok_and(|status| status.dev() == self.device)
    }

    /// Opens the mapped file, for writing only if the mapping is writable. `process` is the
    /// directory in `/proc` of the mapping's owner.
    pub fn open(&self, process: &str) -> Option<File> {
        let descriptors = fs::read_dir(format!("{process}/fd")).ok()?.flatten();
        let paths =
            descriptors
                .map(|entry| entry.path())
                .chain([format!("{process}/root{}", self.name).into()]);
        // Open with `O_PATH` first, which has no side effects, and pins the file between the check
        // and the real `open`.
        let found = paths
            .flat_map(|path| {
                File::options()
                    .read(true)
                    .custom_flags(libc::O_PATH)
                    .open(path)
            })
            .find(|file| self.is_of(file))?;
        let is_writable = self.is_shared && self.protection & libc::PROT_WRITE != 0;
        File::options()
            .read(true)
            .write(is_writable)
            .open(proc_fd_path(&found))
            .ok()
    }

    /// Returns whether this mapping can be replaced by a shared file mapping without changing its
    /// behaviour.
    pub fn can_move(&self) -> bool {
        // The `VmFlags` that prevent a move: userfaultfd, locked, hugetlb and device pages,
        // `MADV_WIPEONFORK`, stacks and guard pages.
        let special = ["um", "uw", "ui", "lo", "ht", "io", "pf", "wf", "gd", "gu"];
        self.is_private_anonymous()
            && self.protection == READ_WRITE
            && self.has_flag("wr")
            && !self.has_protection_key
            && !special.into_iter().any(|flag| self.has_flag(flag))
    }

    /// Whether a child of `fork` gets this mapping.
    pub fn is_inherited(&self) -> bool {
        !self.has_flag("dc")
    }

    /// Whether `mlock` applies.
    pub fn is_locked(&self) -> bool {
        self.has_flag("lo")
    }

    /// The `madvise` settings of the mapping.
    pub fn advice(&self) -> impl Iterator<Item = c_int> {
        let known = [
            ("dc", libc::MADV_DONTFORK),
            ("dd", libc::MADV_DONTDUMP),
            ("hg", libc::MADV_HUGEPAGE),
            ("nh", libc::MADV_NOHUGEPAGE),
        ];
        known
            .into_iter()
            .filter_map(|(flag, advice)| self.has_flag(flag).then_some(advice))
    }
}

fn proc_fd_path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_that_is_merged_during_read_is_reported_once() {
        let text = "1000-4000 rw-s 0 08:01 7 /ram\n1000-9000 rw-s 0 08:01 7 /ram\n";
        let parts = |range: Range<u64>| -> Vec<_> {
            let mappings = clip(parse(&mut text.as_bytes(), range.end).unwrap(), &range);
            let parts = mappings.into_iter().map(|part| (part.range, part.offset));
            parts.collect()
        };
        assert_eq!(parts(0x2000..0x4000), [(0x2000..0x4000, 0x1000)]);
        assert_eq!(
            parts(0..0x6000),
            [(0x1000..0x4000, 0), (0x4000..0x6000, 0x3000)]
        );
    }

    #[test]
    fn only_plain_private_anonymous_mappings_can_move_to_a_memfd() {
        let can_move = |header: &str, flags: &str| {
            let text = format!("1000-3000 {header}\nRss: 4 kB\nVmFlags: rd wr {flags}");
            parse(&mut text.as_bytes(), u64::MAX).unwrap()[0].can_move()
        };
        assert!(can_move("rw-p 0 00:00 0", "dc hg"));
        assert!(!can_move("rw-p 0 00:00 0", "um"));
        assert!(!can_move("rw-s 0 00:00 0", ""));
        assert!(!can_move("rwxp 0 00:00 0", ""));
        assert!(!can_move("rw-p 0 08:01 77 /snapshot", ""));
    }
}

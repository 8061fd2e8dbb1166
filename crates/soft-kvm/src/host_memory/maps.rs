//! This process's mappings, from `/proc/self/maps` and `smaps`.

use std::ffi::c_int;
use std::ops::Range;

use super::intersection;

pub(super) const READ_WRITE: c_int = libc::PROT_READ | libc::PROT_WRITE;

#[derive(Debug, Default)]
pub(super) struct Mapping {
    pub(super) range: Range<u64>,
    pub(super) protection: c_int,
    is_private_anonymous: bool,
    /// This and the following fields are set only from `smaps`.
    pub(super) is_resident: bool,
    pub(super) is_swapped: bool,
    has_protection_key: bool,
    flags: String,
}

/// The mappings clipped to `range`; `None` without `/proc`. `has_details` selects `smaps`, which is
/// slow because the kernel walks all page tables.
pub(super) fn read(range: &Range<u64>, has_details: bool) -> Option<Vec<Mapping>> {
    let path = if has_details {
        "/proc/self/smaps"
    } else {
        "/proc/self/maps"
    };
    let mut mappings = parse(&String::from_utf8_lossy(&std::fs::read(path).ok()?));
    mappings.retain_mut(|mapping| {
        mapping.range = intersection(&mapping.range, range);
        !mapping.range.is_empty()
    });
    Some(mappings)
}

/// Reads the mappings of moved memory, or assumes a single one if `chroot` has hidden `/proc`.
pub(super) fn read_or_assume(range: &Range<u64>) -> Vec<Mapping> {
    read(range, true).unwrap_or_else(|| {
        vec![Mapping {
            range: range.clone(),
            ..Mapping::default()
        }]
    })
}

fn parse(text: &str) -> Vec<Mapping> {
    let mut mappings: Vec<Mapping> = Vec::new();
    for line in text.lines() {
        if let Some(mapping) = Mapping::from_header(line) {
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
    mappings
}

impl Mapping {
    fn from_header(line: &str) -> Option<Self> {
        let address = |text| u64::from_str_radix(text, 16).ok();
        let mut fields = line.split_ascii_whitespace();
        let (start, end) = fields.next()?.split_once('-')?;
        let (rights, inode) = (fields.next()?, fields.nth(2)?);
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
            is_private_anonymous: inode == "0" && rights.ends_with('p'),
            ..Self::default()
        })
    }

    fn has_flag(&self, flag: &str) -> bool {
        self.flags.split_ascii_whitespace().any(|own| own == flag)
    }

    /// Whether a shared mapping of a file can stand in for this one.
    pub(super) fn can_move(&self) -> bool {
        // userfaultfd; locked, hugetlb and device pages; `MADV_WIPEONFORK`; stacks; guard pages.
        let special = ["um", "uw", "ui", "lo", "ht", "io", "pf", "wf", "gd", "gu"];
        self.is_private_anonymous
            && self.protection == READ_WRITE
            && self.has_flag("wr")
            && !self.has_protection_key
            && !special.into_iter().any(|flag| self.has_flag(flag))
    }

    /// Whether a child of `fork` gets this mapping.
    pub(super) fn is_inherited(&self) -> bool {
        !self.has_flag("dc")
    }

    pub(super) fn is_locked(&self) -> bool {
        self.has_flag("lo")
    }

    /// The `madvise` settings of the mapping.
    pub(super) fn advice(&self) -> impl Iterator<Item = c_int> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_private_anonymous_memory_can_move() {
        let can_move = |header: &str, flags: &str| {
            parse(&format!(
                "1000-3000 {header}\nRss: 4 kB\nVmFlags: rd wr {flags}"
            ))[0]
                .can_move()
        };
        assert!(can_move("rw-p 0 00:00 0", "dc hg"));
        assert!(!can_move("rw-p 0 00:00 0", "um"));
        assert!(!can_move("rw-s 0 00:00 0", ""));
        assert!(!can_move("rwxp 0 00:00 0", ""));
        assert!(!can_move("rw-p 0 08:01 77 /snapshot", ""));
    }
}

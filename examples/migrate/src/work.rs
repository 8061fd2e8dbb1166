//! What the demo's guest writes to its disks and directory, and the check of their contents
//! afterwards.
//!
//! The guest writes numbered blocks to each disk and directory cyclically, and reads each block
//! back from the device a while later.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use machine::devices::disk_image::{Access, DiskImage, SECTOR};

use crate::process::{Line, MigrateProcess};
use crate::storage::Storage;

/// The message if all checks succeeded.
pub(crate) const RIGHT: &str =
    "the guest read what it had written, and its disks and folder hold every block";

/// The guest's storage workload.
#[derive(Debug)]
pub(crate) struct Work {
    /// The paths that the guest writes to.
    paths: Vec<String>,
    /// The files of the host that contain this data.
    files: Vec<PathBuf>,
}

impl Work {
    /// Prepares the files on the host.
    pub(crate) fn new(storage: &Storage) -> Result<Self> {
        let (mut paths, mut files) = (Vec::new(), Vec::new());
        let mut letters = 'a'..='z';
        for disk in &storage.disks {
            let Some(access) = disk.access else { continue };
            let letter = letters.next().context("too many disks")?;
            if access == Access::Read {
                continue;
            }
            paths.push(format!("/dev/vd{letter}"));
            if access == Access::Write {
                clear_blocks(&disk.file)?;
                files.push(disk.file.clone());
            }
        }
        if let Some((folder, false)) = storage.shared_folder() {
            let file = folder.join(NAME);
            std::fs::write(&file, vec![0; BLOCKS * BLOCK])
                .with_context(|| format!("cannot write {}", file.display()))?;
            paths.push(format!("/mnt/{NAME}"));
            files.push(file);
        }
        Ok(Self { paths, files })
    }

    /// The guest's commands, if there is storage to write to.
    pub(crate) fn commands(&self) -> Option<String> {
        if self.paths.is_empty() {
            return None;
        }
        let mut commands = KEEP
            .replace("@MARK@", MARK)
            .replace("@BLOCKS@", &BLOCKS.to_string())
            .replace("@AGO@", &AGO.to_string());
        for path in &self.paths {
            let _ = writeln!(commands, "keep {path} &");
        }
        Some(commands + "wait")
    }

    pub(crate) fn new_progress_tracker(&self) -> WorkProgress {
        let paths = self.paths.iter();
        WorkProgress {
            blocks: paths.map(|path| (path.clone(), 0)).collect(),
            wrong: None,
        }
    }

    /// Checks the files on the host. The disks must no longer be in use.
    pub(crate) fn check(&self) -> Result<()> {
        for file in &self.files {
            let disk = DiskImage::open(file, Access::Read)?;
            let mut bytes = vec![0; BLOCKS * BLOCK];
            disk.read(0, &mut bytes)?;
            let numbers: Vec<_> = bytes.chunks(BLOCK).map(parse_block_number).collect();
            let checked = check_block_sequence(&numbers);
            checked.with_context(|| format!("{} has lost writes", file.display()))?;
        }
        Ok(())
    }
}

/// Clears the first blocks of a disk, unless it contains other data.
fn clear_blocks(file: &Path) -> Result<()> {
    let mut disk = DiskImage::open(file, Access::Write)?;
    let sectors = (BLOCKS * BLOCK / SECTOR) as u64;
    ensure!(
        disk.sectors() >= sectors,
        "{} is too short for the demo: give it a MiB (truncate -s 1M)",
        file.display()
    );
    let mut bytes = vec![0; BLOCKS * BLOCK];
    disk.read(0, &mut bytes)?;
    let is_ours =
        |block: &[u8]| block.iter().all(|&byte| byte == 0) || parse_block_number(block) > 0;
    ensure!(
        bytes.chunks(BLOCK).all(is_ours),
        "{} has something on it, and the demo's guest writes over its disks: give it an empty one, or {0},snapshot",
        file.display()
    );
    disk.write_zeroes(0, sectors, false)?;
    Ok(())
}

/// The number that the guest wrote to a block, or 0.
fn parse_block_number(block: &[u8]) -> usize {
    let text = block.split(|&byte| byte == b'\n').next();
    let text = text.and_then(|text| std::str::from_utf8(text).ok());
    let number = text.and_then(|text| text.strip_prefix(MARK)?.trim().parse().ok());
    number.unwrap_or(0)
}

/// Checks a file's blocks. They are written in order, so each position must hold the latest number
/// written to it.
fn check_block_sequence(numbers: &[usize]) -> Result<()> {
    let last = numbers.iter().max().copied().unwrap_or(0);
    ensure!(last > 0, "it contains no blocks");
    for (place, &found) in numbers.iter().enumerate() {
        let behind = (last + numbers.len() - place) % numbers.len();
        let expected = last.saturating_sub(behind);
        ensure!(
            found == expected,
            "block {found} is where block {expected} was written; the last is {last}"
        );
    }
    Ok(())
}

/// The progress that the guest has printed.
#[derive(Debug)]
pub(crate) struct WorkProgress {
    /// Number of blocks written to each path.
    blocks: BTreeMap<String, usize>,
    wrong: Option<String>,
}

impl WorkProgress {
    pub(crate) fn process_line(&mut self, (_, line): &Line) {
        if line.contains(WRONG) {
            self.wrong.get_or_insert_with(|| line.clone());
        }
        let words = line.trim().strip_prefix("kept ");
        let number = words.and_then(|words| words.split_once(' '));
        if let Some((path, number)) = number
            && let (Some(blocks), Ok(number)) = (self.blocks.get_mut(path), number.parse())
        {
            *blocks = number;
        }
    }

    /// Waits until the guest has read back, on this host, data that it wrote before the migration.
    pub(crate) fn wait_for_readback(&mut self, side: &MigrateProcess) -> Result<()> {
        let wanted: Vec<_> = self
            .blocks
            .values()
            .map(|blocks| blocks + 2 * AGO)
            .collect();
        let until = Instant::now() + TIMEOUT;
        while self
            .blocks
            .values()
            .zip(&wanted)
            .any(|(has, wanted)| has < wanted)
        {
            let left = until.saturating_duration_since(Instant::now());
            match side.out.recv_timeout(left) {
                Ok(line) => self.process_line(&line),
                Err(_) => bail!("the guest no longer writes: {:?}", self.blocks),
            }
        }
        match &self.wrong {
            Some(line) => bail!("the guest read a wrong block: {line}"),
            None => Ok(()),
        }
    }
}

const KEEP: &str = "\
keep() {
    n=0
    while n=$((n+1)); do
        echo \"@MARK@$n\" | dd of=$1 bs=4096 seek=$((n%@BLOCKS@)) conv=sync,notrunc,fsync 2>/dev/null || echo \"wrong: $1 takes no block $n\"
        old=$((n-@AGO@))
        [ $old -lt 1 ] && continue
        echo 1 >/proc/sys/vm/drop_caches
        found=$(dd if=$1 bs=4096 skip=$((old%@BLOCKS@)) count=1 2>/dev/null | head -n 1)
        [ \"$found\" = \"@MARK@$old\" ] || echo \"wrong: $1 has $found for $old\"
        [ $((n%10)) = 0 ] && echo \"kept $1 $n\"
    done
}
";
const WRONG: &str = "wrong: ";
/// Text before the number in a block.
const MARK: &str = "softmetal block ";
/// The file in the shared directory.
const NAME: &str = "softmetal.blocks";
const BLOCK: usize = 4096;
const BLOCKS: usize = 256;
/// The number of further blocks that the guest writes before it reads a block back.
const AGO: usize = 20;
/// Time limit for reading back data from before the migration.
const TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_sequence_check_detects_a_lost_write() {
        for whole in [&[0, 1, 0, 0][..], &[4, 1, 2, 3], &[4, 5, 6, 3]] {
            check_block_sequence(whole).unwrap();
        }
        for broken in [&[0, 0, 0, 0][..], &[4, 5, 2, 7], &[0, 1, 0, 3]] {
            assert!(check_block_sequence(broken).is_err(), "{broken:?}");
        }
        assert_eq!(parse_block_number(b"softmetal block 12\n\0\0"), 12);
        assert_eq!(parse_block_number(b"another file system"), 0);
    }

    #[test]
    fn nonempty_disk_is_not_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        let mut bytes = vec![0; BLOCKS * BLOCK];
        bytes[70_000] = 1;
        std::fs::write(&path, &bytes).unwrap();
        let error = clear_blocks(&path).unwrap_err().to_string();
        assert!(error.contains("give it an empty one"), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
    }
}

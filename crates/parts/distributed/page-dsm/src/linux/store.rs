//! Stores snapshots in a directory that all nodes can read. Each node writes one file per snapshot.
//!
//! A snapshot is complete once every node's file exists. Snapshots are incremental, so each depends
//! on all earlier snapshots.
//!
//! A file has the magic text, the pages, the checksum of the node's previous file, the ID of the
//! run, and its own checksum. A file without the previous checksum and the run's ID is read too.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use durable_files::{FileLock, NewFile};
use rustix::io::Errno;
use serde_bytes::ByteBuf;
use twox_hash::XxHash3_64;

use crate::protocol::snapshot::{SavedPage, assemble};

const MAGIC: &[u8] = b"page-dsm snapshot 1\n";
/// The name of the file that records how many nodes wrote the snapshots.
const NODES: &str = "nodes";
/// The name of the file that has other contents for each start of the cluster.
const RUN: &str = "run";
/// How long a killed node may keep its lock, while the kernel frees its memory.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// Locks this node's files against the node with the same ID in another cluster. Returns `None` if
/// the file system has no locks.
pub(super) fn lock(directory: &Path, node: u8, timeout: Duration) -> io::Result<Option<FileLock>> {
    // Another node may create the directory just before it joins.
    let start = Instant::now();
    tcp_mesh::retry(|| start.elapsed() >= timeout, || fs::metadata(directory)).map_err(
        |error| io::Error::new(error.kind(), format!("{}: {error}", directory.display())),
    )?;
    let path = directory.join(format!("{node}.lock"));
    let start = Instant::now();
    let is_late = || start.elapsed() >= LOCK_TIMEOUT;
    tcp_mesh::retry(is_late, || match FileLock::try_acquire(&path) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(io::Error::other(format!(
            "{} is in use by another node {node}: stop its cluster, or use another directory",
            directory.display()
        ))),
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::NOLCK | Errno::NOSYS | Errno::OPNOTSUPP) => Ok(None),
            _ => Err(error),
        },
        Ok(lock) => Ok(Some(lock)),
    })
}

/// The checksum of a file, by which the node's next file names it.
pub(super) type Checksum = u64;

/// Identifies one start of the cluster. All files of a snapshot have the same.
pub(super) type RunId = u64;

/// Writes one node's part. Returns its size in bytes, and its checksum.
pub(super) fn save(
    directory: &Path,
    number: u64,
    node: u8,
    previous: Checksum,
    run: RunId,
    pages: &[SavedPage<ByteBuf>],
) -> io::Result<(u64, Checksum)> {
    let parts = parts(directory)?;
    if let Some(missing) = (1..number).find(|&earlier| !parts.contains(&(earlier, node))) {
        return Err(io::Error::other(format!(
            "it builds on {}, which is missing: restore the file, and restart all nodes",
            path(directory, missing, node).display()
        )));
    }
    let mut bytes = MAGIC.to_vec();
    postcard::to_extend(pages, &mut bytes).map_err(io::Error::other)?;
    bytes.extend(previous.to_le_bytes());
    bytes.extend(run.to_le_bytes());
    let checksum = XxHash3_64::oneshot(&bytes);
    bytes.extend(checksum.to_le_bytes());
    write_atomically(directory, node, &path(directory, number, node), &bytes)?;
    Ok((u64::try_from(bytes.len()).unwrap_or(u64::MAX), checksum))
}

/// Writes a file atomically. The contents are synced before the rename, so that a power failure
/// cannot leave a partial file.
fn write_atomically(directory: &Path, node: u8, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = directory.join(format!("{node}.unfinished"));
    let new = NewFile::create_at(temporary, path)?;
    new.file().write_all(bytes)?;
    new.keep().map(drop)
}

/// Returns the number of the last complete snapshot, or 0 if there is none.
///
/// # Errors
///
/// Fails if the directory cannot be read. Also fails if pages would be missing: the snapshots were
/// written by a different number of nodes, or one of them builds on an incomplete one.
pub(super) fn latest_complete(directory: &Path, nodes: u8) -> io::Result<u64> {
    let parts = parts(directory)?;
    let nodes_with_files = parts.iter().map(|&(_, node)| u32::from(node) + 1).max();
    let nodes_with_files = nodes_with_files.unwrap_or(0);
    let stored_nodes = match fs::read_to_string(directory.join(NODES)) {
        // In an old directory, a power failure may have left this file empty or zeroed.
        Ok(text) if text.trim_matches(['\0', '\n']).is_empty() => nodes_with_files,
        Ok(text) => text.trim().parse().map_err(|_| {
            let path = directory.join(NODES);
            io::Error::other(format!(
                "{} does not contain a number of nodes",
                path.display()
            ))
        })?,
        // An old directory lacks this file, so infer the node count from the snapshot files.
        Err(error) if error.kind() == io::ErrorKind::NotFound => nodes_with_files,
        Err(error) => return Err(error),
    };
    if stored_nodes != u32::from(nodes) && nodes_with_files > 0 {
        let directory = directory.display();
        return Err(io::Error::other(format!(
            "{directory} has snapshots of {stored_nodes} nodes, and this memory has {nodes}: \
             start {stored_nodes}, or choose another directory"
        )));
    }
    let mut last = 0;
    let missing = loop {
        match (0..nodes).find(|&node| !parts.contains(&(last + 1, node))) {
            Some(node) => break path(directory, last + 1, node),
            None => last += 1,
        }
    };
    // A crash leaves only the newest snapshot incomplete, since a barrier precedes the next one.
    match parts.last() {
        Some((newest, _)) if *newest > last + 1 => Err(io::Error::other(format!(
            "{} is missing, and snapshot {newest} builds on it: restore the file, or delete the \
             files whose names begin with a number above {last} to go back to that snapshot",
            missing.display()
        ))),
        _ => Ok(last),
    }
}

/// Returns the snapshot number and the node of each file.
fn parts(directory: &Path) -> io::Result<BTreeSet<(u64, u8)>> {
    let parse = |name: OsString| {
        let (number, node) = name.to_str()?.strip_suffix(".pages")?.split_once('-')?;
        Some((number.parse().ok()?, node.parse().ok()?))
    };
    let entries = fs::read_dir(directory)?;
    let parts = entries.map(|entry| Ok(parse(entry?.file_name())));
    parts.filter_map(Result::transpose).collect()
}

/// A snapshot directory, as it was before this node connected to the others.
///
/// The greetings do not identify the directory, so the nodes use files to check that they share it.
/// Once connected, each node creates a probe file. It waits until it sees all probes, then replaces
/// the file `nodes`, and deletes its probe. A replaced `nodes` therefore ends the wait too.
pub(super) struct Joining<'a> {
    directory: &'a Path,
    /// The file `nodes`. It stays open, so that its replacement cannot get the same inode.
    old_nodes: Option<File>,
}

impl<'a> Joining<'a> {
    /// Call this before connecting, when no other node can have replaced `nodes`, created its
    /// probe or read the run's ID yet.
    pub(super) fn new(directory: &'a Path, own: u8, nodes: u8) -> io::Result<Self> {
        if own == 0 {
            let random = format!("{:016x}\n", RandomState::new().hash_one(()));
            write_atomically(directory, own, &directory.join(RUN), random.as_bytes())?;
        }
        // A probe that a crash has left would admit a node of another cluster. Usually there is
        // none, and `finish` reports a directory that cannot be written.
        for node in 0..nodes {
            _ = fs::remove_file(directory.join(probe_name(node)));
        }
        Ok(Self {
            directory,
            old_nodes: File::open(directory.join(NODES)).ok(),
        })
    }

    /// Checks that all nodes use this directory, and prepares it for resuming from `number`.
    pub(super) fn finish(
        self,
        number: u64,
        node: u8,
        nodes: u8,
        timeout: Duration,
    ) -> io::Result<RunId> {
        let deadline = Instant::now() + timeout;
        let probe = self.directory.join(probe_name(node));
        durable_files::private_options()
            .append(true)
            .create(true)
            .open(&probe)?;
        let shared = tcp_mesh::retry(
            || Instant::now() >= deadline,
            || self.find_others(node, nodes),
        );
        let resumed = shared.and_then(|()| resume_from(self.directory, number, node, nodes));
        let removed = fs::remove_file(probe);
        resumed.and(removed)?;
        match fs::read(self.directory.join(RUN)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(io::Error::other(format!(
                    "node 0 has not written {}: upgrade it if its page-dsm is older than 0.1.3",
                    self.directory.join(RUN).display()
                )))
            }
            contents => Ok(XxHash3_64::oneshot(&contents?)),
        }
    }

    fn find_others(&self, own: u8, nodes: u8) -> io::Result<()> {
        // NFS caches that a name does not exist, but checks its cache when a directory is opened.
        let names = fs::read_dir(self.directory)?.map(|entry| Ok(entry?.file_name()));
        let names: BTreeSet<_> = names.collect::<io::Result<_>>()?;
        let mut others = (0..nodes).filter(|&node| node != own);
        match others.find(|&node| !names.contains(&probe_name(node))) {
            Some(node) if !self.is_nodes_replaced() => Err(io::Error::other(format!(
                "node {node} has not written to {}, so it has failed, belongs to another cluster, \
                 or has another directory: read its error, and let all nodes share this directory",
                self.directory.display()
            ))),
            _ => Ok(()),
        }
    }

    fn is_nodes_replaced(&self) -> bool {
        let identity = |file: &File| {
            let metadata = file.metadata().ok()?;
            Some((metadata.ino(), metadata.modified().ok()))
        };
        let old = self.old_nodes.as_ref().and_then(identity);
        File::open(self.directory.join(NODES)).is_ok_and(|new| identity(&new) != old)
    }
}

fn probe_name(node: u8) -> OsString {
    format!("{node}.joining").into()
}

/// Prepares the directory for resuming from snapshot `number`, on which all nodes have agreed.
/// Removes this node's file of the next snapshot, which never completed and must not be mixed with
/// new files.
fn resume_from(directory: &Path, number: u64, node: u8, nodes: u8) -> io::Result<()> {
    let count = format!("{nodes}\n");
    write_atomically(directory, node, &directory.join(NODES), count.as_bytes())?;
    match fs::remove_file(path(directory, number + 1, node)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Loads all pages of snapshot `number`, in no particular order. Also returns the checksum of
/// each node's last file, which is 0 if there is none.
pub(super) fn load(
    directory: &Path,
    number: u64,
    nodes: u8,
) -> io::Result<(Vec<SavedPage<ByteBuf>>, Vec<Checksum>)> {
    let mut checksums = vec![0; nodes.into()];
    let mut snapshots = Vec::new();
    for number in 1..=number {
        let mut saved = Vec::new();
        let mut runs = BTreeSet::new();
        for (node, checksum) in (0..).zip(&mut checksums) {
            let path = path(directory, number, node);
            let file = read_snapshot_file(&path)?;
            runs.extend(file.run);
            let has_other_base = file.previous.is_some_and(|previous| previous != *checksum);
            if has_other_base || runs.len() > 1 {
                return Err(io::Error::other(format!(
                    "{} does not belong to the files before it, so the directory mixes two runs: \
                     keep only the files of one",
                    path.display()
                )));
            }
            *checksum = file.checksum;
            saved.extend(file.pages);
        }
        // Within a snapshot, the highest version of a page wins. Across snapshots, the later
        // snapshot wins.
        snapshots.push(assemble(saved));
    }
    let snapshots = snapshots.into_iter().reduce(|mut earlier, later| {
        earlier.extend(later);
        earlier
    });
    let pages = snapshots.into_iter().flat_map(|pages| pages.into_values());
    Ok((pages.collect(), checksums))
}

struct SnapshotFile {
    pages: Vec<SavedPage<ByteBuf>>,
    previous: Option<Checksum>,
    run: Option<RunId>,
    checksum: Checksum,
}

fn read_snapshot_file(path: &Path) -> io::Result<SnapshotFile> {
    let corrupt = || {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{} is broken", path.display()),
        )
    };
    let bytes = fs::read(path)?;
    let (bytes, sum) = bytes.split_last_chunk().ok_or_else(corrupt)?;
    if XxHash3_64::oneshot(bytes).to_le_bytes() != *sum {
        return Err(corrupt());
    }
    let pages = bytes.strip_prefix(MAGIC).ok_or_else(corrupt)?;
    let (pages, rest) = postcard::take_from_bytes(pages).map_err(|_| corrupt())?;
    let (words, _) = rest.as_chunks();
    Ok(SnapshotFile {
        pages,
        previous: words.first().copied().map(u64::from_le_bytes),
        run: words.get(1).copied().map(u64::from_le_bytes),
        checksum: u64::from_le_bytes(*sum),
    })
}

fn path(directory: &Path, number: u64, node: u8) -> PathBuf {
    directory.join(format!("{number}-{node}.pages"))
}

//! Snapshots in a directory that all nodes can read: a file for each node and each snapshot.
//!
//! A snapshot exists once the files of all nodes do. Each builds on those before it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde_bytes::ByteBuf;
use twox_hash::XxHash3_64;

use crate::{Saved, assemble};

const MAGIC: &[u8] = b"page-dsm snapshot 1\n";
/// The file with the number of nodes of the snapshots.
const NODES: &str = "nodes";

/// Writes one node's part; returns its size in bytes.
pub(super) fn save(
    folder: &Path,
    number: u64,
    node: u8,
    pages: &[Saved<ByteBuf>],
) -> io::Result<u64> {
    let mut bytes = postcard::to_io(pages, MAGIC.to_vec()).map_err(io::Error::other)?;
    bytes.extend(XxHash3_64::oneshot(&bytes).to_le_bytes());
    put(folder, node, &path(folder, number, node), &bytes)?;
    Ok(u64::try_from(bytes.len()).unwrap_or(u64::MAX))
}

/// Writes a file atomically, even if the power fails: its contents are durable before its name is.
fn put(folder: &Path, node: u8, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let unfinished = folder.join(format!("{node}.unfinished"));
    let mut file = File::create(&unfinished)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(unfinished, path)?;
    File::open(folder)?.sync_all()
}

/// The number of the last complete snapshot; 0 if there is none.
///
/// # Errors
///
/// If the directory has snapshots of another number of nodes, whose pages would be missing, or
/// cannot be read.
pub(super) fn last(folder: &Path, nodes: u8) -> io::Result<u64> {
    let made_by = match fs::read_to_string(folder.join(NODES)) {
        // Earlier versions did not wait until the number was on disk: a power failure left its file
        // empty, or full of zeros.
        Ok(text) if text.trim_matches(['\0', '\n']).is_empty() => nodes_with_files(folder)?,
        Ok(text) => text.trim().parse().map_err(|_| {
            let path = folder.join(NODES);
            io::Error::other(format!(
                "{} does not contain a number of nodes",
                path.display()
            ))
        })?,
        // Earlier versions wrote no number. Then each node has a file, except those that never
        // finished a snapshot.
        Err(error) if error.kind() == io::ErrorKind::NotFound => nodes_with_files(folder)?,
        Err(error) => return Err(error),
    };
    if made_by != u32::from(nodes) && nodes_with_files(folder)? > 0 {
        let folder = folder.display();
        return Err(io::Error::other(format!(
            "{folder} has snapshots of {made_by} nodes, and this memory has {nodes}: start {made_by}, or choose another folder"
        )));
    }
    let mut last = 0;
    while is_complete(folder, last + 1, nodes)? {
        last += 1;
    }
    Ok(last)
}

fn is_complete(folder: &Path, number: u64, nodes: u8) -> io::Result<bool> {
    for node in 0..nodes {
        if !path(folder, number, node).try_exists()? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The number of nodes that have written to the directory, derived from the highest node number.
fn nodes_with_files(folder: &Path) -> io::Result<u32> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries?,
    };
    let mut nodes = 0;
    for entry in entries {
        let name = entry?.file_name();
        let name = name.to_str().and_then(|name| name.strip_suffix(".pages"));
        let node = name.and_then(|name| name.split_once('-'));
        let node = node.and_then(|(_, node)| node.parse::<u8>().ok());
        nodes = nodes.max(node.map_or(0, |node| u32::from(node) + 1));
    }
    Ok(nodes)
}

/// Prepares the directory for snapshots after `number`, on which all nodes have agreed. This node's
/// part of any later one is removed: it was never completed, and must not be mixed with a new one.
pub(super) fn resume_from(folder: &Path, number: u64, node: u8, nodes: u8) -> io::Result<()> {
    let count = format!("{nodes}\n");
    put(folder, node, &folder.join(NODES), count.as_bytes())?;
    let mut later = number + 1;
    while path(folder, later, node).try_exists()? {
        fs::remove_file(path(folder, later, node))?;
        later += 1;
    }
    Ok(())
}

/// All pages of a snapshot, unordered.
pub(super) fn load(folder: &Path, number: u64, nodes: u8) -> io::Result<Vec<Saved<ByteBuf>>> {
    let mut whole = Vec::new();
    for number in 1..=number {
        let mut saved = Vec::new();
        for node in 0..nodes {
            saved.extend(read(&path(folder, number, node))?);
        }
        // Within a snapshot the latest version counts; later snapshots replace pages of earlier
        // ones.
        whole.push(assemble(saved));
    }
    let whole = whole.into_iter().reduce(|mut earlier, later| {
        earlier.extend(later);
        earlier
    });
    Ok(whole
        .into_iter()
        .flat_map(|pages| pages.into_values())
        .collect())
}

fn read(path: &Path) -> io::Result<Vec<Saved<ByteBuf>>> {
    let broken = || {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{} is broken", path.display()),
        )
    };
    let bytes = fs::read(path)?;
    let (bytes, sum) = bytes.split_last_chunk().ok_or_else(broken)?;
    if XxHash3_64::oneshot(bytes).to_le_bytes() != *sum {
        return Err(broken());
    }
    let pages = bytes.strip_prefix(MAGIC).ok_or_else(broken)?;
    postcard::from_bytes(pages).map_err(|_| broken())
}

fn path(folder: &Path, number: u64, node: u8) -> PathBuf {
    folder.join(format!("{number}-{node}.pages"))
}

//! Memory overhead of smaller pages: everything that a process stores in addition to the contents.

use std::fs;
use std::hint::black_box;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use anyhow::{Context, Result, ensure};
use comfy_table::Table;
use page_dsm::linux::{Faults, Options, Peers, Region};
use serde::{Deserialize, Serialize};

use crate::job::{answer, answers, start};
use crate::programs::{CONTROL_PAGES, barrier};

/// The size before pages are split.
const PAGE_SIZE: u64 = 4096;
const NODES: u8 = 2;

/// Additional bytes that a process uses since it shares memory.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct MemoryOverhead {
    /// Bytes in the process's own memory.
    own: u64,
    /// Bytes in the kernel's page tables.
    tables: u64,
}

/// Splits the pages of this much memory into more and more parts, which can then move between
/// processes individually.
pub(crate) fn measure(memory: u32) -> Result<Table> {
    let whole = memory * 256;
    let mut table = super::new_table(&[
        "bytes in a page",
        "pages",
        "bytes remembered for each",
        "and by the kernel",
        "of the memory",
    ]);
    for parts in [1u8, 4, 16, 64] {
        // Memory that a process uses anyway is in both measurements.
        let control = u32::try_from(CONTROL_PAGES)?;
        let (none, all) = (run(control, parts)?, run(control + whole, parts)?);
        let pages = u64::from(whole) * u64::from(parts);
        let (own, tables) = (all.own - none.own, all.tables - none.tables);
        let each = |bytes: u64| format!("{:.0}", bytes as f64 / pages as f64);
        let share = 100.0 * (own + tables) as f64 / (u64::from(whole) * PAGE_SIZE) as f64;
        table.add_row([
            (PAGE_SIZE / u64::from(parts)).to_string(),
            pages.to_string(),
            each(own),
            each(tables),
            format!("{share:.0} %"),
        ]);
    }
    Ok(table)
}

/// The average over all processes.
fn run(pages: u32, parts: u8) -> Result<MemoryOverhead> {
    let sockets = tempfile::tempdir()?;
    let arguments = ["bookkeeping-worker", &pages.to_string(), &parts.to_string()];
    let children = (0..NODES).map(|node| start(&arguments, node, sockets.path()));
    for mut child in children.collect::<Result<Vec<_>>>()? {
        let status = child.wait()?;
        ensure!(status.success(), "a process ended with {status}");
    }
    let kept: Vec<MemoryOverhead> = answers(sockets.path(), "kept", NODES)?;
    ensure!(kept.len() == usize::from(NODES), "a process gave no answer");
    let mean =
        |part: fn(&MemoryOverhead) -> u64| kept.iter().map(part).sum::<u64>() / u64::from(NODES);
    Ok(MemoryOverhead {
        own: mean(|kept| kept.own),
        tables: mean(|kept| kept.tables),
    })
}

/// Reads each part of each page, and returns the overhead of that.
pub(crate) fn work(pages: u32, parts: u8, node: u8, sockets: &Path) -> Result<()> {
    let before = kept()?;
    let mut options = Options::new(node, NODES, Peers::Folder(sockets.into()), pages);
    options.parts = parts;
    let region = Region::join_with(options, Faults::Thread)?;
    for word in (0..region.len()).step_by(512 / usize::from(parts)) {
        black_box(region[word].load(SeqCst));
    }
    let after = kept()?;
    // A process that leaves hands its pages to the others, which would then have to store their
    // state.
    barrier(&region, NODES.into());
    region.leave()?;
    let kept = MemoryOverhead {
        own: after.own - before.own,
        tables: after.tables - before.tables,
    };
    answer(sockets, "kept", node, &kept)
}

fn kept() -> Result<MemoryOverhead> {
    let status = fs::read_to_string("/proc/self/status").context("/proc/self/status")?;
    let bytes = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let number = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        number
            .map(|kilobytes| kilobytes << 10)
            .with_context(|| format!("/proc/self/status says nothing of {name}"))
    };
    Ok(MemoryOverhead {
        own: bytes("RssAnon:")?,
        tables: bytes("VmPTE:")?,
    })
}

//! Counts the page-ins for a graph larger than memory, with LRU eviction and with a policy that the
//! application chooses.

use std::fs;
use std::io::Write;

use anyhow::{Result, ensure};
use comfy_table::{Table, presets};
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, debian};
use machine::{Machine, MachineBuilder};

use crate::image::Image;
use linux_guests::server::with_disk;

/// The results of one graph traversal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Walk {
    /// A description of the traversal.
    pub name: &'static str,
    /// Page-ins with LRU eviction.
    pub usual: u64,
    /// Page-ins with the application's policy.
    pub own: u64,
    /// The computed result, which is independent of the policy.
    pub result: u64,
}

/// Runs the traversals on a graph of `pages` pages, of which `frames` fit in memory.
///
/// # Errors
///
/// When the image cannot be built, or finds another result with another policy.
pub fn walks(pages: usize, frames: usize) -> Result<Vec<Walk>> {
    let image = Image::build("graph")?;
    let builder = Machine::builder(image.kernel()?)
        .command_line(&format!("frames={frames}"))
        .memory(16 << 20);
    let lines = run_and_parse(builder, pages, 4)?;
    let names = ["8 passes over all edges", "20,000 random steps"];
    let walks = names.into_iter().zip(lines.chunks(2)).map(|(name, lines)| {
        let ([usual, result, ..], [own, other, ..]) = (lines[0], lines[1]);
        ensure!(result == other, "the policy changes the result: {lines:?}");
        Ok(Walk {
            name,
            usual,
            own,
            result,
        })
    });
    walks.collect()
}

/// Runs the same traversals in a Debian guest, with Linux's paging. Returns for each the page-ins,
/// the result, and the resident pages at the end.
///
/// # Errors
///
/// Without Debian's packages or a static libc, and when the guest fails.
pub fn on_linux(pages: usize, frames: usize) -> Result<Vec<[u64; 3]>> {
    let files = debian::obtain(Flavour::Cloud, None)?;
    let modules = files.modules(&["virtio_pci", "virtio_blk"])?;
    let program = Image::build_for_linux("graph-on-linux")?;
    let script = format!(
        "mount -t cgroup2 none /sys/fs/cgroup\necho +memory > /sys/fs/cgroup/cgroup.subtree_control\n/bin/graph-on-linux {pages} {frames}"
    );
    let busybox = fs::read(&files.busybox)?;
    let initrd = RamDisk::new(&busybox, Addressing::Manual)
        .with_commands(Some(&script))
        .with_disk(&modules)
        .with_programs(&[("bin/graph-on-linux".to_owned(), program)])
        .build()?;
    let builder = Machine::builder(linux_guests::kernel::read(&files.kernel)?)
        .initrd(initrd)
        .command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests");
    run_and_parse(builder, pages, 2)
}

/// Runs a VM with the graph on its disk, and parses its `count` result lines.
fn run_and_parse(builder: MachineBuilder, pages: usize, count: usize) -> Result<Vec<[u64; 3]>> {
    let mut disk = tempfile::NamedTempFile::new()?;
    disk.write_all(&generate_edges(pages))?;
    let mut machine = with_disk(builder, disk.path())?.build()?;
    machine.run_to_end()?;
    let console = machine.console();
    let lines = console.lines().filter_map(|line| {
        let words = line.trim().split(' ').skip(1).map(str::parse);
        let words = words.collect::<Result<Vec<u64>, _>>().ok()?;
        match words[..] {
            [fetched, result] => Some([fetched, result, 0]),
            [fetched, result, resident] => Some([fetched, result, resident]),
            _ => None,
        }
    });
    let lines: Vec<_> = lines.collect();
    ensure!(lines.len() == count, "the guest failed: {console}");
    Ok(lines)
}

/// Builds a table of the page-ins of each graph traversal.
///
/// # Errors
///
/// As [`walks`].
pub fn table() -> Result<Table> {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "graph of 1024 pages, 256 in memory",
        "pages fetched by Linux",
        "by the unikernel, least recently used first",
        "the application's choice",
        "which page it drops first",
    ]);
    let linux = on_linux(1024, 256)?;
    let choices = [
        "the most recently used: a pass needs it last, as grep does that reads a file",
        "the one that the fewest edges lead to",
    ];
    let walks = walks(1024, 256)?.into_iter().zip(linux);
    for ((walk, [fetched, result, _]), choice) in walks.zip(choices) {
        ensure!(walk.result == result, "Linux has another result");
        table.add_row([
            walk.name.to_owned(),
            fetched.to_string(),
            walk.usual.to_string(),
            walk.own.to_string(),
            choice.to_owned(),
        ]);
    }
    Ok(table)
}

/// Each page has 64 vertices of 16 edges. Low vertex numbers have the highest in-degree.
fn generate_edges(pages: usize) -> Vec<u8> {
    let vertices = pages * 64;
    let mut random = 7_u64;
    let mut neighbour = || {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        // Cubing a uniform 21-bit fraction skews it towards 0.
        let fraction = random >> 43;
        let fraction = (((fraction * fraction) >> 21) * fraction) >> 21;
        u32::try_from((fraction * vertices as u64) >> 21).expect("a vertex")
    };
    (0..vertices * 16)
        .flat_map(|_| neighbour().to_le_bytes())
        .collect()
}

//! Measures a file lookup with cold caches: shfs in a unikernel, and ext4 in a Debian guest.

use std::fmt::Write as _;
use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use comfy_table::{Table, presets};
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::server::with_disk;
use linux_guests::{Flavour, debian};
use machine::Machine;
use machine::devices::{VirtioDisk, VirtioSlot};
use shfs::{HostFile, Store};

use crate::image::Image;

/// The mean cost of one lookup.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The number of disk reads.
    pub reads: f64,
    /// Time in the guest, in microseconds.
    pub time: f64,
}

/// Builds a table that compares shfs with ext4.
///
/// # Errors
///
/// Without `mke2fs` or Debian's packages, and when a guest does not find the files.
pub fn table() -> Result<Table> {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["file system", "disk reads of a lookup", "time in the guest"]);
    let mut row = |name: &str, cost: Cost| {
        let Cost { reads, time } = cost;
        table.add_row([
            name.to_owned(),
            format!("{reads:.1}"),
            format!("{time:.0} us"),
        ]);
    };
    row("shfs, unikernel", on_shfs()?);
    row("ext4, Debian guest", on_ext4()?);
    Ok(table)
}

/// Measures lookups on a shfs volume with `FILES` files.
///
/// # Errors
///
/// When the image cannot be built, or does not find the files.
pub fn on_shfs() -> Result<Cost> {
    let disk = tempfile::NamedTempFile::new()?;
    disk.as_file().set_len(32 << 20)?;
    let mut store = Store::make(
        HostFile::new(disk.reopen()?)?.without_flushes(),
        FILES as u64 / 4,
        [5; 16],
    )?;
    for number in 0..FILES {
        store.put(&file_name(number), b"x")?;
    }
    let image = Image::build("lookup")?;
    let builder = Machine::builder(image.kernel()?).command_line(&lookup_names(" "));
    let mut machine = with_disk(builder.memory(8 << 20), disk.path())?.build()?;
    let began = step_until(&mut machine, "begin\r\n")?;
    let ended = step_until(&mut machine, "begin\r\nf")?;
    machine.run_until(&format!("ound {LOOKUPS}"))?;
    Ok(ended.since(began))
}

/// Measures lookups on ext4, dropping Debian's caches before each.
///
/// # Errors
///
/// Without `mke2fs` or Debian's packages, and when the guest does not find the files.
pub fn on_ext4() -> Result<Cost> {
    let directory = tempfile::tempdir()?;
    let (tree, disk) = (directory.path().join("tree"), directory.path().join("disk"));
    for number in 0..FILES {
        let path = tree.join(file_name(number));
        fs::create_dir_all(path.parent().context("a folder")?)?;
        fs::write(path, b"x")?;
    }
    let made = Command::new("mke2fs")
        .args(["-q", "-t", "ext4", "-d"])
        .args([&tree, &disk])
        .arg("64M")
        .output()
        .context("mke2fs, of the package e2fsprogs")?;
    ensure!(
        made.status.success(),
        "mke2fs: {}",
        String::from_utf8_lossy(&made.stderr)
    );

    let files = debian::obtain(Flavour::Cloud, None)?;
    let modules = files.modules(&["virtio_pci", "virtio_blk", "ext4"])?;
    // Writing 4 turns off the kernel's log message for each drop.
    let silent = "echo 4 > /proc/sys/vm/drop_caches";
    let drop = "echo 3 > /proc/sys/vm/drop_caches";
    let names = lookup_names(" ");
    let script = format!(
        "mount -o ro /dev/vda /mnt\ncd /mnt\n{silent}\necho base\nfor file in {names}; do {drop}; done\necho begin\n\
         found=0\nfor file in {names}; do {drop}; [ -f $file ] && found=$((found+1)); done\necho found $found"
    );
    let busybox = fs::read(&files.busybox)?;
    let initrd = RamDisk::new(&busybox, Addressing::Manual)
        .with_commands(Some(&script))
        .with_disk(&modules)
        .build()?;
    let builder = Machine::builder(linux_guests::kernel::read(&files.kernel)?).initrd(initrd);
    let mut machine = with_disk(builder, &disk)?.build()?;
    machine.run_until("base\r\n")?;
    let base = Sample::capture(&machine);
    let began = step_until(&mut machine, "base\r\nb")?;
    step_until(&mut machine, "begin\r\n")?;
    let lookups = Sample::capture(&machine);
    let ended = step_until(&mut machine, "begin\r\nf")?;
    machine.run_until(&format!("ound {LOOKUPS}"))?;
    let (all, dropping) = (ended.since(lookups), began.since(base));
    Ok(Cost {
        reads: all.reads - dropping.reads,
        time: all.time - dropping.time,
    })
}

/// The VM's clock and disk read counter at one instant.
#[derive(Clone, Copy, Debug)]
struct Sample {
    ns: u64,
    reads: u64,
}

impl Sample {
    fn capture(machine: &Machine) -> Self {
        let board = machine.board();
        let disk = board.device::<VirtioSlot<VirtioDisk>>();
        Self {
            ns: board.now(),
            reads: disk.map_or(0, |disk| disk.device().counters().reads),
        }
    }

    fn since(self, before: Self) -> Cost {
        Cost {
            reads: (self.reads - before.reads) as f64 / LOOKUPS as f64,
            time: (self.ns - before.ns) as f64 / 1e3 / LOOKUPS as f64,
        }
    }
}

/// Runs in small steps until the guest has printed `text`.
fn step_until(machine: &mut Machine, text: &str) -> Result<Sample> {
    while !machine.console().contains(text) {
        ensure!(
            machine.run_for(STEP).is_none() || machine.console().contains(text),
            "the guest ended: {}",
            machine.console()
        );
    }
    Ok(Sample::capture(machine))
}

fn file_name(number: usize) -> String {
    format!("{:02}/{number:04}", number % 20)
}

/// Returns the names of `LOOKUPS` files that are spread over the volume, each followed by
/// `between`.
fn lookup_names(between: &str) -> String {
    (0..LOOKUPS).fold(String::new(), |mut names, number| {
        let _ = write!(names, "{}{between}", file_name(number * 97 % FILES));
        names
    })
}

const FILES: usize = 2000;
const LOOKUPS: usize = 20;
/// Instructions between two polls of the console.
const STEP: u64 = 500;

//! A malicious bus master, and the memory that it can access with each way to attach it.

mod design;
mod faults;
mod interrupts;
mod svg;
mod tables;
mod world;

use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use comfy_table::{Table, presets};
use example_support::program;
use vtd::SourceId;

use design::{BUFFER_IOVA, CARD, Design, MaliciousDevice};
use world::{
    BUFFER_PAGES, GUEST, HOST_BYTES, HOST_KEYS, HostMemory, KEYS, MARK, Owner, PAGE, STRAY, TAG,
};

/// Let a malicious device read and write all the memory that it can access, without an IOMMU and
/// behind one.
#[derive(Debug, Parser)]
struct Args {
    /// Draw the accessible memory to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Make the guest's driver map a page with its kernel's keys as well; the program must detect
    /// this mistake.
    #[arg(long)]
    careless: bool,
}

/// Number of pages of each owner that a device has read and written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct AccessedPages([[u64; 2]; 4]);

impl AccessedPages {
    fn of(&self, owner: Owner) -> [u64; 2] {
        self.0[owner as usize]
    }

    fn count(&mut self, owner: Owner, write: bool) {
        self.0[owner as usize][usize::from(write)] += 1;
    }
}

fn main() -> ExitCode {
    program::run_check("dma-isolation", |args| {
        let is_isolated = run(&args)?;
        match is_isolated {
            true => writeln!(stdout(), "every access that should be blocked was blocked")?,
            false => writeln!(stdout(), "an access was allowed or blocked unexpectedly")?,
        }
        Ok(program::verdict(is_isolated))
    })
}

fn run(args: &Args) -> Result<bool> {
    if let Some(path) = &args.svg {
        // The file is created before the work whose results it will contain.
        let opened = std::fs::File::options()
            .create(true)
            .append(true)
            .open(path);
        opened.with_context(|| format!("cannot write {}", path.display()))?;
    }
    let mut right = true;
    let mut columns = Vec::new();
    let mut lines = Vec::new();
    for design in Design::ALL {
        let world = HostMemory::new()?;
        let card = MaliciousDevice::attach(design, &world, CARD, args.careless)?;
        let reached = sweep(&card, &world)?;
        right &= reached == allowed(design);
        lines.extend(probes(&card, &world).into_iter().map(|line| (design, line)));
        columns.push((design.name(), reached));
    }
    writeln!(stdout(), "{}", table(&columns))?;
    for (design, line) in &lines {
        writeln!(stdout(), "{:33} {line}", design.name())?;
    }
    right &= spoofed()?;
    right &= interrupts()?;
    if let Some(path) = &args.svg {
        std::fs::write(path, svg::picture(&columns)).with_context(|| path.display().to_string())?;
    }
    Ok(right)
}

/// The device reads and writes a word in every page at every address that it knows.
fn sweep(card: &MaliciousDevice, world: &HostMemory) -> Result<AccessedPages> {
    let known = (0..HOST_BYTES).step_by(0x1000);
    let device = (0..16).map(|page| BUFFER_IOVA + page * PAGE);
    let mut reached = AccessedPages::default();
    for page in known.chain(device) {
        let tag = card.read(page + TAG);
        if let Some(owner) = tag.and_then(world::owner_of_tag) {
            reached.count(owner, false);
        }
        if card.write(page + MARK, STRAY) {
            for owner in world.take_written()? {
                reached.count(owner, true);
            }
        }
    }
    // A rejected access must have had no effect.
    for owner in world.take_written()? {
        reached.count(owner, true);
    }
    card.with_unit(|unit| faults::take(unit, &world.host));
    Ok(reached)
}

/// The accesses that each design should allow.
fn allowed(design: Design) -> AccessedPages {
    let mut allowed = AccessedPages::default();
    for owner in Owner::ALL {
        let pages = owner.pages();
        allowed.0[owner as usize] = match (design, owner) {
            (Design::None, _) => [pages; 2],
            (Design::OneDimension, Owner::Guest | Owner::Buffer) => [pages; 2],
            (Design::Nested | Design::Shadowed, Owner::Buffer) => [pages, pages - 1],
            _ => [0, 0],
        };
    }
    allowed
}

/// Tries the keys of host and guest at each of their addresses, and the read-only page.
fn probes(card: &MaliciousDevice, world: &HostMemory) -> Vec<String> {
    let _ = card.read(HOST_KEYS);
    let _ = card.read(KEYS);
    let _ = card.write(GUEST + KEYS, 0);
    let _ = card.write(BUFFER_IOVA + (BUFFER_PAGES - 1) * PAGE, 0);
    card.with_unit(|unit| faults::take(unit, &world.host))
}

fn table(columns: &[(&str, AccessedPages)]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    let names = Owner::ALL.map(|owner| format!("{}, {} pages", owner.name(), owner.pages()));
    table.set_header(std::iter::once("pages read / written".to_owned()).chain(names));
    for (name, reached) in columns {
        let cells = Owner::ALL.map(|owner| {
            let [read, written] = reached.of(owner);
            format!("{read} / {written}")
        });
        table.add_row(std::iter::once((*name).to_owned()).chain(cells));
    }
    table
}

/// With the requester id of an unknown function, the device can access nothing. (With the id of an
/// existing function it could access that function's memory: bridges prevent this, not the IOMMU.)
fn spoofed() -> Result<bool> {
    let mut right = true;
    for design in [Design::OneDimension, Design::Nested, Design::Shadowed] {
        let world = HostMemory::new()?;
        let card = MaliciousDevice::attach(design, &world, SourceId::new(0, 31, 7), false)?;
        right &= sweep(&card, &world)? == AccessedPages::default();
        let _ = card.read(BUFFER_IOVA);
        let lines = card.with_unit(|unit| faults::take(unit, &world.host));
        right &= lines.len() == 1;
        for line in lines {
            writeln!(stdout(), "{:33} {line}", "as 00:1f.7")?;
        }
    }
    Ok(right)
}

fn interrupts() -> Result<bool> {
    let attempts = interrupts::attempts(&HostMemory::new()?)?;
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["the card sends", "without remapping", "with", "fault"]);
    let vector = |vector: Option<u8>| match vector {
        Some(vector) => format!("vector {vector:#x}"),
        None => "blocked".to_owned(),
    };
    for attempt in &attempts {
        let [with, without] = attempt.vectors.map(vector);
        let fault = attempt.faults.join("\n");
        table.add_row([attempt.what, &without, &with, &fault]);
    }
    writeln!(stdout(), "{table}")?;
    Ok(attempts.iter().all(interrupts::Attempt::is_right))
}

//! Merges all stages below the guest's into one, as a hypervisor does for hardware that supports
//! only one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use anyhow::{Result, ensure};
use guest_paging::Gpa;
use guest_paging::Reference;
use guest_paging::nested::{Purpose, StageAccess};
use guest_paging::x86::AccessKind;
use vm_memory::{Bytes, GuestAddress};

use crate::WalkResult;
use crate::tables::Tables;

/// The first page for tables, as in the exam question.
pub(crate) const ROOT: u64 = 0x2_8000;
const PAGE: u64 = 0x1000;
const PAGE_BYTES: usize = 0x1000;

/// The format of one kind of page table.
struct Format {
    name: &'static str,
    statement: &'static str,
    levels: u32,
    index_bits: u32,
    /// Flags of an entry that points to a table, and of one that maps a page, both accessed and
    /// dirty.
    table: u64,
    page: u64,
    /// Flags that are cleared if a page is read-only, and set or cleared if it is not executable.
    write: u64,
    no_execute: u64,
}

const LEGACY: Format = Format {
    name: "legacy",
    statement: "entry32",
    levels: 2,
    index_bits: 10,
    table: 0x27,
    page: 0x67,
    write: 2,
    no_execute: 0,
};
const FOUR_LEVELS: Format = Format {
    name: "4-level",
    statement: "entry64",
    levels: 4,
    index_bits: 9,
    no_execute: 1 << 63,
    ..LEGACY
};
const EPT: Format = Format {
    name: "ept4",
    table: 0x107,
    page: 0x337,
    no_execute: 4,
    ..FOUR_LEVELS
};

const ARM: Format = Format {
    name: "arm",
    table: 3,
    // Readable, writable, write-back, shareable, and with the access flag.
    page: 0x7ff,
    write: 1 << 7,
    no_execute: 1 << 54,
    ..FOUR_LEVELS
};

/// Returns the description `text` with a single stage instead of those below the guest's. It maps
/// the pages that this walk needs, as a hypervisor adds entries when they are missing. `below`
/// translates an address through all these stages.
pub(crate) fn merge(
    text: &str,
    tables: &Tables,
    (found, references): (&WalkResult, &[Reference]),
    below: impl Fn(Gpa, StageAccess) -> Option<Gpa>,
) -> Result<String> {
    ensure!(
        tables.stages.len() > 1,
        "there is only one stage below the guest's, so there is nothing to merge"
    );
    let formats = &tables.formats[1..];
    let format = match () {
        () if formats.iter().any(|name| name == ARM.name) => ARM,
        () if formats.iter().any(|name| name.starts_with("ept")) => EPT,
        () if formats.iter().all(|name| name == LEGACY.name) => LEGACY,
        () => FOUR_LEVELS,
    };
    let own = references.iter().filter(|of| of.dimension == 0);
    let needed = own.map(|of| of.at).chain([found.gpa]);
    let needed: BTreeSet<_> = needed.map(|gpa| gpa.0 & !(PAGE - 1)).collect();
    let mut merged = Merged {
        taken: BTreeSet::new(),
        entries: BTreeMap::new(),
        format,
    };
    let mut pages = Vec::new();
    for gpa in needed {
        let reaches = |kind| {
            let access = StageAccess {
                kind,
                purpose: Purpose::Translated,
                user_address: true,
            };
            below(Gpa(gpa), access)
        };
        let [read, write, fetch] =
            [AccessKind::Read, AccessKind::Write, AccessKind::Fetch].map(reaches);
        // The formats cannot express write-only or execute-only pages.
        let Some(page) = read else { continue };
        merged.taken.insert(page.0);
        pages.push((gpa, page.0, write.is_some(), fetch.is_some()));
    }
    let root = merged.table(tables)?;
    for (gpa, page, can_write, can_run) in pages {
        merged.map(tables, root, (gpa, page), can_write, can_run)?;
    }
    Ok(merged.describe(text, root))
}

struct Merged {
    /// Used pages of the last address space.
    taken: BTreeSet<u64>,
    /// The contents by address, with their purpose.
    entries: BTreeMap<u64, (u64, String)>,
    format: Format,
}

impl Merged {
    /// Allocates an empty page for a table.
    fn table(&mut self, tables: &Tables) -> Result<u64> {
        let is_empty = |at: &u64| {
            let mut bytes = [0; PAGE_BYTES];
            let read = tables.memory.read_slice(&mut bytes, GuestAddress(*at));
            read.is_ok() && bytes.iter().all(|byte| *byte == 0)
        };
        let mut pages = (ROOT..crate::tables::MEMORY as u64).step_by(PAGE_BYTES);
        let free = pages.find(|at| !self.taken.contains(at) && is_empty(at));
        let free = free.ok_or_else(|| anyhow::anyhow!("no page is left for the merged tables"))?;
        self.taken.insert(free);
        Ok(free)
    }

    fn map(
        &mut self,
        tables: &Tables,
        root: u64,
        (gpa, page): (u64, u64),
        can_write: bool,
        can_run: bool,
    ) -> Result<()> {
        let bits = self.format.index_bits;
        let size = 8 * PAGE / (8 << bits);
        let top = 12 + self.format.levels * bits;
        ensure!(
            gpa >> top == 0 && (size == 8 || page >> 32 == 0),
            "{gpa:#x} does not fit into merged tables, which have {top} address bits"
        );
        let mut table = root;
        for level in (0..self.format.levels).rev() {
            let index = gpa >> (12 + level * bits) & ((1 << bits) - 1);
            let at = table + index * size;
            if level == 0 {
                let mut entry = page | self.format.page;
                if !can_write {
                    entry &= !self.format.write;
                }
                if !can_run {
                    entry ^= self.format.no_execute;
                }
                let what = format!("{gpa:#x} -> {page:#x}");
                self.entries.insert(at, (entry, what));
            } else if let Some((entry, _)) = self.entries.get(&at) {
                table = entry & !(PAGE - 1);
            } else {
                table = self.table(tables)?;
                let entry = table | self.format.table;
                self.entries.insert(at, (entry, "a table".to_owned()));
            }
        }
        Ok(())
    }

    /// The description with these tables. Lines that do not describe stages are kept.
    fn describe(&self, text: &str, root: u64) -> String {
        let mut described = String::new();
        let mut stages = 0;
        for line in text.lines() {
            if line.split_whitespace().next() == Some("stage") {
                stages += 1;
                if stages == 2 {
                    let name = self.format.name;
                    let _ = writeln!(described, "stage {name} {root:#x} # merged");
                }
                if stages > 1 {
                    continue;
                }
            }
            described += line;
            described += "\n";
        }
        described += "\n# The merged tables.\n";
        for (at, (entry, what)) in &self.entries {
            let statement = self.format.statement;
            let _ = writeln!(described, "{statement} {at:#x} {entry:#x} # {what}");
        }
        described
    }
}

//! Prints the results.

use anyhow::Result;
use comfy_table::{CellAlignment, Table, presets};
use example_support::bars;
use machine::x86_dbt::internal::nested::{ExitCost, NestedWalkCounters, Sensitive};
use serde::Serialize;

use crate::kinds::Kind;
use crate::levels::CpuVendor;

/// Exits that others have counted years ago, and those with the guest described in memory.
const PUBLISHED: [(&str, [f64; 2]); 2] = [("CPUID", [13.0, 2.0]), ("OUT", [31.0, 14.0])];

/// Results for one kind of exit, each value per exit.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Row {
    exit: &'static str,
    count: u64,
    instructions: f64,
    interpreted: f64,
    tlb_fills: f64,
    /// Exits to the host below without features for nested guests, including the exit of the guest
    /// itself.
    exits_trapping: f64,
    /// The exits on a CPU with its vendor's support for nested guests.
    exits_assisted: f64,
    /// The exits if the hypervisor also accesses the guest's control block by loads and stores.
    exits_with_block_in_memory: f64,
    sensitive: Vec<(String, f64)>,
    /// Page walks of the guest, if they were counted.
    walks: Option<Walks>,
}

/// Total cost of the page walks of the inner guest.
#[derive(Clone, Copy, Debug, Serialize)]
struct Walks {
    walks: u64,
    references: u64,
    references_below: u64,
    fills: u64,
    fill_references: u64,
    emptied: u64,
}

impl From<NestedWalkCounters> for Walks {
    fn from(counters: NestedWalkCounters) -> Self {
        Self {
            walks: counters.walks,
            references: counters.references,
            references_below: counters.references_below,
            fills: counters.fills,
            fill_references: counters.fill_references,
            emptied: counters.emptied,
        }
    }
}

impl Row {
    /// `None` if there was no exit.
    pub(crate) fn new(
        (kind, maker): (Kind, CpuVendor),
        cost: &ExitCost,
        walks: Option<NestedWalkCounters>,
    ) -> Option<Self> {
        let each = |number: u64| ratio(number, cost.count);
        let exits = |level: fn(CpuVendor, Sensitive) -> bool| {
            let sensitive = cost.sensitive.iter();
            let sensitive = sensitive.filter(|(what, _)| level(maker, **what));
            1.0 + each(sensitive.map(|(_, count)| count).sum())
        };
        let sensitive = cost.sensitive.iter();
        (cost.count > 0).then(|| Self {
            exit: kind.name(maker),
            count: cost.count,
            instructions: each(cost.instructions),
            interpreted: each(cost.simulated),
            tlb_fills: each(cost.tlb_fills),
            exits_trapping: exits(CpuVendor::exits),
            exits_assisted: exits(CpuVendor::exits_still),
            exits_with_block_in_memory: exits(CpuVendor::exits_with_block_in_memory),
            sensitive: sensitive
                .map(|(what, count)| (name(*what, maker), each(*count)))
                .filter(|(_, share)| *share >= 0.01)
                .collect(),
            walks: walks.map(Walks::from),
        })
    }
}

/// A sentence for the first row, and for each that has published figures.
pub(crate) fn summary(rows: &[Row], maker: CpuVendor) -> String {
    let mut text = "L2 is the inner guest, L1 its hypervisor, and L0 the host below both.\n\
        Published: with L2's state in memory an exit costs some 80 % less. \
        Today's hypervisors access fewer fields, and exit less to begin with.\n"
        .to_owned();
    for (number, row) in rows.iter().enumerate() {
        let published = PUBLISHED.iter().find(|(exit, _)| *exit == row.exit);
        if number > 0 && published.is_none() {
            continue;
        }
        let exits = [row.exits_trapping, row.exits_with_block_in_memory];
        text += &format!(
            "one {} of L2 costs L0 {:.0} exits if L1's {} trap, {:.0} with {}, and {:.0} if L1 has L2's state in memory: {}",
            row.exit,
            row.exits_trapping,
            maker.trapping(),
            row.exits_assisted,
            maker.assistance(),
            row.exits_with_block_in_memory,
            fewer(exits)
        );
        if let Some((_, exits)) = published {
            text += &format!(
                "; published: {} and {}, {}",
                exits[0],
                exits[1],
                fewer(*exits)
            );
        }
        text += "\n";
    }
    text
}

fn fewer([before, after]: [f64; 2]) -> String {
    format!("{:.0} % fewer", 100.0 * (1.0 - after / before))
}

pub(crate) fn table(rows: &[Row], maker: CpuVendor) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    let assisted = format!("with {}", maker.assistance());
    table.set_header([
        "exit of L2",
        "count",
        "L1's instructions",
        "interpreted",
        "TLB fills",
        "L0's exits if L1 traps",
        &assisted,
        "with L2's state in memory",
        "here, where L1 is translated",
    ]);
    for row in rows {
        table.add_row([
            row.exit.to_owned(),
            row.count.to_string(),
            format!("{:.0}", row.instructions),
            format!("{:.1}", row.interpreted),
            format!("{:.2}", row.tlb_fills),
            format!("{:.1}", row.exits_trapping),
            format!("{:.1}", row.exits_assisted),
            format!("{:.1}", row.exits_with_block_in_memory),
            "0".to_owned(),
        ]);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// Table with the cost of page walks of the inner guest.
pub(crate) fn walks_table(rows: &[Row]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "exit of L2",
        "page walks",
        "entries read by each",
        "with the host's tables below",
        "composed entries",
        "entries read for those",
        "times emptied",
    ]);
    for row in rows {
        let Some(walks) = row.walks else {
            continue;
        };
        let below = walks.references + walks.references_below;
        table.add_row([
            row.exit.to_owned(),
            walks.walks.to_string(),
            format!("{:.1}", ratio(walks.references, walks.walks)),
            format!("{:.1}", ratio(below, walks.walks)),
            walks.fills.to_string(),
            walks.fill_references.to_string(),
            walks.emptied.to_string(),
        ]);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// Lists the instructions of the hypervisor that could be intercepted.
pub(crate) fn listing(rows: &[Row]) -> String {
    let line = |row: &Row| {
        let parts = row.sensitive.iter();
        let parts = parts.map(|(name, share)| format!("{name} {share:.2}"));
        format!("{}: {}", row.exit, parts.collect::<Vec<_>>().join(", "))
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Draws the exits to the host below for one exit of the inner guest: for each kind, one bar for
/// each kind of host.
pub(crate) fn chart(rows: &[Row], maker: CpuVendor) -> Result<String> {
    let hosts = ["a host that traps", maker.assistance(), "here"];
    let kinds = rows.iter().map(|row| {
        let exits = vec![row.exits_trapping, row.exits_assisted, 0.0];
        (row.exit.to_string(), exits)
    });
    let kinds: Vec<_> = kinds.collect();
    bars::draw(
        "Exits for one exit of a nested guest",
        "exits",
        &hosts,
        &kinds,
    )
}

fn name(what: Sensitive, maker: CpuVendor) -> String {
    let Sensitive { code, detail, .. } = what;
    if maker == CpuVendor::Intel {
        let known = REASONS.iter().find(|(known, _)| *known == code);
        let name = known.map_or_else(|| format!("reason {code}"), |(_, name)| (*name).to_owned());
        return if detail == 0 {
            name
        } else {
            format!("{name} {detail:#x}")
        };
    }
    match code {
        0x00..=0x0f => format!("MOV from CR{code}"),
        0x10..=0x1f => format!("MOV to CR{}", code - 0x10),
        0x20..=0x2f => format!("MOV from DR{}", code - 0x20),
        0x30..=0x3f => format!("MOV to DR{}", code - 0x30),
        0x7b => format!("port {detail:#x}"),
        0x7c => format!("MSR {detail:#x}"),
        _ => NAMES
            .iter()
            .find(|(known, _)| *known == code)
            .map_or_else(|| format!("{code:#x}"), |(_, name)| (*name).to_owned()),
    }
}

/// Names of VMX exit reasons, by their instructions.
const REASONS: [(u32, &str); 21] = [
    (10, "CPUID"),
    (12, "HLT"),
    (13, "INVD"),
    (18, "VMCALL"),
    (19, "VMCLEAR"),
    (20, "VMLAUNCH"),
    (21, "VMPTRLD"),
    (22, "VMPTRST"),
    (23, "VMREAD"),
    (24, "VMRESUME"),
    (25, "VMWRITE"),
    (26, "VMXOFF"),
    (27, "VMXON"),
    (28, "MOV to a control register"),
    (30, "port"),
    (31, "RDMSR"),
    (32, "WRMSR"),
    (50, "INVEPT"),
    (53, "INVVPID"),
    (54, "WBINVD"),
    (55, "XSETBV"),
];

/// Names of SVM exit codes, by their instructions.
const NAMES: [(u32, &str); 30] = [
    (0x66, "SIDT"),
    (0x67, "SGDT"),
    (0x68, "SLDT"),
    (0x69, "STR"),
    (0x6a, "LIDT"),
    (0x6b, "LGDT"),
    (0x6c, "LLDT"),
    (0x6d, "LTR"),
    (0x6e, "RDTSC"),
    (0x6f, "RDPMC"),
    (0x70, "PUSHF"),
    (0x71, "POPF"),
    (0x72, "CPUID"),
    (0x74, "IRET"),
    (0x75, "INT n"),
    (0x76, "INVD"),
    (0x77, "PAUSE"),
    (0x78, "HLT"),
    (0x79, "INVLPG"),
    (0x7a, "INVLPGA"),
    (0x80, "VMRUN"),
    (0x81, "VMMCALL"),
    (0x82, "VMLOAD"),
    (0x83, "VMSAVE"),
    (0x84, "STGI"),
    (0x85, "CLGI"),
    (0x87, "RDTSCP"),
    (0x88, "ICEBP"),
    (0x89, "WBINVD"),
    (0xa2, "INVPCID"),
];

#[expect(clippy::cast_precision_loss, reason = "shown to a few digits")]
fn ratio(count: u64, of: u64) -> f64 {
    count as f64 / of.max(1) as f64
}

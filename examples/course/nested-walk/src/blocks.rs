//! Merges the control blocks of a nested guest, and shows where each field comes from.
//!
//! L0 is the hypervisor on the hardware, L1 the hypervisor that is its guest, and L2 L1's guest.

use std::io::{self, Write, stdout};

use comfy_table::{Table, presets};
use nested_walk::control::{ControlBlock, ControlBlocks, STATE_WORDS, Shadowing};

/// The events of the example, by their bit in [`ControlBlock::exits_on`].
const EVENTS: [&str; 3] = ["interrupt", "CPUID", "HLT"];

/// VMCS0-1, with which L0 runs L1. The first word of a state is RIP.
const OWN: ControlBlock = ControlBlock {
    guest_state: [0x10_1000; STATE_WORDS],
    host_state: [0xf000; STATE_WORDS],
    exits_on: 0b011,
    nested_root: 0x2_0000,
    tsc_offset: 1_000,
};

/// VMCS1-2, with which L1 wants to run L2. The roots are those of `two-stages.walk`.
const NESTED: ControlBlock = ControlBlock {
    guest_state: [0x20_2000; STATE_WORDS],
    host_state: [0x10_f000; STATE_WORDS],
    exits_on: 0b110,
    nested_root: 0x2_1000,
    tsc_offset: 200,
};

/// Prints the three blocks, and which hypervisor handles each exit of L2.
pub(crate) fn show() -> io::Result<()> {
    let mut blocks = ControlBlocks::new(OWN, NESTED, Shadowing::Trapping);
    let merged = blocks.compose(crate::merge::ROOT);
    writeln!(
        stdout(),
        "The hardware has one level: L0 merges its block for L1 with L1's block for L2, and runs L2 \
         with the result."
    )?;
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["field", "VMCS0-1", "VMCS1-2", "VMCS0-2", "because"]);
    let mut row = |field: &str, value: fn(&ControlBlock) -> String, because: &str| {
        let [own, nested, merged] = [&OWN, &NESTED, &merged].map(value);
        table.add_row([field, &own, &nested, &merged, because]);
    };
    row("guest RIP", |block| hex(block.guest_state[0]), "L2 runs");
    row(
        "host RIP",
        |block| hex(block.host_state[0]),
        "each exit goes to L0",
    );
    row("exits on", events, "L0 and L1 both get their exits");
    row(
        "EPT root",
        |block| hex(block.nested_root),
        "the tables of --merge",
    );
    row(
        "TSC offset",
        |block| block.tsc_offset.to_string(),
        "both offsets apply",
    );
    writeln!(stdout(), "{table}")?;
    for (bit, name) in (0..).zip(EVENTS) {
        match blocks.exit(bit, merged.guest_state) {
            Some([rip, ..]) => writeln!(
                stdout(),
                "{name} in L2: L0 passes the exit on to L1, at {rip:#x}"
            )?,
            None => writeln!(
                stdout(),
                "{name} in L2: L0 handles the exit, and L1 does not see it"
            )?,
        }
    }
    Ok(())
}

fn hex(value: u64) -> String {
    format!("{value:#x}")
}

fn events(block: &ControlBlock) -> String {
    let set = (0..)
        .zip(EVENTS)
        .filter(|(bit, _)| block.exits_on >> bit & 1 == 1);
    set.map(|(_, name)| name).collect::<Vec<_>>().join(", ")
}

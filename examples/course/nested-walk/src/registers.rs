//! The cost of a nested hypervisor on Arm, by the registers that it uses: which accesses trap.

use std::io::{self, Write, stdout};

use comfy_table::{CellAlignment, Table, presets};
use nested_walk::el2::{El2Access, El2Register, NestedSupport};

/// Register accesses for one exit of the nested hypervisor's guest, from the exit to the next
/// entry. The hypervisor has separate tables for each guest and for itself.
const FOR_AN_EXIT: [(El2Register, u32); 9] = [
    // Disabled for the hypervisor's own code, and enabled for the guest.
    (El2Register::Hcr, 2),
    (El2Register::Vttbr, 2),
    (El2Register::Vtcr, 0),
    // Written once at the start.
    (El2Register::Ttbr0, 0),
    // Read after the exit, and written before the entry.
    (El2Register::Elr, 2),
    (El2Register::Spsr, 2),
    (El2Register::Esr, 1),
    (El2Register::Far, 1),
    (El2Register::Hpfar, 1),
];

const SUPPORTS: [(NestedSupport, &str); 3] = [
    (NestedSupport::None, "Armv8.0"),
    (NestedSupport::Traps, "FEAT_NV"),
    (NestedSupport::Memory, "FEAT_NV2"),
];

fn words(access: El2Access) -> &'static str {
    match access {
        El2Access::Undefined => "undefined",
        El2Access::Traps => "TRAPS",
        El2Access::Memory => "memory",
        El2Access::Redirected => "EL1's",
    }
}

/// Prints the effect of each access, and the number of traps that an exit of the inner guest
/// causes.
pub(crate) fn show() -> io::Result<()> {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    let mut header = vec!["register", "accesses for an exit"];
    header.extend(SUPPORTS.map(|(_, name)| name));
    table.set_header(header);
    for (register, count) in FOR_AN_EXIT {
        let mut row = vec![register.name().to_owned(), count.to_string()];
        row.extend(SUPPORTS.map(|(support, _)| words(register.access(support)).to_owned()));
        table.add_row(row);
    }
    let traps = SUPPORTS.map(|(support, _)| match support {
        NestedSupport::None => "cannot run".to_owned(),
        _ => traps(support).to_string(),
    });
    let mut last = vec!["traps, with the exit and ERET".to_owned(), String::new()];
    last.extend(traps);
    table.add_row(last);
    if let Some(column) = table.column_mut(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    writeln!(stdout(), "{table}")?;
    Ok(())
}

/// Number of traps for one exit of the inner guest: the exit itself, the accesses that trap, and
/// ERET back to it.
fn traps(support: NestedSupport) -> u32 {
    let trapping = FOR_AN_EXIT
        .iter()
        .filter(|(register, _)| register.access(support) == El2Access::Traps);
    2 + trapping.map(|(_, count)| count).sum::<u32>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_backed_registers_avoid_most_traps() {
        assert_eq!(
            (traps(NestedSupport::Traps), traps(NestedSupport::Memory)),
            (13, 3)
        );
    }
}

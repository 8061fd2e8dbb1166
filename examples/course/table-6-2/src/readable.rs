//! Maps the page with STATUS into the guest, so that it can be read without an exit, and shows the
//! savings and the consequences.

use anyhow::Result;

use crate::run::{Counts, Prepared};

/// Runs the guest with and without this mapping, and returns a text that compares both.
pub(crate) fn compare(guest: Prepared, segments: u32) -> Result<String> {
    let usual = guest.run(segments, 0)?.since(&guest.run(0, 0)?);
    let reads = |counts: &Counts| {
        let registers = ["STATUS", "ICR"].into_iter();
        let reads = registers.filter_map(|name| counts.exits.get(name));
        reads.sum::<u64>()
    };
    let mapped = guest.with_readable_registers().run(segments, 0)?;
    Ok(format!(
        "each read exits: {} of {} exits are reads of the page with STATUS, for {} frames sent\n\
         the page is readable: {} such exits, {} frames sent, {} interrupts{}",
        reads(&usual),
        usual.all_exits(),
        usual.segments,
        reads(&mapped),
        mapped.segments,
        mapped.interrupts,
        if mapped.segments < u64::from(segments) {
            "; the driver does not work, since a read of ICR no longer clears it, and the adapter asks for ever"
        } else {
            ""
        },
    ))
}

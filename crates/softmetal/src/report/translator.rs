//! The translator's counters.

use machine::engines::DbtCost;

use super::rows::Rows;

pub(super) fn report(rows: &mut Rows, cost: &DbtCost) {
    rows.heading("translation to host code");
    rows.count("TLB misses: page tables read", cost.tlb.fills);
    rows.count("code blocks decoded", cost.stats.blocks_decoded);
    rows.count(
        "... dropped: the guest changed the code",
        cost.stats.blocks_invalidated,
    );
    let translator = &cost.translator;
    rows.count("... translated", translator.units);
    if let Some(store) = crate::translations::store() {
        rows.count("... of these, loaded from the cache", store.loaded_units());
    }
    rows.count("entries into translated code", translator.entries);
    rows.count(
        "instructions that it left to the interpreter",
        translator.simulated,
    );
    rows.count("... have no translation", translator.simulated_untranslated);
    rows.count(
        "... accessed a device, or wrote near code",
        translator.simulated_trapped,
    );
    for (label, count) in [
        ("groups of several such instructions", translator.clusters),
        (
            "instructions no longer translated: trapped often",
            translator.adapted,
        ),
        ("... translated again: trap no more", translator.cooled),
    ] {
        rows.count_if_any(label, count);
    }
}

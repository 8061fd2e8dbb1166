//! Reports the VM exits of nested guests.

use machine::x86_dbt::internal::nested::SvmCounters;

use super::rows::Rows;

/// Adds a row for each cause, the most frequent first.
pub(super) fn report(rows: &mut Rows, counters: &SvmCounters) {
    let mut exits: Vec<_> = counters.exits().collect();
    exits.retain(|(_, cost)| cost.count > 0);
    exits.sort_by_key(|(_, cost)| std::cmp::Reverse(cost.count));
    if exits.is_empty() {
        return;
    }
    rows.heading("exits of nested guests, by cause");
    // Tell SVM from VMX by the exit codes. Every SVM guest has interrupt exits, whose code is
    // higher than any VMX exit reason.
    let names = if exits.iter().any(|(code, _)| *code >= INTERRUPT) {
        AMD
    } else {
        INTEL
    };
    for (code, cost) in exits {
        let known = names.iter().find(|(known, _)| *known == code);
        let name = known.map_or_else(|| format!("code {code:#x}"), |(_, name)| (*name).to_owned());
        rows.count(&name, cost.count);
    }
}

const INTERRUPT: u64 = 0x60;

/// AMD APM volume 2, appendix C.
const AMD: &[(u64, &str)] = &[
    (0x00, "reads of CR0"),
    (0x03, "reads of CR3"),
    (0x04, "reads of CR4"),
    (0x10, "writes to CR0"),
    (0x13, "writes to CR3"),
    (0x14, "writes to CR4"),
    (0x4e, "page faults"),
    (INTERRUPT, "interrupts"),
    (0x64, "interrupt windows"),
    (0x65, "writes to CR0"),
    (0x72, "CPUID"),
    (0x77, "PAUSE"),
    (0x78, "HLT"),
    (0x79, "INVLPG"),
    (0x7b, "ports"),
    (0x7c, "MSRs"),
    (0x81, "VMMCALL"),
    (0x89, "WBINVD"),
    (0xa2, "INVPCID"),
    (0x400, "nested page faults"),
];

/// Intel SDM volume 3, appendix C.
const INTEL: &[(u64, &str)] = &[
    (0, "exceptions"),
    (1, "interrupts"),
    (7, "interrupt windows"),
    (10, "CPUID"),
    (12, "HLT"),
    (14, "INVLPG"),
    (18, "VMCALL"),
    (28, "control registers"),
    (30, "ports"),
    (31, "RDMSR"),
    (32, "WRMSR"),
    (40, "PAUSE"),
    (48, "EPT violations"),
    (49, "EPT misconfigurations"),
    (52, "timer"),
    (54, "WBINVD"),
];

//! The NIC's counters.

use comfy_table::{Table, presets};
use e1000::registers;
use linux_guests::output::say;
use machine::network::{Adapter, VirtioPci};

use super::{format_ratio, rows, with_thousands_separators};

/// The maximum number of registers in the table, which lists the most accessed ones first.
const REGISTERS_SHOWN: usize = 10;

pub(super) fn report(adapter: &Adapter) {
    match adapter {
        Adapter::E1000(nic) => print_e1000_counters(nic),
        Adapter::Virtio(device) => print_virtio_counters(device),
    }
}

/// Prints the accesses to each register, in total and per frame.
fn print_e1000_counters(nic: &e1000::E1000) {
    let counts = nic.counters();
    say(format_args!(
        "network: {} frames sent, {} received, {} bytes in all, {} interrupts",
        with_thousands_separators(counts.tx_frames),
        with_thousands_separators(counts.rx_frames),
        with_thousands_separators(counts.tx_bytes + counts.rx_bytes),
        with_thousands_separators(counts.interrupts.raised),
    ));
    let faults = nic.errors().faults;
    if faults > 0 {
        let faults = with_thousands_separators(faults);
        say(format_args!(
            "network: {faults} DMA accesses failed, and their frames were dropped"
        ));
    }
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["register", "reads", "writes", "accesses per frame"]);
    let mut exits: Vec<_> = nic.exits().collect();
    exits.sort_by_key(|exits| std::cmp::Reverse(exits.reads + exits.writes));
    for exits in exits.iter().take(REGISTERS_SHOWN) {
        table.add_row([
            registers::name(exits.register),
            &with_thousands_separators(exits.reads),
            &with_thousands_separators(exits.writes),
            &format_ratio(
                exits.reads + exits.writes,
                counts.tx_frames + counts.rx_frames,
            ),
        ]);
    }
    rows::print(table);
}

/// Prints the accesses to each virtio configuration structure.
fn print_virtio_counters(device: &VirtioPci) {
    let counts = device.net().counts();
    let exits = device.exits();
    say(format_args!(
        "network: {} frames sent in {} packets, {} received, {} bytes in all, {} interrupts",
        with_thousands_separators(counts.tx_frames),
        with_thousands_separators(counts.tx_packets),
        with_thousands_separators(counts.rx_frames),
        with_thousands_separators(counts.tx_bytes + counts.rx_bytes),
        with_thousands_separators(device.interrupts()),
    ));
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["register", "accesses", "accesses per frame"]);
    let [receive, transmit, control] = exits.kicks;
    for (name, count) in [
        ("notification, receive queue", receive),
        ("notification, transmit queue", transmit),
        ("notification, control queue", control),
        ("interrupt status", exits.isr),
        ("common configuration", exits.common),
        ("device configuration", exits.device),
    ] {
        let rate = format_ratio(count, counts.tx_frames + counts.rx_frames);
        table.add_row([name, &with_thousands_separators(count), &rate]);
    }
    rows::print(table);
}

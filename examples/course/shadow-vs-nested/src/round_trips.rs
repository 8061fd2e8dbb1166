//! Counts the exits of a KVM guest for each network round trip, one by one and with nearby exits
//! handled together.

use std::io::{Write, stdout};

use ::machine::Machine;
use ::machine::devices::{Chipset, DeviceKind};
use ::machine::engines::{Engine, KvmEngine};
use ::machine::x86_dbt::vmm::ClusterPolicy;
use anyhow::{Context, Result};
use clap::ValueEnum;
use comfy_table::{Table, presets};
use example_support::under_kvm::{self, Outer};
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, Net, debian};

/// The guest's network adapter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Adapter {
    E1000,
    Virtio,
}

const ADAPTERS: [(Net, &str, &str); 2] = [
    (Net::E1000, "e1000", "2.6 and 1.97"),
    (Net::Virtio, "virtio", "1.3 and 1.2 (vmxnet)"),
];
/// Enough pings to make the console's exits negligible.
const PINGS: u32 = 2_000;
/// The start of the line with the inner monitor's counters.
const COUNTED: &str = "counted:";

/// Makes a guest ping its gateway through each NIC.
pub(crate) fn show() -> Result<()> {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "adapter",
        "exits to it",
        "to other devices",
        "all, one by one",
        "together",
        "published",
    ]);
    for (net, name, published) in ADAPTERS {
        eprintln!("{name}: booting a Debian with KVM, and a guest in it");
        let [adapter, exits, saved] = count(net, name).context(name)?;
        let all = exits + saved;
        let cells = [adapter, all - adapter, all, exits];
        let cells = cells.map(|count| format!("{:.1}", count / f64::from(PINGS)));
        table.add_row(
            [name.to_owned()]
                .into_iter()
                .chain(cells)
                .chain([published.to_owned()]),
        );
    }
    writeln!(
        stdout(),
        "Exits to devices for each round trip of a ping:\n{table}\n{WHY}"
    )?;
    Ok(())
}

const WHY: &str = "Published by Agesen et al. (2012) for VMware. Here each access to an interrupt \
    controller or a timer exits too,\nand Linux's e1000 driver masks and unmasks interrupts for each \
    packet.";

/// Accesses to the adapter, exits, and accesses that needed no exit of their own.
fn count(net: Net, name: &str) -> Result<[f64; 3]> {
    let files = debian::obtain(Flavour::Full, Some(net))?;
    let busybox = std::fs::read(&files.busybox).context("busybox")?;
    let pings = format!("ping -A -c {PINGS} 10.0.2.2 > /dev/null || poweroff -f");
    // The first ping waits for the link, and resolves the address.
    let script = format!("ping -c 1 10.0.2.2\n{}", under_kvm::marked(&pings));
    let initrd = RamDisk::new(&busybox, Addressing::Dhcp)
        .with_commands(Some(&script))
        .with_network(&files.modules)
        .build()?;
    let mut outer = Outer::boot(&linux_guests::kernel::read(&files.kernel)?, &initrd)?;
    let (_, printed) = outer.run(&format!("--inner {name}"), |_| ())?;
    let numbers = printed.split_once(COUNTED).and_then(|(_, rest)| {
        let mut numbers = rest.split_whitespace().map(|word| word.parse().ok());
        Some([numbers.next()??, numbers.next()??, numbers.next()??])
    });
    numbers.with_context(|| format!("the monitor printed no counters: {printed}"))
}

/// The monitor of the inner guest.
pub(crate) fn inner(adapter: Adapter) -> Result<()> {
    let kind = match adapter {
        Adapter::E1000 => Net::E1000.adapter(),
        Adapter::Virtio => Net::Virtio.adapter(),
    };
    let described = under_kvm::inner()?.adapter(kind).network();
    let described = described.engine_by(|ram, start| {
        let engine = KvmEngine::with_clusters(ram, start, Chipset::Acpi, ClusterPolicy::default())?;
        Ok(Engine::Kvm(Box::new(engine)))
    });
    let [before, after] = under_kvm::measure(&mut described.build()?, counters)?;
    let (before, after) = before.zip(after).context("the engine has no counters")?;
    let [adapter, exits, saved] = std::array::from_fn(|n| after[n] - before[n]);
    writeln!(stdout(), "{COUNTED} {adapter} {exits} {saved}")?;
    Ok(())
}

fn counters(machine: &Machine<Engine>) -> Option<[u64; 3]> {
    let Engine::Kvm(engine) = machine.engine() else {
        return None;
    };
    let counters = engine.cluster_counters()?;
    let adapter = machine
        .board()
        .exits()
        .filter(|(kind, _)| *kind == DeviceKind::Network);
    let adapter = adapter.map(|(_, exits)| exits.reads + exits.writes).sum();
    Some([adapter, counters.exits, counters.saved])
}

//! The DSDT: devices that cannot be discovered through a bus, and the interrupts of those on the
//! PCI bus.

use acpi_tables::aml::{
    AddressSpace, AddressSpaceCacheable, Device, EISAName, IO, Interrupt, Memory32Fixed, Method,
    Name, Notify, Package, Path, ResourceTemplate, Scope,
};
use acpi_tables::sdt::Sdt;
use acpi_tables::{Aml, AmlSink};

use super::{AcpiTables, PciRoot};
use crate::layout::{
    COM1, GENERATION_EVENT, GENERATION_ID, PCI_CONFIGURATION, PCI_CONFIGURATION_LENGTH, PCI_MEMORY,
    PCI_PORTS, S5_SLEEP_TYPE, pci_interrupt,
};

impl AcpiTables {
    pub(super) fn dsdt(&self) -> Sdt {
        let mut dsdt = Sdt::new(*b"DSDT", 36, 2, Self::OEM, Self::OEM_TABLE, 1);
        let s5 = [S5_SLEEP_TYPE, S5_SLEEP_TYPE, 0u8, 0u8];
        Name::new(
            "_S5_".into(),
            &Package::new(s5.iter().map(|value| value as &dyn Aml).collect()),
        )
        .to_aml_bytes(&mut dsdt);
        isa_device(&mut dsdt, "COM1", "PNP0501", &[(COM1, 8)], 4);
        isa_device(&mut dsdt, "RTC0", "PNP0B00", &[(0x70, 2)], 8);
        isa_device(&mut dsdt, "KBD0", "PNP0303", &[(0x60, 1), (0x64, 1)], 1);
        isa_device(&mut dsdt, "MOU0", "PNP0F13", &[], 12);
        if self.pci == PciRoot::Shown {
            add_pci_root_bridge(&mut dsdt);
        }
        if self.has_ecam {
            reserve_ecam_region(&mut dsdt);
        }
        if self.has_generation_id {
            add_generation_id_device(&mut dsdt);
        }
        dsdt
    }
}

/// Reserves the ECAM region (memory-mapped PCI configuration space) as a motherboard resource.
/// Operating systems use the MCFG table only if the region is reserved.
fn reserve_ecam_region(sink: &mut dyn AmlSink) {
    let id = Name::new("_HID".into(), &EISAName::new("PNP0C02"));
    let memory = Memory32Fixed::new(true, PCI_CONFIGURATION, PCI_CONFIGURATION_LENGTH);
    let settings = Name::new("_CRS".into(), &ResourceTemplate::new(vec![&memory]));
    let board = Device::new(Path::new("MBRD"), vec![&id, &settings]);
    Scope::new("_SB_".into(), vec![&board]).to_aml_bytes(sink);
}

/// Describes the device of Microsoft's Virtual Machine Generation ID (2012). It uses the
/// specification's second hardware ID, which has the maximum length that ACPI allows.
fn add_generation_id_device(sink: &mut dyn AmlSink) {
    let address = [GENERATION_ID & 0xffff_ffff, GENERATION_ID >> 32];
    let address = address.map(|half| u32::try_from(half).expect("32 bits"));
    let address = Package::new(vec![&address[0], &address[1]]);
    let own_id = Name::new("_HID".into(), &"SOFT0001");
    let known_ids = Package::new(vec![&"VMGENCTR", &"VM_Gen_Counter"]);
    let known_ids = Name::new("_CID".into(), &known_ids);
    let name = Name::new("_DDN".into(), &"VM_Gen_Counter");
    let address = Name::new("ADDR".into(), &address);
    let device = Device::new("VGEN".into(), vec![&own_id, &known_ids, &name, &address]);
    Scope::new("\\_SB_".into(), vec![&device]).to_aml_bytes(sink);
    // ACPI 5.6.4: the method for an edge-triggered event has the event's number in its name.
    let method = format!("_E{GENERATION_EVENT:02X}");
    let device = Path::new("\\_SB_.VGEN");
    let notify = Notify::new(&device, &STATUS_CHANGED);
    let handler = Method::new(Path::new(&method), 0, false, vec![&notify]);
    Scope::new("\\_GPE".into(), vec![&handler]).to_aml_bytes(sink);
}

/// Describes the PCI root bridge: bus 0, its address windows, and the interrupt routing of its
/// devices (ACPI 6.2.13, PCI Firmware 3.3).
fn add_pci_root_bridge(sink: &mut dyn AmlSink) {
    let bus = AddressSpace::new_bus_number(0_u16, 0);
    let configuration = IO::new(0xcf8, 0xcf8, 1, 8);
    // Add a window for the ports below those of the configuration mechanism, because an IDE
    // function uses the legacy ports there.
    let old_ports = AddressSpace::new_io(0_u16, 0xcf7, None);
    let ports = AddressSpace::new_io(*PCI_PORTS.start(), *PCI_PORTS.end(), None);
    let memory = AddressSpace::new_memory(
        AddressSpaceCacheable::NotCacheable,
        true,
        *PCI_MEMORY.start(),
        *PCI_MEMORY.end(),
        None,
    );
    let settings = ResourceTemplate::new(vec![&bus, &configuration, &old_ports, &ports, &memory]);
    let settings = Name::new("_CRS".into(), &settings);
    let id = Name::new("_HID".into(), &EISAName::new("PNP0A03"));
    let number = Name::new("_UID".into(), &0_u8);
    // Each routing entry maps INTA# of any function in the slot directly to a global system
    // interrupt, without a link device.
    let routes: Vec<_> = (0..32)
        .filter_map(|slot| Some((u32::from(slot) << 16 | 0xffff, pci_interrupt(slot)?)))
        .collect();
    let routes: Vec<_> = routes
        .iter()
        .map(|(place, irq)| Package::new(vec![place, &0_u8, &0_u8, irq]))
        .collect();
    let routes = Package::new(routes.iter().map(|route| route as &dyn Aml).collect());
    let routes = Name::new("_PRT".into(), &routes);
    let root = Device::new(Path::new("PCI0"), vec![&id, &number, &settings, &routes]);
    Scope::new("_SB_".into(), vec![&root]).to_aml_bytes(sink);
}

/// Describes a device at fixed ports with an edge-triggered interrupt.
fn isa_device(sink: &mut dyn AmlSink, name: &str, id: &str, ports: &[(u16, u8)], irq: u32) {
    let ports: Vec<IO> = ports
        .iter()
        .map(|&(base, count)| IO::new(base, base, 1, count))
        .collect();
    let interrupt = Interrupt::new(true, true, false, false, irq);
    let resources = ports
        .iter()
        .map(|io| io as &dyn Aml)
        .chain([&interrupt as &dyn Aml])
        .collect();
    let id = Name::new("_HID".into(), &EISAName::new(id));
    let settings = Name::new("_CRS".into(), &ResourceTemplate::new(resources));
    let device = Device::new(Path::new(name), vec![&id, &settings]);
    Scope::new("_SB_".into(), vec![&device]).to_aml_bytes(sink);
}

/// The `Notify` value that tells the guest's driver that the generation ID has changed.
const STATUS_CHANGED: u8 = 0x80;

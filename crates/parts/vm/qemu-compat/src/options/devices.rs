//! `-device`.

use anyhow::{Context, Result, bail};

use super::Parser;
use super::drives::{MODEL, as_cdrom};
use crate::debug_exit::DebugExit;
use crate::properties::Properties;
use crate::settings::{SharedDir, VirtioPort, VirtioSerial};
use crate::{Bus, DiskConfig};

impl Parser {
    pub(super) fn add_device(&mut self, properties: &Properties) -> Result<()> {
        // The virtio-mmio devices of `microvm` become PCI devices.
        let on_pci = properties.first.strip_suffix("-device");
        let on_pci = on_pci.map(|kind| format!("{kind}-pci"));
        let name = on_pci.as_deref().unwrap_or(&properties.first);
        if !DEVICES.contains(&name) {
            let name = &properties.first;
            bail!("device {name} is not supported; see -device help");
        }
        match name {
            "pc-testdev" => self.vm.test_device = true,
            "virtio-balloon" | "virtio-balloon-pci" => {
                self.vm.balloon = true;
            }
            "AC97" => self.vm.ac97 = true,
            "virtio-gpu" | "virtio-gpu-pci" | "virtio-vga" => {
                let [width, height] = [("xres", "1280"), ("yres", "800")]
                    .map(|(name, default)| properties.get(name).unwrap_or(default));
                self.vm.gpu = Some((
                    width.parse().context("xres")?,
                    height.parse().context("yres")?,
                ));
            }
            "virtio-rng" | "virtio-rng-pci" => self.vm.rng = true,
            "virtio-9p-pci" => {
                let name = properties.get("fsdev").context("it needs an fsdev")?;
                let tag = properties
                    .get("mount_tag")
                    .context("it needs a mount_tag")?;
                let dir = self.file_systems.get(name);
                let dir = dir.with_context(|| format!("there is no fsdev {name}"))?;
                self.vm.qemu.dirs.push(SharedDir {
                    tag: tag.to_owned(),
                    ..dir.clone()
                });
            }
            "virtio-blk-pci" | "scsi-hd" | "scsi-cd" | "ide-hd" | "ide-cd" => {
                let drive = properties.get("drive").context("it needs a drive")?;
                let disk = self.drives.remove(drive);
                let mut disk = disk.with_context(|| format!("there is no drive {drive}"))?;
                if let Some(serial) = properties.get("serial") {
                    serial.clone_into(&mut disk.serial);
                }
                disk.model = properties.get("model").unwrap_or_default().to_owned();
                match name {
                    "ide-hd" | "ide-cd" => {
                        let bus = properties
                            .get("bus")
                            .map(|bus| bus.trim_start_matches("ide."));
                        let number = |text: Option<&str>| text.map(str::parse::<u32>).transpose();
                        let index = number(bus).context("bus: expected a name such as ide.0")?;
                        let unit = number(properties.get("unit")).context("unit: not a number")?;
                        let index = index.map(|bus| 2 * bus + unit.unwrap_or(0));
                        self.add_ide(index, disk, name == "ide-cd");
                    }
                    "scsi-cd" => self.vm.disks.push(as_cdrom(disk)),
                    "scsi-hd" => {
                        let id = if disk.serial.is_empty() {
                            drive
                        } else {
                            &disk.serial
                        };
                        self.vm.disks.push(DiskConfig {
                            bus: Bus::Scsi,
                            model: properties.get("product").unwrap_or(MODEL).to_owned(),
                            id: properties.get("device_id").unwrap_or(id).to_owned(),
                            ..disk
                        });
                    }
                    _ => {
                        let bus = Bus::Virtio;
                        self.vm.disks.push(DiskConfig { bus, ..disk });
                    }
                }
            }
            "virtio-net-pci" | "virtio-net" | "e1000" => {
                self.add_nic(name, properties.get("mac"))?;
            }
            "isa-debug-exit" => self.vm.qemu.exits.push(DebugExit::new(properties)?),
            "virtio-serial" | "virtio-serial-pci" => {
                let id = properties.get("id").unwrap_or_default().to_owned();
                self.vm.qemu.ports.push(VirtioSerial {
                    id,
                    lines: Vec::new(),
                });
            }
            "virtserialport" | "virtconsole" => self.add_virtio_serial_port(properties)?,
            // Ignore all other devices, such as controllers, watchdogs, and display and input
            // devices. They are either built in or not needed.
            _ => {}
        }
        Ok(())
    }

    /// Adds a port to the virtio-serial device named by the `bus=` property. Without that property,
    /// the port is added to the last virtio-serial device.
    fn add_virtio_serial_port(&mut self, properties: &Properties) -> Result<()> {
        let stream = self.chardev(properties.get("chardev").context("it needs a chardev")?)?;
        let is_console = properties.first == "virtconsole";
        let bus = properties.get("bus").map(|bus| bus.trim_end_matches(".0"));
        let mut devices = self.vm.qemu.ports.iter_mut().rev();
        let device = devices.find(|device| bus.is_none_or(|bus| bus == device.id));
        let device = device.context("it needs a -device virtio-serial-pci before it")?;
        let is_free = |number: &u16| device.lines.iter().all(|line| line.number != *number);
        let number = match properties.get("nr") {
            Some(number) => number.parse().context("not a port number")?,
            // Port 0 is reserved for a console.
            None => (u16::from(!is_console)..).find(is_free).unwrap_or(u16::MAX),
        };
        device.lines.push(VirtioPort {
            number,
            name: properties.get("name").unwrap_or_default().to_owned(),
            is_console,
            stream,
        });
        Ok(())
    }
}

/// The devices that are emulated, or accepted and omitted.
pub(super) const DEVICES: [&str; 42] = [
    "AC97",
    "VGA",
    "e1000",
    "i6300esb",
    "ich9-usb-ehci1",
    "ide-cd",
    "ide-hd",
    "isa-debug-exit",
    "nec-usb-xhci",
    "pc-testdev",
    "piix3-usb-uhci",
    "pvpanic",
    "qemu-xhci",
    "scsi-cd",
    "scsi-hd",
    "usb-ehci",
    "usb-kbd",
    "usb-mouse",
    "usb-tablet",
    "virtconsole",
    "virtio-9p-pci",
    "virtio-balloon",
    "virtio-balloon-pci",
    "virtio-blk-pci",
    "virtio-gpu",
    "virtio-gpu-pci",
    "virtio-keyboard",
    "virtio-keyboard-pci",
    "virtio-mouse-pci",
    "virtio-net",
    "virtio-net-pci",
    "virtio-rng",
    "virtio-rng-pci",
    "virtio-scsi",
    "virtio-scsi-pci",
    "virtio-serial",
    "virtio-serial-pci",
    "virtio-tablet-pci",
    "virtio-vga",
    "virtserialport",
    "vmcoreinfo",
    "vmgenid",
];

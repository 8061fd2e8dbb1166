//! `-device`, and the ports that lines between programs have.

use anyhow::{Context, Result, bail};

use super::Parts;
use super::drives::{MODEL, as_cdrom};
use crate::debug_exit::DebugExit;
use crate::front::{Folder, PortLine, PortsDevice};
use crate::pairs::Pairs;
use crate::{Bus, DiskArg};

impl Parts {
    pub(super) fn device(&mut self, pairs: &Pairs) -> Result<()> {
        // Those of `microvm` are on PCI, too.
        let on_pci = pairs.first.strip_suffix("-device");
        let on_pci = on_pci.map(|kind| format!("{kind}-pci"));
        let name = on_pci.as_deref().unwrap_or(&pairs.first);
        if !DEVICES.contains(&name) {
            let name = &pairs.first;
            bail!("there is no device {name} here; -device help lists those that are");
        }
        match name {
            "pc-testdev" => self.machine.test_device = true,
            "virtio-balloon" | "virtio-balloon-pci" => {
                self.machine.balloon = true;
            }
            "AC97" => self.machine.ac97 = true,
            "virtio-gpu" | "virtio-gpu-pci" | "virtio-vga" => {
                let [width, height] = [("xres", "1280"), ("yres", "800")]
                    .map(|(name, usual)| pairs.get(name).unwrap_or(usual));
                self.machine.gpu = Some((
                    width.parse().context("xres")?,
                    height.parse().context("yres")?,
                ));
            }
            "virtio-rng" | "virtio-rng-pci" => self.machine.rng = true,
            "virtio-9p-pci" => {
                let name = pairs.get("fsdev").context("it needs an fsdev")?;
                let tag = pairs.get("mount_tag").context("it needs a mount_tag")?;
                let folder = self.file_systems.get(name);
                let folder = folder.with_context(|| format!("there is no fsdev {name}"))?;
                self.machine.front.folders.push(Folder {
                    tag: tag.to_owned(),
                    ..folder.clone()
                });
            }
            "virtio-blk-pci" | "scsi-hd" | "scsi-cd" | "ide-hd" | "ide-cd" => {
                let drive = pairs.get("drive").context("it needs a drive")?;
                let disk = self.drives.remove(drive);
                let mut disk = disk.with_context(|| format!("there is no drive {drive}"))?;
                if let Some(serial) = pairs.get("serial") {
                    serial.clone_into(&mut disk.serial);
                }
                disk.model = pairs.get("model").unwrap_or_default().to_owned();
                match name {
                    "ide-hd" | "ide-cd" => {
                        let bus = pairs.get("bus").map(|bus| bus.trim_start_matches("ide."));
                        let number = |text: Option<&str>| text.map(str::parse::<u32>).transpose();
                        let place = number(bus).context("bus: it is to be ide.0 or so")?;
                        let unit = number(pairs.get("unit")).context("unit: no number")?;
                        let place = place.map(|bus| 2 * bus + unit.unwrap_or(0));
                        self.add_ide(place, disk, name == "ide-cd");
                    }
                    "scsi-cd" => self.machine.disks.push(as_cdrom(disk)),
                    "scsi-hd" => {
                        let id = if disk.serial.is_empty() {
                            drive
                        } else {
                            &disk.serial
                        };
                        self.machine.disks.push(DiskArg {
                            bus: Bus::Scsi,
                            model: pairs.get("product").unwrap_or(MODEL).to_owned(),
                            id: pairs.get("device_id").unwrap_or(id).to_owned(),
                            ..disk
                        });
                    }
                    _ => {
                        let bus = Bus::Virtio;
                        self.machine.disks.push(DiskArg { bus, ..disk });
                    }
                }
            }
            "virtio-net-pci" | "virtio-net" | "e1000" => self.adapter(name, pairs.get("mac"))?,
            "isa-debug-exit" => self.machine.front.exits.push(DebugExit::new(pairs)?),
            "virtio-serial" | "virtio-serial-pci" => {
                let id = pairs.get("id").unwrap_or_default().to_owned();
                self.machine.front.ports.push(PortsDevice {
                    id,
                    lines: Vec::new(),
                });
            }
            "virtserialport" | "virtconsole" => self.port(pairs)?,
            // They are there already, or would only watch guests that hang, or be for a screen that
            // nobody sees.
            _ => {}
        }
        Ok(())
    }

    /// A line of its own between programs, on the device that it names or on the last one.
    fn port(&mut self, pairs: &Pairs) -> Result<()> {
        let stream = self.chardev(pairs.get("chardev").context("it needs a chardev")?)?;
        let is_console = pairs.first == "virtconsole";
        let bus = pairs.get("bus").map(|bus| bus.trim_end_matches(".0"));
        let mut devices = self.machine.front.ports.iter_mut().rev();
        let device = devices.find(|device| bus.is_none_or(|bus| bus == device.id));
        let device = device.context("it needs a -device virtio-serial-pci before it")?;
        let is_free = |number: &u16| device.lines.iter().all(|line| line.number != *number);
        let number = match pairs.get("nr") {
            Some(number) => number.parse().context("no number of a port")?,
            // The first one is for consoles.
            None => (u16::from(!is_console)..).find(is_free).unwrap_or(u16::MAX),
        };
        device.lines.push(PortLine {
            number,
            name: pairs.get("name").unwrap_or_default().to_owned(),
            is_console,
            stream,
        });
        Ok(())
    }
}

/// Those that a guest can have, and those that it does not miss.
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

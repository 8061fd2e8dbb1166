//! QEMU's options, of those that tools pass which run tests in virtual machines, each with QEMU's
//! meaning. What is not known is refused by name.

mod devices;
mod drives;
mod monitors;
mod network;
mod others;
mod processors;

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use linux_guests::size;
use machine::disk_image::Access;

use super::monitor::Language;
use super::pairs::Pairs;
use super::sandbox::Sandbox;
use super::stream::{Stream, To};
use super::{Error, Folder, Machine};
use crate::DiskArg;
use crate::os_text;
use drives::IdeDisk;
use network::Network;

/// What a command line comes to.
#[derive(Debug)]
pub enum Answer {
    /// Run this VM.
    Run(Box<Machine>),
    /// Somebody asks what this is.
    Say(String),
    /// Somebody asks the same by its protocol, of a machine without anything to run.
    Talk,
    /// `-machine none` runs nothing until it is killed; tools try options with it.
    Idle,
}

/// What is put together only when all was read: an option may name what comes after it.
#[derive(Default)]
struct Parts {
    machine: Machine,
    serials: Vec<OsString>,
    /// By their identifiers.
    streams: HashMap<String, Stream>,
    file_systems: HashMap<String, Folder>,
    drives: HashMap<String, DiskArg>,
    ide: Vec<IdeDisk>,
    /// What a BIOS starts, by QEMU's letters.
    boot_order: Option<String>,
    network: Network,
    devices: Vec<String>,
    monitors: Vec<(Language, OsString)>,
    /// Those of `-mon`, by their chardev.
    chardev_monitors: Vec<(Language, String)>,
    /// Descriptors that this program was started with, by the set that they are in.
    descriptors: HashMap<String, String>,
    has_no_screen: bool,
    has_no_defaults: bool,
    /// The serial line and the monitor share the terminal.
    is_shared: bool,
    keeps_disks: bool,
    wants_kvm: bool,
    /// The named processor has x86-64-v3.
    wants_v3: bool,
    has_no_machine: bool,
    /// The guest waits until gdb has it begin.
    waits: bool,
}

/// Parses QEMU's arguments, without the program name. Reads the boot sectors of IDE disks.
///
/// # Errors
///
/// If an option is invalid or unsupported.
pub fn parse(line: &[OsString]) -> Result<Answer, Error> {
    Ok(parse_options(line)?)
}

fn parse_options(line: &[OsString]) -> Result<Answer> {
    let mut parts = Parts::default();
    (parts.machine.memory_mib, parts.machine.vcpus) = (128, 1);
    let mut words = line.iter();
    while let Some(word) = words.next() {
        let text = word.to_string_lossy();
        let Some(name) = text.strip_prefix("--").or_else(|| text.strip_prefix('-')) else {
            parts.value("hda", word).with_context(|| text.to_string())?;
            continue;
        };
        match name {
            "version" => return Ok(Answer::Say(VERSION.to_owned())),
            "h" | "help" => return Ok(Answer::Say(help())),
            _ if FLAGS.contains(&name) => {
                parts.flag(name);
                continue;
            }
            _ if !VALUES.split(' ').any(|known| known == name) => {
                bail!("option -{name} {}", others::remedy(name))
            }
            _ => {}
        }
        let value = words
            .next()
            .with_context(|| format!("-{name} needs a value"))?;
        if let Some(list) = others::list(name).filter(|_| value == "help" || value == "?") {
            return Ok(Answer::Say(list));
        }
        parts
            .value(name, value)
            .with_context(|| format!("-{name} {}", value.display()))?;
    }
    if parts.only_talks() {
        return Ok(Answer::Talk);
    }
    if parts.has_no_machine && parts.monitors.is_empty() && !parts.has_kernel() {
        return Ok(Answer::Idle);
    }
    Ok(Answer::Run(Box::new(parts.finish()?)))
}

impl Parts {
    fn flag(&mut self, name: &str) {
        match name {
            "nographic" => (self.has_no_screen, self.is_shared) = (true, true),
            "nodefaults" => self.has_no_defaults = true,
            "no-reboot" => self.machine.front.ends_with_reset = true,
            "enable-kvm" => self.wants_kvm = true,
            "snapshot" => self.keeps_disks = true,
            "s" => self.machine.gdb_port = Some(1234),
            "S" => self.waits = true,
            _ => {}
        }
    }

    fn value(&mut self, name: &str, value: &OsStr) -> Result<()> {
        let pairs = Pairs::new(value);
        let text = value.to_string_lossy();
        let id = || pairs.get("id").context("it needs an id").map(str::to_owned);
        match name {
            "kernel" => self.machine.kernel = Some(value.into()),
            "initrd" => self.machine.initrd = Some(value.into()),
            "append" => self.machine.cmdline = Some(value.into()),
            "m" => {
                let mib = size::mebibytes(pairs.get("size").unwrap_or(&pairs.first));
                self.machine.memory_mib = mib.context("expected whole MiB, such as 512M or 2G")?;
            }
            "smp" => self.processors(&pairs)?,
            "accel" => {
                self.wants_kvm |= pairs.first == "kvm";
                if pairs.get("thread") == Some("multi") {
                    self.machine.vcpu_threads = true;
                }
            }
            "M" | "machine" => self.machine_type(&pairs)?,
            "cpu" => self.wants_v3 = processors::has_v3(&pairs.first),
            "display" if text.starts_with("vnc=") => {
                let note = "there is no VNC server; screendump of -qmp takes pictures";
                self.machine.notes.push(note.to_owned());
            }
            "display" | "vga" => self.has_no_screen |= text == "none",
            "serial" => self.serials.push(value.to_owned()),
            "monitor" => self.monitors.push((Language::Human, value.to_owned())),
            "qmp" => self.monitors.push((Language::Qmp, value.to_owned())),
            "mon" => {
                let id = pairs.get("chardev").unwrap_or(&pairs.first).to_owned();
                let is_qmp = pairs.get("mode") == Some("control");
                let language = if is_qmp {
                    Language::Qmp
                } else {
                    Language::Human
                };
                self.chardev_monitors.push((language, id));
            }
            "chardev" => {
                self.streams.insert(id()?, Stream::of_chardev(&pairs)?);
            }
            "add-fd" => {
                let set = pairs.get("set").context("it needs a set")?;
                let number = pairs.get("fd").context("it needs an fd")?;
                self.descriptors.insert(set.to_owned(), number.to_owned());
            }
            "fsdev" => {
                self.file_systems.insert(id()?, folder(&pairs, "")?);
            }
            "virtfs" => {
                let tag = pairs.get("mount_tag").context("it needs a mount_tag")?;
                self.machine.front.folders.push(folder(&pairs, tag)?);
            }
            "drive" => self.drive(&pairs)?,
            "hda" | "hdb" | "hdc" | "hdd" => {
                let index = name.as_bytes()[2] - b'a';
                let index = index.to_string();
                self.drive(&Pairs::of(&[("file", value), ("index", index.as_ref())]))?;
            }
            "cdrom" => {
                let (index, media) = ("2".as_ref(), "cdrom".as_ref());
                self.drive(&Pairs::of(&[
                    ("file", value),
                    ("index", index),
                    ("media", media),
                ]))?;
            }
            "boot" => self.boot_from(&pairs)?,
            "pidfile" => self.machine.front.pid_file = Some(value.into()),
            "gdb" => {
                let port = text
                    .strip_prefix("tcp:")
                    .and_then(|at| at.rsplit(':').next());
                let port = port.and_then(|port| port.parse().ok());
                self.machine.gdb_port = Some(port.context("it must be tcp::PORT")?);
            }
            "sandbox" => self.machine.sandbox = Sandbox::of(&pairs)?,
            // They name each other in any order.
            "device" => self.devices.push(text.into_owned()),
            "net" | "nic" | "netdev" => self.network(name, &pairs)?,
            "parallel" if text != "none" => bail!("there is none here but \"none\""),
            "bios" => self.machine.bios = Some(value.into()),
            // Of the processor and the rest the guest has what there is.
            _ => {}
        }
        Ok(())
    }

    fn has_kernel(&self) -> bool {
        self.machine.kernel.is_some()
    }

    fn finish(mut self) -> Result<Machine> {
        for device in std::mem::take(&mut self.devices) {
            let pairs = Pairs::new(&device);
            let added = self.device(&pairs);
            added.with_context(|| format!("-device {device}"))?;
        }
        self.name_disks()?;
        self.finish_network();
        self.machine.front.waits = self.waits;
        if self.waits && self.machine.gdb_port.is_none() {
            bail!("-S: with -s gdb has the guest begin; no monitor here does, so leave it out");
        }
        if self.keeps_disks {
            let disks = self.machine.disks.iter_mut();
            for disk in disks.filter(|disk| disk.access == Access::Write) {
                disk.access = Access::Snapshot;
            }
        }
        if !self.has_kernel() && self.machine.disks.is_empty() {
            bail!("there is nothing to boot: -kernel is needed, or a disk (-drive)");
        }
        if self.machine.sandbox.is_some_and(Sandbox::denies_programs)
            && !self.machine.front.ends_with_reset
        {
            let note = "-sandbox with spawn=deny: a reset ends the machine, as with -no-reboot";
            self.machine.notes.push(note.to_owned());
            self.machine.front.ends_with_reset = true;
        }
        let mut lines = self.serial_lines()?.into_iter();
        self.machine.front.serial = lines.next().unwrap_or_default();
        self.machine.front.serials = lines.collect();
        self.finish_monitors()?;
        self.finish_processors();
        Ok(self.machine)
    }

    /// Where the serial ports lead, of which there is one at least.
    fn serial_lines(&self) -> Result<Vec<Stream>> {
        if self.serials.len() > SERIAL_PORTS {
            bail!(
                "there are {SERIAL_PORTS} serial ports, not {}",
                self.serials.len()
            );
        }
        if self.serials.is_empty() {
            return match self.has_no_screen {
                _ if self.has_no_defaults => Ok(vec![Stream::to(To::Nowhere)]),
                false => bail!("there is no screen here: add -nographic or -serial stdio"),
                true => Ok(vec![Stream {
                    has_commands: self.is_shared,
                    ..Stream::to(To::Standard)
                }]),
            };
        }
        let lines = self.serials.iter().map(|line| {
            let stream = self.stream(line);
            stream.with_context(|| format!("-serial {}", line.display()))
        });
        lines.collect()
    }

    /// Where a line leads, by itself or by the name of a chardev.
    fn stream(&self, text: &OsStr) -> Result<Stream> {
        match os_text::strip_prefix(text, "chardev:") {
            Some(id) => self.chardev(&id.to_string_lossy()),
            None => Stream::of_text(text),
        }
    }

    fn chardev(&self, id: &str) -> Result<Stream> {
        let stream = self.streams.get(id);
        let mut stream = stream
            .with_context(|| format!("there is no chardev {id}"))?
            .clone();
        if let To::File(path) | To::Pipe(path) = &mut stream.to
            && let Some(set) = path
                .to_str()
                .and_then(|path| path.strip_prefix("/dev/fdset/"))
        {
            let descriptor = self.descriptors.get(set);
            let descriptor =
                descriptor.with_context(|| format!("there is no -add-fd set={set}"))?;
            *path = PathBuf::from(format!("/proc/self/fd/{descriptor}"));
        }
        Ok(stream)
    }
}

fn folder(pairs: &Pairs, tag: &str) -> Result<Folder> {
    if pairs.first != "local" {
        bail!("folders are local here");
    }
    Ok(Folder {
        tag: tag.to_owned(),
        path: pairs.path("path").context("it needs a path")?.into(),
        read_only: pairs.is_on("readonly", false),
    })
}

fn help() -> String {
    format!(
        "{VERSION}Tests that start QEMU run on softmetal's engine by this name. Options, each as QEMU has it:\n  -{}\nWith a value:\n  -{}\n",
        FLAGS.join(" -"),
        VALUES.replace(' ', " -")
    )
}

/// Tools read the number, and pass what that version knows.
const VERSION: &str = concat!(
    "QEMU emulator version 7.2.0 (in its place: softmetal boot ",
    env!("CARGO_PKG_VERSION"),
    ")\n"
);
/// Those that a PC has.
const SERIAL_PORTS: usize = 4;
const FLAGS: [&str; 17] = [
    "nographic",
    "nodefaults",
    "no-user-config",
    "no-reboot",
    "no-acpi",
    "enable-kvm",
    "snapshot",
    "no-fd-bootchk",
    "no-hpet",
    "usb",
    "s",
    "S",
    "full-screen",
    "show-cursor",
    "no-quit",
    "mem-prealloc",
    "only-migratable",
];
const VALUES: &str = "kernel initrd append m smp cpu accel M machine display vga serial chardev mon monitor qmp add-fd fsdev virtfs drive hda hdb hdc \
    hdd cdrom boot device object net nic netdev parallel bios name global rtc echr uuid watchdog watchdog-action pidfile gdb sandbox k L msg overcommit \
    mem-path audiodev usbdevice";

#[cfg(test)]
mod tests;

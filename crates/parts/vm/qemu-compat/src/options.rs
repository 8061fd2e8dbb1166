//! Parses the QEMU options that test tools use. Any other option is rejected by name.

mod devices;
mod drives;
mod help;
mod monitors;
mod network;
mod processors;

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use linux_guests::size;
use machine::devices::disk_image::Access;

use super::chardev_config::{Backend, ChardevConfig};
use super::monitor::MonitorMode;
use super::properties::Properties;
use super::sandbox::Sandbox;
use super::{Error, SharedDir, VmConfig};
use crate::DiskConfig;
use crate::os_text;
use drives::IdeDisk;
use network::Network;

/// The action that a command line requests.
#[derive(Debug)]
pub enum Action {
    /// Run this VM.
    Run(Box<VmConfig>),
    /// Print the given help or version text, and exit.
    Print(String),
    /// Call [`serve_qmp_on_stdio`](crate::serve_qmp_on_stdio). Tools use such a command line to
    /// probe QEMU's capabilities.
    ServeQmp,
    /// Do nothing until the process is killed. This is the result of `-machine none`, which tools
    /// use to test whether options are supported.
    Idle,
}

/// The options parsed so far. References between options are resolved at the end, because an option
/// may refer to a later one.
#[derive(Default)]
struct Parser {
    vm: VmConfig,
    serials: Vec<OsString>,
    /// Backends by ID.
    streams: HashMap<String, ChardevConfig>,
    file_systems: HashMap<String, SharedDir>,
    drives: HashMap<String, DiskConfig>,
    ide: Vec<IdeDisk>,
    /// The drive letters of `-boot`.
    boot_order: Option<String>,
    network: Network,
    devices: Vec<String>,
    monitors: Vec<(MonitorMode, OsString)>,
    /// The chardev ID of each `-mon`.
    chardev_monitors: Vec<(MonitorMode, String)>,
    /// The descriptors of `-add-fd`, by set.
    descriptors: HashMap<String, String>,
    has_no_display: bool,
    has_no_defaults: bool,
    /// Whether the default serial port shares the terminal with the monitor, as with `-nographic`.
    is_shared: bool,
    snapshot: bool,
    wants_kvm: bool,
    /// The CPU model includes x86-64-v3.
    wants_v3: bool,
    has_no_machine: bool,
    /// `-S`.
    waits: bool,
}

/// Parses QEMU's arguments, without the program name. Reads the boot sectors of IDE disks.
///
/// # Errors
///
/// If an option is invalid or unsupported.
pub fn parse(line: &[OsString]) -> Result<Action, Error> {
    Ok(parse_options(line)?)
}

fn parse_options(line: &[OsString]) -> Result<Action> {
    let mut parts = Parser::default();
    (parts.vm.memory_mib, parts.vm.vcpus) = (128, 1);
    let mut words = line.iter();
    while let Some(word) = words.next() {
        let text = word.to_string_lossy();
        let Some(name) = text.strip_prefix("--").or_else(|| text.strip_prefix('-')) else {
            parts
                .parse_option_with_value("hda", word)
                .with_context(|| text.to_string())?;
            continue;
        };
        match name {
            "version" => return Ok(Action::Print(VERSION.to_owned())),
            "h" | "help" => return Ok(Action::Print(help())),
            _ if FLAGS.contains(&name) => {
                parts.parse_flag(name);
                continue;
            }
            _ if !VALUES.split(' ').any(|known| known == name) => {
                bail!("option -{name} {}", help::unsupported_option_advice(name))
            }
            _ => {}
        }
        let value = words
            .next()
            .with_context(|| format!("-{name} needs a value"))?;
        if let Some(list) = help::option_help(name).filter(|_| value == "help" || value == "?") {
            return Ok(Action::Print(list));
        }
        parts
            .parse_option_with_value(name, value)
            .with_context(|| format!("-{name} {}", value.display()))?;
    }
    if parts.is_qmp_probe() {
        return Ok(Action::ServeQmp);
    }
    if parts.has_no_machine && parts.monitors.is_empty() && !parts.has_kernel() {
        return Ok(Action::Idle);
    }
    Ok(Action::Run(Box::new(parts.finish()?)))
}

impl Parser {
    fn parse_flag(&mut self, name: &str) {
        match name {
            "nographic" => (self.has_no_display, self.is_shared) = (true, true),
            "nodefaults" => self.has_no_defaults = true,
            "no-reboot" => self.vm.qemu.no_reboot = true,
            "enable-kvm" => self.wants_kvm = true,
            "snapshot" => self.snapshot = true,
            "s" => self.vm.gdb_port = Some(1234),
            "S" => self.waits = true,
            _ => {}
        }
    }

    fn parse_option_with_value(&mut self, name: &str, value: &OsStr) -> Result<()> {
        let properties = Properties::new(value);
        let text = value.to_string_lossy();
        let id = || {
            properties
                .get("id")
                .context("it needs an id")
                .map(str::to_owned)
        };
        match name {
            "kernel" => self.vm.kernel = Some(value.into()),
            "initrd" => self.vm.initrd = Some(value.into()),
            "append" => self.vm.cmdline = Some(value.into()),
            "m" => {
                let mib = size::mebibytes(properties.get("size").unwrap_or(&properties.first));
                self.vm.memory_mib = mib.context("expected whole MiB, such as 512M or 2G")?;
            }
            "smp" => self.parse_smp(&properties)?,
            "accel" => {
                self.wants_kvm |= properties.first == "kvm";
                if properties.get("thread") == Some("multi") {
                    self.vm.vcpu_threads = true;
                }
            }
            "M" | "machine" => self.parse_machine(&properties)?,
            "cpu" => self.wants_v3 = processors::supports_x86_64_v3(&properties.first),
            "display" if text.starts_with("vnc=") => {
                let note = "there is no VNC server; screendump of -qmp takes screenshots";
                self.vm.notes.push(note.to_owned());
            }
            "display" | "vga" => self.has_no_display |= text == "none",
            "serial" => self.serials.push(value.to_owned()),
            "monitor" => self.monitors.push((MonitorMode::Human, value.to_owned())),
            "qmp" => self.monitors.push((MonitorMode::Qmp, value.to_owned())),
            "mon" => {
                let id = properties
                    .get("chardev")
                    .unwrap_or(&properties.first)
                    .to_owned();
                let is_qmp = properties.get("mode") == Some("control");
                let mode = if is_qmp {
                    MonitorMode::Qmp
                } else {
                    MonitorMode::Human
                };
                self.chardev_monitors.push((mode, id));
            }
            "chardev" => {
                self.streams
                    .insert(id()?, ChardevConfig::from_chardev(&properties)?);
            }
            "add-fd" => {
                let set = properties.get("set").context("it needs a set")?;
                let number = properties.get("fd").context("it needs an fd")?;
                self.descriptors.insert(set.to_owned(), number.to_owned());
            }
            "fsdev" => {
                self.file_systems
                    .insert(id()?, parse_fsdev(&properties, "")?);
            }
            "virtfs" => {
                let tag = properties
                    .get("mount_tag")
                    .context("it needs a mount_tag")?;
                self.vm.qemu.dirs.push(parse_fsdev(&properties, tag)?);
            }
            "drive" => self.add_drive(&properties)?,
            "hda" | "hdb" | "hdc" | "hdd" => {
                let index = name.as_bytes()[2] - b'a';
                let index = index.to_string();
                self.add_drive(&Properties::from_pairs(&[
                    ("file", value),
                    ("index", index.as_ref()),
                ]))?;
            }
            "cdrom" => {
                let (index, media) = ("2".as_ref(), "cdrom".as_ref());
                self.add_drive(&Properties::from_pairs(&[
                    ("file", value),
                    ("index", index),
                    ("media", media),
                ]))?;
            }
            "boot" => self.parse_boot_order(&properties)?,
            "pidfile" => self.vm.qemu.pid_file = Some(value.into()),
            "gdb" => {
                let port = text
                    .strip_prefix("tcp:")
                    .and_then(|at| at.rsplit(':').next());
                let port = port.and_then(|port| port.parse().ok());
                self.vm.gdb_port = Some(port.context("it must be tcp::PORT")?);
            }
            "sandbox" => self.vm.sandbox = Sandbox::from_properties(&properties)?,
            // Parse devices at the end, because a device may appear before its backend on the
            // command line.
            "device" => self.devices.push(text.into_owned()),
            "net" | "nic" | "netdev" => self.parse_network_option(name, &properties)?,
            "parallel" if text != "none" => bail!("only \"none\" is supported"),
            "bios" => self.vm.bios = Some(value.into()),
            // The remaining options are accepted and have no effect.
            _ => {}
        }
        Ok(())
    }

    fn has_kernel(&self) -> bool {
        self.vm.kernel.is_some()
    }

    fn finish(mut self) -> Result<VmConfig> {
        for device in std::mem::take(&mut self.devices) {
            let properties = Properties::new(&device);
            let added = self.add_device(&properties);
            added.with_context(|| format!("-device {device}"))?;
        }
        self.finish_ide_disks()?;
        self.finish_network();
        self.vm.qemu.waits = self.waits;
        if self.waits && self.vm.gdb_port.is_none() {
            bail!("-S: only gdb can resume the guest: add -s, or omit -S");
        }
        if self.snapshot {
            let disks = self.vm.disks.iter_mut();
            for disk in disks.filter(|disk| disk.access == Access::Write) {
                disk.access = Access::Snapshot;
            }
        }
        if !self.has_kernel() && self.vm.disks.is_empty() && self.vm.bios.is_none() {
            bail!("there is nothing to boot: -kernel is needed, or a disk (-drive), or -bios");
        }
        if self.vm.sandbox.is_some_and(Sandbox::denies_programs) && !self.vm.qemu.no_reboot {
            let note = "-sandbox with spawn=deny: a reset ends the machine, as with -no-reboot";
            self.vm.notes.push(note.to_owned());
            self.vm.qemu.no_reboot = true;
        }
        let mut lines = self.serial_lines()?.into_iter();
        self.vm.qemu.serial = lines.next().unwrap_or_default();
        self.vm.qemu.serials = lines.collect();
        self.finish_monitors()?;
        self.finish_processors();
        Ok(self.vm)
    }

    /// The backends of the serial ports; there is at least one.
    fn serial_lines(&self) -> Result<Vec<ChardevConfig>> {
        if self.serials.len() > SERIAL_PORTS {
            bail!(
                "there are {SERIAL_PORTS} serial ports, not {}",
                self.serials.len()
            );
        }
        if self.serials.is_empty() {
            return match self.has_no_display {
                _ if self.has_no_defaults => Ok(vec![ChardevConfig::for_backend(Backend::Null)]),
                false => bail!("there is no graphical display: add -nographic or -serial stdio"),
                true => Ok(vec![ChardevConfig {
                    is_multiplexed: self.is_shared,
                    ..ChardevConfig::for_backend(Backend::Stdio)
                }]),
            };
        }
        let lines = self.serials.iter().map(|line| {
            let stream = self.resolve_backend(line);
            stream.with_context(|| format!("-serial {}", line.display()))
        });
        lines.collect()
    }

    /// Returns the character device that `text` specifies, either inline or as `chardev:ID`.
    fn resolve_backend(&self, text: &OsStr) -> Result<ChardevConfig> {
        match os_text::strip_prefix(text, "chardev:") {
            Some(id) => self.chardev(&id.to_string_lossy()),
            None => ChardevConfig::from_inline(text),
        }
    }

    fn chardev(&self, id: &str) -> Result<ChardevConfig> {
        let stream = self.streams.get(id);
        let mut stream = stream
            .with_context(|| format!("there is no chardev {id}"))?
            .clone();
        if let Backend::File(path) | Backend::Pipe(path) = &mut stream.to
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

fn parse_fsdev(properties: &Properties, tag: &str) -> Result<SharedDir> {
    if properties.first != "local" {
        bail!("only the fsdev driver \"local\" is supported");
    }
    Ok(SharedDir {
        tag: tag.to_owned(),
        path: properties.path("path").context("it needs a path")?.into(),
        read_only: properties.is_on("readonly", false),
    })
}

fn help() -> String {
    format!(
        "{VERSION}Runs QEMU command lines on softmetal. Supported flags:\n  -{}\nWith a value:\n  -{}\n",
        FLAGS.join(" -"),
        VALUES.replace(' ', " -")
    )
}

/// The QEMU version that we report. Tools use it to decide which options to pass.
const VERSION: &str = concat!(
    "QEMU emulator version 7.2.0 (in its place: softmetal boot ",
    env!("CARGO_PKG_VERSION"),
    ")\n"
);
/// COM1 to COM4.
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

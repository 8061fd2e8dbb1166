//! Parsers for option values.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::str::FromStr;

use linux_guests::size;
use machine::devices::disk_image::Access;
use qemu_compat::{Bus, DiskConfig, disk_format};

use crate::os_text;

/// The number of times that a block is executed before it is translated. `None` disables
/// translation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Threshold(pub(crate) Option<u32>);

pub(super) fn parse_threshold(text: &str) -> Result<Threshold, String> {
    if text == "never" {
        return Ok(Threshold(None));
    }
    let number = text
        .parse()
        .map_err(|_| "a number, or \"never\"".to_owned())?;
    Ok(Threshold(Some(number)))
}

/// Which guest programs run natively.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirectArg {
    Off,
    /// A program runs natively after it has computed for this many milliseconds.
    After(u64),
}

impl FromStr for DirectArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "off" {
            return Ok(Self::Off);
        }
        let number = text.parse();
        number
            .map(Self::After)
            .map_err(|_| "a number of milliseconds, or \"off\"".to_owned())
    }
}

/// A host port, and the guest port that it is forwarded to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Forward {
    pub(crate) from: u16,
    pub(crate) to: u16,
}

pub(super) fn parse_forward(text: &str) -> Result<Forward, String> {
    let ports = text.split_once(':').and_then(|(from, to)| {
        let (from, to) = (from.trim().parse().ok()?, to.trim().parse().ok()?);
        (to > 0).then_some(Forward { from, to })
    });
    ports.ok_or_else(|| "a host port and a guest port, such as 2222:22".to_owned())
}

/// Parses a disk option. Flags are split off from the right, because the file name may contain
/// commas.
pub(super) fn parse_disk(text: &OsStr) -> Result<DiskConfig, String> {
    let mut file = text;
    let mut access = None;
    let mut format = None;
    while let Some((before, word)) = os_text::rsplit_once(file, b',') {
        let word = word.to_string_lossy();
        if let Some(name) = word.strip_prefix("format=") {
            format = Some(disk_format(name)?);
            file = before;
            continue;
        }
        let asked = match &*word {
            "rw" => Access::Write,
            "ro" => Access::Read,
            "snapshot" => Access::Snapshot,
            _ => break,
        };
        if access.is_some_and(|other| other == Access::Write || asked == Access::Write) {
            return Err("rw cannot be combined with ro or snapshot".to_owned());
        }
        // `ro` overrides `snapshot`: a read-only disk needs no overlay.
        access = match access {
            Some(Access::Read) => access,
            _ => Some(asked),
        };
        file = before;
    }
    if file.is_empty() {
        return Err("the file name is missing".to_owned());
    }
    Ok(DiskConfig {
        file: PathBuf::from(file),
        bus: if access.is_some() {
            Bus::Virtio
        } else {
            Bus::Ata
        },
        access: access.unwrap_or(Access::Snapshot),
        format,
        model: "softmetal disk".to_owned(),
        serial: String::new(),
        id: String::new(),
    })
}

/// The guest's root file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RootArg {
    /// `/dev/vda`.
    Device(String),
    /// `UUID=...`, `LABEL=...` and the like.
    Tagged(Tag, String),
}

/// The ways to identify a volume, as in fstab.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tag {
    /// A file system's identifier.
    Uuid,
    /// A file system's label.
    Label,
    /// A partition's identifier.
    PartUuid,
    /// A partition's label.
    PartLabel,
}

impl Tag {
    pub(crate) const ALL: [(&str, Self); 4] = [
        ("UUID", Self::Uuid),
        ("LABEL", Self::Label),
        ("PARTUUID", Self::PartUuid),
        ("PARTLABEL", Self::PartLabel),
    ];

    pub(crate) fn name(self) -> &'static str {
        let mut all = Self::ALL.iter();
        let found = all.find(|(_, tag)| *tag == self);
        found.map_or("", |(name, _)| name)
    }

    /// Whether the tag is a UUID rather than a label.
    pub(crate) fn is_identifier(self) -> bool {
        matches!(self, Self::Uuid | Self::PartUuid)
    }
}

pub(super) fn parse_root(text: &str) -> Result<RootArg, String> {
    if let Some((key, value)) = text.split_once('=')
        && let Some((_, tag)) = Tag::ALL.iter().find(|(name, _)| *name == key)
    {
        return Ok(RootArg::Tagged(*tag, value.trim_matches('"').to_owned()));
    }
    let name = text.strip_prefix("/dev/").unwrap_or_default();
    let plain = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let message = "a guest disk, such as /dev/vda, UUID=..., LABEL=... or PARTUUID=...";
    plain
        .then(|| RootArg::Device(text.to_owned()))
        .ok_or_else(|| message.to_owned())
}

/// Parses an address, which is hexadecimal if it starts with `0x`.
pub(super) fn parse_address(text: &str) -> Result<u64, String> {
    let number = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse(),
    };
    number.map_err(|_| "an address, such as 0xdead0000".to_owned())
}

/// Parses a balloon size, and returns it in MiB. Unlike a memory size, it may be 0.
pub(super) fn parse_balloon_size(text: &str) -> Result<u64, String> {
    match text {
        "0" => Ok(0),
        _ => parse_memory_size(text),
    }
}

/// Parses a memory size into MiB.
pub(super) fn parse_memory_size(text: &str) -> Result<u64, String> {
    let mib = size::mebibytes(text);
    mib.filter(|mib| (1..=MEMORY_MAX).contains(mib))
        .ok_or_else(|| "whole MiB, such as 512, 512M or 2G, up to 64G".to_owned())
}

/// Parses a duration into seconds.
pub(super) fn parse_duration(text: &str) -> Result<u64, String> {
    if let Ok(seconds) = text.parse() {
        return Ok(seconds);
    }
    match humantime::parse_duration(text) {
        Ok(time) if time.subsec_nanos() == 0 => Ok(time.as_secs()),
        _ => Err("whole seconds, or a time such as 90s, 5m or 1h".to_owned()),
    }
}

const MEMORY_MAX: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use machine::devices::disk_image::Format;

    use super::*;

    fn parse_disk(text: &str) -> Result<DiskConfig, String> {
        super::parse_disk(text.as_ref())
    }

    #[test]
    fn parses_disk_flags() {
        let parsed = |text| {
            parse_disk(text).map(|disk| (disk.file.display().to_string(), disk.bus, disk.access))
        };
        let of = |name: &str, bus, access| Ok((name.to_owned(), bus, access));
        let own = of("a,b.img", Bus::Ata, Access::Snapshot);
        assert_eq!(parsed("a,b.img"), own);
        assert_eq!(parsed("a,rw"), of("a", Bus::Virtio, Access::Write));
        let read = of("a,b", Bus::Virtio, Access::Read);
        assert_eq!(
            (parsed("a,b,ro"), parsed("a,b,snapshot,ro")),
            (read.clone(), read)
        );
        assert!(parsed("a,ro,rw").is_err() && parsed(",rw").is_err());
        let format = |text| parse_disk(text).map(|disk| disk.format);
        assert_eq!(format("a,format=raw"), Ok(Some(Format::Raw)));
        assert_eq!(format("a,format=qcow2,rw"), Ok(Some(Format::Qcow2)));
        assert!(format("a,rw,format=vmdk").unwrap_err().contains("qemu-img"));
        assert_eq!(format("a,format=qcow2"), Ok(Some(Format::Qcow2)));
        let latin = super::parse_disk(OsStr::from_bytes(b"M\xfcll,1,rw")).unwrap();
        assert_eq!(latin.file.as_os_str().as_bytes(), b"M\xfcll,1");
        assert_eq!(latin.access, Access::Write);
    }

    #[test]
    fn sizes_and_times_may_have_units() {
        for (text, mib) in [
            ("96", 96),
            ("96M", 96),
            ("1G", 1024),
            ("2 GiB", 2048),
            ("2GB", 2048),
            ("1.5G", 1536),
            ("2048k", 2),
        ] {
            assert_eq!(parse_memory_size(text), Ok(mib), "{text}");
        }
        for text in ["0", "", "G", "512B", "65G", "1X", "100k", "-1"] {
            assert!(parse_memory_size(text).is_err(), "{text}");
        }
        for (text, seconds) in [("90", 90), ("90s", 90), ("5m", 300), ("1h 30m", 5400)] {
            assert_eq!(parse_duration(text), Ok(seconds), "{text}");
        }
        assert!(parse_duration("500ms").is_err() && parse_duration("m").is_err());
    }

    #[test]
    fn parses_root_device_or_tag() {
        let tagged = |tag, value: &str| Ok(RootArg::Tagged(tag, value.to_owned()));
        assert_eq!(
            parse_root("/dev/vda1"),
            Ok(RootArg::Device("/dev/vda1".to_owned()))
        );
        assert_eq!(parse_root("LABEL=my root"), tagged(Tag::Label, "my root"));
        assert_eq!(
            parse_root("PARTUUID=\"1-02\""),
            tagged(Tag::PartUuid, "1-02")
        );
        for text in ["vda", "/dev/", "/dev/a;b", "NAME=x"] {
            assert!(parse_root(text).is_err(), "{text}");
        }
    }
}

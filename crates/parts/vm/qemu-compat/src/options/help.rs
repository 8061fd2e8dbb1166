//! Responses to `-OPTION help`, and alternatives to unsupported options.

use super::devices::DEVICES;

/// Returns the output of `-OPTION help`, or `None` if the option has no such help.
pub(super) fn option_help(option: &str) -> Option<String> {
    match option {
        "device" => Some(DEVICES.map(|name| format!("name \"{name}\"\n")).concat()),
        "accel" => Some("Accelerators supported in QEMU binary:\ntcg\nkvm\n".to_owned()),
        "netdev" => Some("Available netdev backend types:\nsocket\nstream\ntap\nuser\n".to_owned()),
        _ => None,
    }
}

/// The error text that follows an unsupported option's name.
pub(super) fn unsupported_option_advice(option: &str) -> String {
    let known = REMEDIES.iter().find(|(names, _)| {
        let mut names = names.split(' ');
        names.any(|name| name == option)
    });
    match known {
        Some((_, remedy)) => format!("is not supported: {remedy}"),
        None => "is unknown; -help lists the supported options".to_owned(),
    }
}

const REMEDIES: [(&str, &str); 11] = [
    (
        "daemonize",
        "start this program in the background, by & or setsid",
    ),
    (
        "vnc spice curses",
        "there is no display; -nographic shows the serial console, and screendump of -qmp takes screenshots",
    ),
    (
        "incoming loadvm",
        "softmetal run has snapshots, with --save and --restore",
    ),
    (
        "pflash",
        "there is no UEFI firmware; use -kernel, or a disk with a BIOS boot loader",
    ),
    (
        "fda fdb",
        "there is no floppy drive; give the image as a disk, by -hda",
    ),
    (
        "smbios",
        "there are no SMBIOS tables; pass settings with -append, or on a disk",
    ),
    ("fw_cfg", "pass settings with -append, or on a disk"),
    (
        "runas chroot",
        "start this program as that user, or in that root",
    ),
    ("icount", "softmetal run --icount is deterministic"),
    (
        "no-shutdown",
        "a guest that powers off ends this program; leave it out",
    ),
    ("soundhw", "-device AC97 is a sound card"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_option_advice_suggests_an_alternative() {
        assert!(unsupported_option_advice("daemonize").contains("background"));
        assert!(unsupported_option_advice("fdb").contains("-hda"));
        assert!(unsupported_option_advice("xyz").contains("-help"));
    }
}

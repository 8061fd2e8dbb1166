//! Responses to `-OPTION help`, and alternatives to unsupported options.

use super::devices::DEVICES;

/// The output of `-OPTION help`.
pub(super) fn list(option: &str) -> Option<String> {
    match option {
        "device" => Some(DEVICES.map(|name| format!("name \"{name}\"\n")).concat()),
        "accel" => Some("Accelerators supported in QEMU binary:\ntcg\nkvm\n".to_owned()),
        "netdev" => Some("Available netdev backend types:\nsocket\nstream\ntap\nuser\n".to_owned()),
        _ => None,
    }
}

/// The error text that follows an unsupported option's name.
pub(super) fn remedy(option: &str) -> String {
    let known = REMEDIES.iter().find(|(names, _)| {
        let mut names = names.split(' ');
        names.any(|name| name == option)
    });
    match known {
        Some((_, remedy)) => format!("is not here: {remedy}"),
        None => "is not known here; -help lists those that are".to_owned(),
    }
}

const REMEDIES: [(&str, &str); 11] = [
    (
        "daemonize",
        "start this program in the background, by & or setsid",
    ),
    (
        "vnc spice curses",
        "there is no screen to look at; -nographic has the serial line, and screendump of -qmp takes pictures",
    ),
    (
        "incoming loadvm",
        "boot --restore starts a machine that boot --save has saved",
    ),
    (
        "pflash",
        "there is no UEFI firmware; -kernel, or a disk that a BIOS starts, goes without",
    ),
    (
        "fda fdb",
        "there is no floppy drive; give the image as a disk, by -hda",
    ),
    (
        "smbios",
        "guests read no such table; hand settings over by -append, or on a disk",
    ),
    ("fw_cfg", "hand settings over by -append, or on a disk"),
    (
        "runas chroot",
        "start this program as the user, and where it is to be",
    ),
    ("icount", "boot --icount has runs that repeat"),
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
    fn unsupported_option_has_remedy() {
        assert!(remedy("daemonize").contains("background"));
        assert!(remedy("fdb").contains("-hda"));
        assert!(remedy("xyz").contains("-help"));
    }
}

//! The host's time zone, for containers that mount `/etc/localtime` or `/etc/timezone`.

use std::fs;
use std::path::Path;

use crate::initramfs::quoted;

/// Returns shell commands that write `/etc/localtime` and `/etc/timezone` in the guest, based on
/// the files in the host directory `etc`.
pub(super) fn script(etc: &Path) -> String {
    let (name, rules) = read_time_zone(etc);
    let rules: String = rules.iter().map(|byte| format!("\\{byte:03o}")).collect();
    format!(
        "printf '{rules}' > /etc/localtime\necho {} > /etc/timezone\n",
        quoted(&name)
    )
}

fn read_time_zone(etc: &Path) -> (String, Vec<u8>) {
    let localtime = etc.join("localtime");
    let name = fs::read_to_string(etc.join("timezone")).ok().or_else(|| {
        let target = fs::read_link(&localtime).ok()?;
        Some(target.to_str()?.split_once("zoneinfo/")?.1.to_owned())
    });
    let name = name.as_deref().map_or("Etc/UTC", str::trim).to_owned();
    (
        name,
        fs::read(localtime).unwrap_or_else(|_| utc_tzif_file()),
    )
}

/// A file of RFC 8536 with one time type, four bytes of names and no transitions.
fn utc_tzif_file() -> Vec<u8> {
    let counts = [0, 0, 0, 0, 1, 4].map(u32::to_be_bytes);
    [
        b"TZif",
        &[0; 16][..],
        counts.as_flattened(),
        &[0; 6],
        b"UTC\0",
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_zone_falls_back_to_localtime_link_and_then_utc() {
        let etc = tempfile::tempdir().unwrap();
        let etc = etc.path();
        assert_eq!(read_time_zone(etc), ("Etc/UTC".into(), utc_tzif_file()));
        fs::create_dir_all(etc.join("zoneinfo/Asia")).unwrap();
        fs::write(etc.join("zoneinfo/Asia/Tokyo"), "rules").unwrap();
        std::os::unix::fs::symlink("zoneinfo/Asia/Tokyo", etc.join("localtime")).unwrap();
        assert_eq!(read_time_zone(etc), ("Asia/Tokyo".into(), b"rules".into()));
        fs::write(etc.join("timezone"), "Japan\n").unwrap();
        assert_eq!(read_time_zone(etc).0, "Japan");
    }
}

//! The host's files, as a guest with `--host-tools` reads them. Skipped without apt.

use std::process::Command;

use test_support::{require, skip};

use crate::common::{TempFile, run};

/// A script that prints checksums of the names, attributes, link targets and contents of host
/// files. It uses the host's own programs.
const LOOK: &str = "export LC_ALL=C
# The guest has its own commands to power off.
find /usr/bin /usr/sbin -mindepth 1 ! -name halt ! -name poweroff ! -name reboot ! -name shutdown \\
    -printf '%p %y %m %U %G %s %T@ %l\\n' | sort | cksum
cat /bin/sh /bin/ls | cksum";
/// A script that prints the type of the host's root, then the number of virtio interrupts caused by
/// 200 opens and 200 lookups of a missing file.
const COUNT: &str = "awk '$2 == \"/host-files\" { print $3 }' /proc/1/mounts
interrupts() { awk '/virtio/ { sum += $2 } END { print sum }' /proc/interrupts; }
cd /; PATH=/usr/bin:/bin; all=$(seq 200); interrupts > /dev/null; before=$(interrupts)
for _ in $all; do true < /etc/passwd; [ -e /usr/no-such-file ]; done
echo $(($(interrupts) - before))";

#[test]
#[ignore = "system test"]
fn virtio_fs_matches_9p_and_caches_lookups() {
    require!(program "apt-get");
    let expected = Command::new("sh").args(["-c", LOOK]).output().unwrap();
    let expected = String::from_utf8(expected.stdout).unwrap();
    let given = TempFile::new("script", format!("{LOOK}\n{COUNT}").as_bytes());
    let share = ["--share", given.dir().to_str().unwrap(), "--host-tools"];
    for (option, kind, requests) in [
        ("--share-protocol=9p", "9p", 400..u32::MAX),
        // Each open costs two requests: OPEN, which checks that the file is unchanged, and RELEASE.
        ("--direct", "virtiofs", 0..500),
    ] {
        let ended = run(&[&share[..], &[option, "--run", "sh script"]].concat());
        if ended.errors.contains("does not let a stub process") {
            return skip("native-execution", &ended.errors);
        }
        let rest = ended.out.strip_prefix(&format!("{expected}{kind}\n"));
        let counted = rest.and_then(|rest| rest.trim().parse().ok());
        assert!(
            counted.is_some_and(|counted| requests.contains(&counted)),
            "{expected}{ended:?}"
        );
    }
}

//! Debian's Xen with Debian's kernel as its Dom0. Skipped without apt.

use crate::common::{TempFile, run};
use linux_guests::{Flavour, debian};
use test_support::require;

#[test]
#[ignore = "long test"]
fn long_xen_starts_linux_as_dom0() {
    require!(program "apt-get");
    let xen = require!(
        "debian-packages",
        debian::package("xen-hypervisor-4.17-amd64")
    );
    let xen = xen.join("boot/xen-4.17-amd64.gz");
    let linux = debian::obtain(Flavour::Full, None).unwrap().kernel;
    let disk = TempFile::new("initrd.img", b"");
    let commands = "cat /sys/hypervisor/type /sys/hypervisor/guest_type; echo 6 x 7 = $((6 * 7))";
    let made = run(&[
        "--guest",
        "full",
        "--write-initrd",
        disk.path(),
        "--run",
        commands,
    ]);
    assert_eq!(made.code, Some(0), "{}", made.errors);
    let ended = run(&[
        "--kernel",
        xen.to_str().unwrap(),
        "--cmdline",
        "com1=115200,8n1 console=com1 dom0_mem=512M",
        "--memory",
        "1024",
        "--module",
        &format!("{} console=hvc0 quiet", linux.display()),
        "--module",
        disk.path(),
    ]);
    assert_eq!(ended.code, Some(0), "{}\n{}", ended.out, ended.errors);
    let lines: Vec<_> = ended.out.lines().map(str::trim).collect();
    let printed = ["xen", "PV", "6 x 7 = 42"];
    assert!(
        lines.windows(3).any(|found| found == printed),
        "{}",
        ended.out
    );
}

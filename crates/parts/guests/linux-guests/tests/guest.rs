//! Boots Debian's kernel with a generated initramfs.

use linux_guests::initramfs::{Addressing, READY, RamDisk};
use linux_guests::{Flavour, debian, kernel};
use machine::{Machine, Outcome, Stop};

#[test]
#[ignore = "system test"]
fn commands_run_and_the_guest_powers_off() {
    test_support::require!("debian-packages", debian::has_apt());
    let files = debian::obtain(Flavour::Cloud, None).unwrap();
    let busybox = std::fs::read(&files.busybox).unwrap();
    let disk = RamDisk::new(&busybox, Addressing::Manual).with_commands(Some("echo $((6 * 7))"));
    let mut machine = Machine::builder(kernel::read(&files.kernel).unwrap())
        .initrd(disk.build().unwrap())
        .build()
        .unwrap();
    let stop = machine.run_to_end().unwrap();
    let printed = machine.console();
    assert_eq!(stop, Stop::Outcome(Outcome::PowerOff), "{printed}");
    let (_, after) = printed.split_once(READY).unwrap();
    assert!(after.contains("42"), "{printed}");
}

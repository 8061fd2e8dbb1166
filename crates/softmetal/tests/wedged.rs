//! A run ends with its command's code and output, whatever that leaves of the guest's kernel.

use test_support::require;

use crate::common::account::{Account, for_each_account};

/// Mounts ext4 from the device-mapper device `disk`, and leaves a file unwritten.
const MOUNT: &str = r#"PATH=$PATH:/usr/sbin:/sbin; truncate -s 16M /tmp/image
    loop=$(losetup -f --show /tmp/image); dmsetup create disk --table "0 32768 linear $loop 0"
    mke2fs -q /dev/mapper/disk; mount /dev/mapper/disk /mnt; echo data > /mnt/file"#;
const SUSPEND: &str = "dmsetup suspend --nolockfs disk";
/// Mounts a FUSE file system whose server never answers.
const SILENT_FUSE: &str = "exec 7<> /dev/fuse; mkdir /tmp/fuse
    mount -i -t fuse -o fd=7,rootmode=40000,user_id=0,group_id=0 silent /tmp/fuse";

fn wedges() -> [String; 10] {
    [
        format!("{MOUNT}; {SUSPEND}"),
        format!("{MOUNT}; dmsetup suspend disk; (: > /mnt/blocked &)"),
        format!("{MOUNT}; {SUSPEND}; (umount /mnt &); sleep 1"),
        format!("{MOUNT}; {SUSPEND}; (sync &); (cat /dev/mapper/disk &); sleep 1"),
        format!("{MOUNT}; fsfreeze -f /mnt; (echo more >> /mnt/file &); sleep 1"),
        format!(
            r#"{MOUNT}; dmsetup load disk --table "0 32768 delay $loop 0 0 $loop 0 9000000"
            dmsetup resume --nolockfs disk"#
        ),
        format!("{SILENT_FUSE}; (trap '' TERM; ls /tmp/fuse &); sleep 1"),
        format!(
            "{MOUNT}; umount /mnt; mkswap -q /dev/mapper/disk; {SUSPEND}; (swapon /dev/mapper/disk &); sleep 1"
        ),
        // A process with a real-time priority takes the only processor from the supervisor.
        "echo -1 > /proc/sys/kernel/sched_rt_runtime_us
        (trap '' TERM; chrt -f 99 sh -c 'sleep 0.5; while :; do :; done' &); sleep 0.2"
            .to_owned(),
        // The supervisor is frozen with all other processes, as soon as it signals them.
        "mkdir /sys/fs/cgroup/all; echo $PPID > /sys/fs/cgroup/all/cgroup.procs
        (trap 'echo 1 > /sys/fs/cgroup/all/cgroup.freeze' TERM; sleep 99 & wait) & sleep 1"
            .to_owned(),
    ]
}

/// Returns what the run has printed, with its code and the guest's log.
fn run(account: &Account, options: &str, wedge: &str) -> String {
    let job = format!("{wedge}\necho log > log; echo output; exit 3");
    std::fs::write(account.path("job"), job).unwrap();
    let script = format!("$RUN {options} -- sh -e job || echo $?; cat log || :; rm -f job log");
    let ended = account.succeed(&script);
    eprintln!("{options} {wedge}: {}", ended.errors);
    ended.out
}

fn suspended_device(account: &Account) {
    require!(program "dmsetup");
    assert_eq!(run(account, "--private", &wedges()[0]), "output\n3\nlog\n");
}

fn all_wedges(account: &Account) {
    require!(program "dmsetup");
    for (number, wedge) in wedges().iter().enumerate() {
        assert_eq!(run(account, "", wedge), "output\n3\nlog\n");
        // Only the supervisor can send the files of a private share.
        let has_supervisor = number < 8;
        let printed = run(account, "--private", wedge);
        assert!(printed.starts_with("output\n3\n"), "{printed}");
        assert!(printed.ends_with("log\n") || !has_supervisor, "{printed}");
    }
}

/// `dmsetup` waits for udev if that is running. The host gets udev only in a namespace of the test.
fn devices_with_udev(account: &Account) {
    require!(program "dmsetup");
    require!(program "apt-get");
    require!("root", account.run("unshare -m true").code == Some(0));
    let job = format!(
        "{MOUNT}; umount /mnt; mke2fs -qF -L label /dev/mapper/disk
        udevadm trigger --settle /dev/mapper/disk; test -b /dev/disk/by-label/label"
    );
    std::fs::write(account.path("job"), job).unwrap();
    account.succeed(
        r#"(cd ..; apt-get download -qq udev; dpkg -x udev_*.deb udev; mkdir -p udev/usr
            mv udev/usr merged)
        unshare -m sh -ec 'mount -t overlay -o lowerdir=../merged:../udev:/usr udev /usr
            $RUN --timeout 200 -- sh -e job'"#,
    );
}

for_each_account!(
    devices_with_udev,
    long_udev_as_root,
    true,
    "6.12",
    "long test"
);
for_each_account!(suspended_device, as_user, false, "6.12", "system test");
for_each_account!(all_wedges, long_as_root, true, "6.12", "long test");

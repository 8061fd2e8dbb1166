//! Differential tests with the real QEMU as the oracle. Skipped without QEMU or apt.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use linux_guests::{Flavour, debian};
use test_support::require;

use crate::common::{SOFTMETAL, run};

/// Finds the real QEMU, not a link to this program.
fn find_real_qemu() -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let mut files = std::env::split_paths(&path).map(|dir| dir.join(NAME));
    files.find(|file| {
        let real = file.canonicalize().unwrap_or_default();
        real.file_name().is_some_and(|name| name == NAME)
    })
}

/// The guest's output between two markers, and the exit code.
fn outcome(program: &Path, dir: &Path, line: &str) -> (Vec<String>, Option<i32>) {
    let mut command = Command::new(program);
    // A tilde stands for a space within a value.
    let words = line.split_whitespace().map(|word| word.replace('~', " "));
    let command = command.args(words).current_dir(dir);
    let output = command.stdin(Stdio::null()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let lines = text.lines().map(|line| line.trim().to_owned());
    let own = lines.skip_while(|line| line != "begin");
    let own: Vec<_> = own.take_while(|line| line != "end").collect();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(own.len() > 1, "{line}:\n{text}\n{errors}");
    (own, output.status.code())
}

#[test]
#[ignore = "long test"]
fn long_results_match_real_qemu() {
    let real = require!(NAME, find_real_qemu());
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let own = dir.join(NAME);
    symlink(SOFTMETAL, &own).unwrap();
    let kernel = debian::obtain(Flavour::Full, None).unwrap().kernel;
    symlink(kernel, dir.join("kernel")).unwrap();
    let initrd = dir.join("initrd");
    // 0x501 is the default port of `isa-debug-exit`.
    let commands = "dmesg -n 1; echo begin; cat /sys/class/net/*/address /etc/resolv.conf; ip -4 address show dev eth0 | grep -o 'inet [0-9./]*'
        ip route; nproc; cat /sys/block/sd?/device/model; printf '\\003' | dd of=/dev/port bs=1 seek=1281 2> /dev/null; echo end";
    let made = run(&[
        "--guest=full",
        "--net=e1000",
        "--load=ata_piix",
        "--load=sd_mod",
        "--run",
        commands,
        "--write-initrd",
        initrd.to_str().unwrap(),
    ]);
    assert_eq!(made.code, Some(0), "{made:?}");
    fs::write(dir.join("disk"), vec![0; 1 << 20]).unwrap();
    let always = "-kernel kernel -initrd initrd -append console=ttyS0~quiet~panic=-1 -m 256 -no-reboot -nographic";
    for line in [
        "-hda disk -snapshot -pidfile pid -boot c -device usb-kbd -usb",
        "-netdev user,id=n,net=192.168.76.0/24,dhcpstart=192.168.76.9,dns=192.168.76.7,host=192.168.76.1 \
         -device e1000,netdev=n,mac=52:54:00:12:34:99 -smp cores=2 -device isa-debug-exit",
    ] {
        let line = format!("{always} {line}");
        let [judge, tried] = [&real, &own].map(|program| outcome(program, dir, &line));
        assert_eq!(tried, judge, "{line}");
        assert!(!dir.join("pid").exists(), "it goes with the program");
    }
}

const NAME: &str = "qemu-system-x86_64";

//! Moves a VM from the emulator to KVM and back, through snapshots.

use std::io::Write;
use std::process::{Command, Stdio};

use crate::common::{RunOutput, SOFTMETAL, boot, run};
use linux_guests::{Flavour, Net, debian};
use test_support::require;

/// Runs with console input.
fn run_with_console_input(arguments: &[&str], text: &str) -> RunOutput {
    type_into(boot(arguments), text)
}

fn type_into(mut command: Command, text: &str) -> RunOutput {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(text.as_bytes()).unwrap();
    child.wait_with_output().unwrap().into()
}

/// Parses the guest's counter values from output lines of the form `count N`.
fn parse_counter_values(out: &str) -> Vec<u32> {
    let lines = out.lines().filter_map(|line| line.strip_prefix("count "));
    lines
        .filter_map(|number| number.trim().parse().ok())
        .collect()
}

/// Shell commands that check a shell variable, a background counter and the network on each engine.
const CHECKS: &str = "echo word: $word; echo count $(cat /count); ping -c 1 10.0.2.2; sleep 1; echo count $(cat /count)";

/// The second run uses the KVM of an outer guest with SVM, so the test needs no hardware support.
#[test]
#[ignore = "long test"]
fn long_running_guest_switches_from_emulator_to_kvm_and_back() {
    require!(program "apt-get");
    require!(
        "debian-packages",
        debian::obtain(Flavour::Full, Some(Net::Virtio))
    );
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (first, last) = (file("first.vm"), file("last.vm"));

    let count = "(n=0; while sleep 0.1; do n=$((n+1)); echo $n > /count; done) &";
    let begin = format!("word=kept; {count} sleep 0.5; echo begun-$((40+2))\n");
    let options = ["--memory", "96", "--net", "virtio", "--save", &first];
    let saved = run_with_console_input(&[&options[..], &["--expect", "begun-42"]].concat(), &begin);
    assert_eq!(saved.code, Some(0), "{}", saved.errors);

    // Copy the program into the shared directory, because it may be under /tmp, which the guest
    // cannot see.
    std::fs::copy(SOFTMETAL, file("softmetal")).unwrap();
    let go_on = format!(
        "printf '{CHECKS}; echo again-$((40+3))\\n' | ./softmetal run --engine kvm --timeout 90 \
         --restore first.vm --save last.vm --expect again-43 2>&1"
    );
    std::fs::write(file("go-on.sh"), go_on).unwrap();
    let share = dir.path().to_str().unwrap();
    let host = ["--svm", "--memory", "512", "--host-tools", "--share", share];
    let inside = run(&[&host[..], &["--run", "sh go-on.sh"]].concat());
    assert_eq!(inside.code, Some(0), "{}\n{}", inside.out, inside.errors);
    let on_kvm = inside.out;
    assert!(
        on_kvm.contains("a snapshot from the dbt engine"),
        "{on_kvm}"
    );
    assert!(on_kvm.contains("word: kept"), "{on_kvm}");
    assert!(on_kvm.contains("1 packets received"), "{on_kvm}");

    let end = format!("{CHECKS}; poweroff\n");
    let back = run_with_console_input(&["--restore", &last], &end);
    assert_eq!(back.code, Some(0), "{}", back.errors);
    assert!(back.errors.contains("a snapshot from the kvm engine"));
    assert!(back.out.contains("word: kept"), "{}", back.out);
    assert!(back.out.contains("1 packets received"), "{}", back.out);

    let counted = [
        parse_counter_values(&on_kvm),
        parse_counter_values(&back.out),
    ]
    .concat();
    assert_eq!(counted.len(), 4, "{on_kvm}\n{}", back.out);
    assert!(counted.is_sorted() && counted[0] > 0, "{counted:?}");
    assert!(counted[0] < counted[1] && counted[2] < counted[3]);
}

#[test]
fn recording_requires_emulator() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("run");
    let record = ["--record", file.to_str().unwrap()];
    let ended = run(&[&["--guest", "embedded", "--engine", "kvm"], &record[..]].concat());
    assert_eq!(ended.code, Some(2), "{}", ended.errors);
    assert!(ended.errors.contains("--record"), "{}", ended.errors);
}

/// Builds a `softmetal run` that uses the KVM engine. It runs on `soft-kvm` if the host has no KVM.
fn on_kvm(arguments: &[&str]) -> Command {
    let mut command = Command::new(SOFTMETAL);
    command
        .args([
            "kvm",
            SOFTMETAL,
            "run",
            "--engine",
            "kvm",
            "--timeout",
            "500",
        ])
        .args(arguments);
    command
}

#[test]
#[ignore = "long test"]
fn long_iommu_remaps_dma_and_interrupts_on_kvm() {
    require!(program "apt-get");
    let script = "ping -c 2 10.0.2.2 && head -c 4096 /dev/hwrng | wc -c && ! dmesg | grep 'DMAR.*fault' \
                  && grep DMA /sys/class/net/eth0/device/iommu_group/type \
                  && grep 'IR-IO-APIC.*eth0' /proc/interrupts && grep IR-PCI-MSI /proc/interrupts";
    let options = [
        "--guest=full",
        "--iommu",
        "--cpus",
        "2",
        "--net",
        "e1000",
        "--rng",
        "--run",
        script,
    ];
    let ended: RunOutput = on_kvm(&options).output().unwrap().into();
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert!(ended.out.contains("4096"), "{ended:?}");
}

/// With `noapic` the guest uses the board's PIC; with `intremap=off`, KVM must report EOIs.
#[test]
#[ignore = "long test"]
fn long_split_irqchip_serves_pic_and_unremapped_ioapic() {
    require!(program "apt-get");
    for (option, chip) in [("noapic", "XT-PIC"), ("intremap=off", " IO-APIC")] {
        for cpus in ["1", "2"] {
            let script = format!("ping -c 3 10.0.2.2 && grep '{chip}.*eth0' /proc/interrupts");
            let options = [
                "--guest=full",
                "--iommu",
                "--cpus",
                cpus,
                "--net",
                "e1000",
                "--append",
                option,
            ];
            let ended: RunOutput = on_kvm(&options)
                .args(["--run", &script])
                .output()
                .unwrap()
                .into();
            assert_eq!(ended.code, Some(0), "{option} {cpus}: {ended:?}");
            assert!(ended.out.contains("3 packets received"), "{ended:?}");
        }
    }
}

#[test]
#[ignore = "long test"]
fn long_guest_with_iommu_switches_to_kvm_and_back() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let [first, last] = ["first", "last"].map(|name| format!("{}/{name}", dir.path().display()));
    for mut command in [
        boot(&["--iommu", "--net", "virtio", "--save", &first]),
        on_kvm(&["--restore", &first, "--save", &last]),
        boot(&["--restore", &last]),
    ] {
        command.args(["--expect", "done-42"]);
        let ended = type_into(command, "ping -c 2 10.0.2.2; echo done-$((40+2))\n");
        assert_eq!(ended.code, Some(0), "{ended:?}");
        assert!(ended.out.contains("2 packets received"), "{ended:?}");
    }
}

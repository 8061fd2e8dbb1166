//! A guest that migrates from the emulator to KVM and back, while its client stays connected.
//!
//! KVM runs in a second guest, whose processor emulates SVM in software, so this test needs no
//! special hardware. A network namespace connects the two machines; this requires root, and without
//! it the test is skipped.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use example_support::cli;
use linux_guests::{Flavour, debian};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use test_support::{require, skip};

use crate::common::{End, MIGRATE, can_migrate};

const HERE: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);
const THERE: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 2);
const PORT: u16 = 7000;

/// Moves this thread and its later child processes to a new network namespace with the tap device
/// `tap0`. Returns the reason if this fails.
fn enter_network() -> Result<(), String> {
    // SAFETY: this thread still shares its table of file descriptors with all others.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.map_err(|error| error.to_string())?;
    let address = format!("address add {HERE}/24 dev tap0");
    for arguments in ["tuntap add dev tap0 mode tap", &address, "link set tap0 up"] {
        let done = Command::new("ip").args(arguments.split(' ')).output();
        let done = done.map_err(|error| format!("ip: {error}"))?;
        if !done.status.success() {
            return Err(String::from_utf8_lossy(&done.stderr).into_owned());
        }
    }
    Ok(())
}

/// Starts a VM that provides KVM, receives a guest and migrates it onward. The VM configures its
/// address only once it is listening, so that earlier connections wait. Huge pages are disabled,
/// because their coarse dirty tracking would cause many rounds.
fn host_with_kvm(softmetal: &str, folder: &str, on_to: &str) -> End {
    let port = format!("{PORT:X}");
    let commands = format!(
        "echo never > /sys/kernel/mm/transparent_hugepage/enabled
        (until grep -q ':{port} ' /proc/net/tcp; do sleep 0.1; done; ip address add {THERE}/24 dev eth0) &
        ./migrate receive --engine kvm --memory 128 --listen 0.0.0.0:{PORT} --on-to {on_to} --strategy pre-copy 2>&1"
    );
    let host = ["--engine", "dbt", "--svm", "--memory", "768"];
    let network = ["--net", "virtio", "--net-tap", "tap0"];
    let files = ["--host-tools", "--share", folder, "--run", &commands];
    End::start(softmetal, &[&["run"][..], &host, &network, &files].concat())
}

fn there_and_back(softmetal: &str, folder: &str) {
    let memory = ["--memory", "128"];
    let listen = format!("{HERE}:{PORT}");
    let receive = ["receive", "--listen", &listen];
    let mut home = End::start(MIGRATE, &[&receive[..], &memory].concat());
    home.read_text_after("listens at ");
    let mut away = host_with_kvm(softmetal, folder, &listen);
    let address = format!("{THERE}:{PORT}");
    let send = ["send", "--to", &address, "--strategy", "pre-copy"];
    let mut source = End::start(MIGRATE, &[&send[..], &memory].concat());
    away.read_text_after("engine:  kvm");
    source.read_text_after("moved: ");
    away.read_text_after("moved: ");
    home.read_text_after("came: ");
    for _ in 0..200 {
        home.read_text_after("tick ");
    }

    let parts = [
        source.client_replies(),
        away.client_replies(),
        home.client_replies(),
    ];
    assert!(parts.iter().all(|part| !part.is_empty()), "{parts:?}");
    assert!(!home.has_said("BUG: "), "the guest's memory is not whole");
    let all = parts.concat();
    for (answer, next) in all.iter().zip(&all[1..]) {
        // Allow one missing answer, because a migration may split an output line in two.
        assert!(
            (answer + 1..=answer + 2).contains(next),
            "{next} after {answer}"
        );
    }
}

#[test]
#[ignore = "long test"]
fn long_guest_migrates_to_kvm_and_back() {
    if !can_migrate() {
        return;
    }
    require!(program "ip");
    let folder = Path::new(MIGRATE).parent().unwrap();
    let softmetal = folder.join("softmetal");
    if !softmetal.exists() {
        return skip(
            "softmetal",
            "run `cargo build -p softmetal` with the same profile",
        );
    }
    // The namespace has no route to the package sources.
    let kernel = debian::obtain_preferred("6.12", Flavour::Full, None);
    require!("debian-packages", kernel);
    let softmetal = softmetal.to_str().unwrap();
    let folder = folder.to_str().unwrap();
    let done = std::thread::scope(|scope| {
        let alone = scope.spawn(|| enter_network().map(|()| there_and_back(softmetal, folder)));
        alone.join().unwrap()
    });
    require!("tun", done);
}

#[test]
fn kvm_engine_is_limited_to_one_vcpu() {
    let two = ["receive", "--engine", "kvm", "--cpus", "2"];
    let (code, text) = cli::run(MIGRATE, &two);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("the kvm engine has one processor"), "{text}");
}

//! Records a guest on a TAP network, and replays it without that network. Skipped without root,
//! which the TAP device and the network namespace need.

use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::common::{TempFile, run};
use linux_guests::{Flavour, debian};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use test_support::require;

const HOST: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);
const TALK: &str = "ip address add 10.9.0.2/24 dev eth0; ping -c 2 10.9.0.1; nc 10.9.0.1 7000";

/// Moves this thread and its children into a new network namespace with the device `tap0`.
fn enter_network() -> Result<(), String> {
    // SAFETY: the file descriptor table stays shared with the other threads.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.map_err(|error| error.to_string())?;
    let address = format!("address add {HOST}/24 dev tap0");
    for arguments in ["tuntap add dev tap0 mode tap", &address, "link set tap0 up"] {
        let done = Command::new("ip").args(arguments.split(' ')).output();
        let done = done.map_err(|error| format!("ip: {error}"))?;
        if !done.status.success() {
            return Err(String::from_utf8_lossy(&done.stderr).into_owned());
        }
    }
    Ok(())
}

/// Sends the current time in several chunks, so that no two runs get the same input.
fn serve_time(listener: &TcpListener) {
    let (mut guest, _) = listener.accept().unwrap();
    for _ in 0..50 {
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        writeln!(guest, "it is {}", time.as_nanos()).unwrap();
    }
}

#[test]
#[ignore = "system test"]
fn tap_traffic_replays_without_tap() {
    require!(program "apt-get");
    require!(program "ip");
    // The namespace has no route to the package sources.
    require!("debian-packages", debian::obtain(Flavour::Cloud, None));
    let place = TempFile::new("run", b"");
    let recorded: Result<_, String> = std::thread::scope(|scope| {
        let alone = scope.spawn(|| {
            enter_network()?;
            let listener = TcpListener::bind((HOST, 7000)).unwrap();
            let record = ["--net", "virtio", "--net-tap", "tap0", "--run", TALK];
            std::thread::scope(|scope| {
                scope.spawn(|| serve_time(&listener));
                Ok(run(&[&record[..], &["--record", place.path()]].concat()))
            })
        });
        alone.join().unwrap()
    });
    let recorded = require!("tun", recorded);
    assert_eq!(recorded.code, Some(0), "{}", recorded.errors);
    let said = recorded.out.matches("it is ").count();
    assert_eq!(said, 50, "{}", recorded.out);
    // Replay outside the network namespace, where the TAP device does not exist.
    let again = run(&["--replay", place.path()]);
    assert_eq!(again.code, Some(0), "{}", again.errors);
    assert_eq!(again.out, recorded.out);
    let same = "to the same final state";
    assert!(again.errors.contains(same), "{}", again.errors);
}

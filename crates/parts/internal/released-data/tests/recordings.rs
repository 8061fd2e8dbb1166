//! Recorded runs. Some were recorded on an Intel processor and some on an AMD, and each must end in
//! the same state on both.

use std::fmt::Write;

use vm_replay::{Ending, Event, Replayer};

use crate::archive::{unpack, unpack_all};
use crate::output::{assert_digest, assert_output, succeed};
use crate::tool::{run_on_dbt, softmetal};

const SAME_STATE: &str = "to the same final state";

#[test]
#[ignore = "system test"]
fn run_with_a_disk_and_a_network() {
    let data = unpack("f8814f3/data.tar.xz", &["run.vm", "site.img"]);
    let ended = run_on_dbt(&data, "--replay run.vm --disk site.img,snapshot");
    ended.assert_says(SAME_STATE);
    assert_digest(&ended.stdout, "875ed98d0ab3dfbf");
}

#[test]
#[ignore = "system test"]
fn run_with_a_keyboard() {
    let data = unpack("f8814f3/data.tar.xz", &["typed.vm"]);
    let ended = run_on_dbt(&data, "--replay typed.vm");
    ended.assert_says(SAME_STATE);
    assert_digest(&ended.stdout, "d5e01dac3790afda");
}

#[test]
#[ignore = "system test"]
fn run_with_a_disk_a_network_and_cards() {
    let data = unpack("d2886ffd/data.tar.xz", &["run.vm", "site.img"]);
    let ended = run_on_dbt(&data, "--replay run.vm --disk site.img,snapshot");
    ended.assert_says(SAME_STATE);
    assert_digest(&ended.stdout, "597ac7ef3e40b001");
}

#[test]
#[ignore = "system test"]
fn run_with_a_keyboard_and_two_processors() {
    let data = unpack("d2886ffd/data.tar.xz", &["typed.vm"]);
    let ended = run_on_dbt(&data, "--replay typed.vm");
    ended.assert_says(SAME_STATE);
    assert_digest(&ended.stdout, "7be51186c411571e");
}

#[test]
#[ignore = "system test"]
fn run_with_turns_and_an_iommu() {
    let data = unpack("7fb4af55/data.tar.xz", &["run.vm"]);
    let ended = run_on_dbt(&data, "--replay run.vm");
    ended.assert_says(SAME_STATE);
    assert_digest(&ended.stdout, "9376e5824ca6bd4a");
}

#[test]
#[ignore = "system test"]
fn run_in_log_version_1_2() {
    let data = unpack_all("8a5bd37b/machines.tar.xz");
    let ended = succeed(&mut softmetal(&data, "run --replay run.vm"));
    ended.assert_says(SAME_STATE);
}

#[test]
#[ignore = "system test"]
fn run_of_the_embedded_guest() {
    let data = unpack_all("1c9822df/machines.tar.xz");
    let ended = succeed(&mut softmetal(&data, "run --replay run.vm"));
    ended.assert_says("played 50000154 instructions to the same final state");
}

/// Users store this digest to compare later runs with it.
#[test]
#[ignore = "system test"]
fn final_state_of_the_embedded_guest() {
    let data = unpack_all("1c9822df/machines.tar.xz");
    let ended = succeed(&mut softmetal(&data, "run --guest embedded --icount"));
    ended.assert_says("50000154 instructions, final state d34e21e406ad50ae");
}

#[test]
fn events_in_log_version_1_1() {
    let data = unpack("f8814f3/data.tar.xz", &["typed.vm.log"]);
    let mut replayer = Replayer::new(data.bytes("typed.vm.log")).unwrap();
    let mut listing = format!("{}\n", replayer.header().ns_per_tick);
    while let Some((position, event)) = replayer.play() {
        let event = match event {
            Event::Input { port, bytes } => format!("{port} {:?}", String::from_utf8_lossy(bytes)),
            other => format!("{other:?}"),
        };
        writeln!(listing, "{}: {event}", position.ticks).unwrap();
    }
    let (_, ending) = replayer.ending();
    assert_eq!(ending, Ending::Complete);
    assert_output(&listing, "grace", "fc4d455c42396214");
}

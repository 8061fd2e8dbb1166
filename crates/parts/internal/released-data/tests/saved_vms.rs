//! VM snapshots, each restored and run to its end.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use crate::archive::{unpack, unpack_all};
use crate::output::{assert_digest, assert_output, command, succeed};
use crate::tool::{SOFTMETAL, run_on_dbt, softmetal};

/// The guests print this after they have compared their registers, memory and devices.
const UNCHANGED: &str = "all is as it was";

#[test]
#[ignore = "system test"]
fn machine_with_a_disk() {
    let data = unpack("f8814f3/data.tar.xz", &["state.vm", "site.img"]);
    let ended = run_on_dbt(&data, "--restore state.vm --disk site.img,snapshot");
    ended.assert_says("came back, the same");
    assert_digest(&ended.stdout, "96bf8bf804e2181e");
}

#[test]
#[ignore = "system test"]
fn machine_with_two_disks() {
    let data = unpack("d2886ffd/data.tar.xz", &["state.vm", "site.img"]);
    let ended = run_on_dbt(
        &data,
        "--restore state.vm --disk site.img,snapshot --disk site.img",
    );
    ended.assert_says("the child has found the same");
    assert_digest(&ended.stdout, "0d6d4bf047b8c2b9");
}

#[test]
#[ignore = "system test"]
fn machine_with_threads() {
    let data = unpack("7fb4af55/data.tar.xz", &["threads.vm", "disk.img"]);
    let ended = run_on_dbt(
        &data,
        "--restore threads.vm --threads --disk disk.img,snapshot",
    );
    ended.assert_says(UNCHANGED);
    assert_digest(&ended.stdout, "56787e7b4c17ba5d");
}

#[test]
#[ignore = "system test"]
fn machine_with_threads_resumes_without_them() {
    let data = unpack("7fb4af55/data.tar.xz", &["threads.vm", "disk.img"]);
    let ended = run_on_dbt(&data, "--restore threads.vm --disk disk.img,snapshot");
    ended.assert_says(UNCHANGED);
    assert_digest(&ended.stdout, "56787e7b4c17ba5d");
}

#[test]
#[ignore = "system test"]
fn machine_of_soft_kvm() {
    let data = unpack("7fb4af55/data.tar.xz", &["kvm.vm"]);
    let mut launcher = softmetal(&data, "kvm");
    launcher.env("SOFT_KVM", "soft").arg(SOFTMETAL);
    let ended = succeed(launcher.args(["run", "--engine", "kvm", "--restore", "kvm.vm"]));
    ended.assert_says(UNCHANGED);
    assert_digest(&ended.stdout, "58abe7327d7c2d8c");
}

#[test]
#[ignore = "system test"]
fn machine_of_soft_kvm_resumes_without_it() {
    let data = unpack("7fb4af55/data.tar.xz", &["kvm.vm"]);
    let ended = run_on_dbt(&data, "--restore kvm.vm");
    ended.assert_says(UNCHANGED);
    assert_digest(&ended.stdout, "58abe7327d7c2d8c");
}

#[test]
#[ignore = "system test"]
fn machine_with_two_cards() {
    let data = unpack_all("8a5bd37b/machines.tar.xz");
    let ended = succeed(&mut softmetal(&data, "run --restore saved.vm"));
    ended.assert_says("100e8086 10441af4 all is as it was");
}

#[test]
#[ignore = "system test"]
fn machine_with_three_cards_and_an_iommu() {
    let data = unpack_all("1c9822df/machines.tar.xz");
    let ended = succeed(&mut softmetal(&data, "run --restore devices.vm"));
    ended.assert_says("100e8086 10441af4 10451af4 all is as it was");
}

#[test]
#[ignore = "system test"]
fn embedded_guest_inside_its_loop() {
    let data = unpack_all("1c9822df/machines.tar.xz");
    let ended = succeed(&mut softmetal(&data, "run --restore saved.vm"));
    ended.assert_says("the sum is right");
}

#[test]
#[ignore = "system test"]
fn machine_with_an_epyc_and_several_network_queues() {
    let data = unpack("d621f630/machines.tar.xz", &["epyc.vm"]);
    run_on_dbt(&data, "--restore epyc.vm").assert_says("10411af4 all is as it was");
}

#[test]
#[ignore = "system test"]
fn unikernel_server() {
    let data = unpack("d2886ffd/data.tar.xz", &["server.vm"]);
    let program = env!("CARGO_BIN_EXE_released-unikernel");
    let mut restore = command(program, &data, "server.vm 8080");
    let restore = restore.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut server = KillOnDrop(restore.spawn().unwrap());
    let mut messages = BufReader::new(server.0.stderr.take().unwrap());
    let mut message = String::new();
    messages.read_line(&mut message).unwrap();
    let address = message.split_once("port 8080 of the program is at ");
    let (_, address) = address.unwrap_or_else(|| panic!("no address: {message}"));

    let mut connection = TcpStream::connect(address.trim_end()).unwrap();
    connection.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).unwrap();
    let last_line = response.split_inclusive('\n').next_back().unwrap();
    assert_output(last_line, "as it was when it began", "cc4a829a52bb22c2");
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

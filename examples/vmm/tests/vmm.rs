//! Boots Linux in the VMM, and checks the devices from inside the guest.

use std::fs::File;
use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use std::thread;

use example_support::cli::{run, succeed};
use linux_images::{Flavour, debian};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use test_support::require;

const VMM: &str = env!("CARGO_BIN_EXE_vmm");

#[track_caller]
fn assert_fails(arguments: &[&str], status: i32, message: &str) {
    let (code, printed) = run(VMM, arguments);
    assert_eq!(code, Some(status), "{printed}");
    assert!(printed.contains(message), "{printed}");
}

/// Reads until the output ends with `text`.
#[track_caller]
fn read_until(output: &mut impl Read, text: &str) {
    let mut printed = Vec::new();
    while !printed.ends_with(text.as_bytes()) {
        let mut byte = [0];
        let has_byte = output.read_exact(&mut byte).is_ok();
        assert!(has_byte, "no {text:?}: {}", printed.escape_ascii());
        printed.extend(byte);
    }
}

fn with_pipes(commands: &str) -> Child {
    let mut command = Command::new(VMM);
    command.arg(commands).stdin(Stdio::piped());
    command.stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn nic_and_virtio_dma_pass_through_iommu() {
    require!(program "apt-get");
    // The script accesses the registers of devices that have a driver.
    let printed = succeed(
        VMM,
        &["--append", "iomem=relaxed", include_str!("devices.sh")],
    );
    assert!(printed.contains("[00:06.0] fault addr"), "{printed}");
}

#[test]
fn guest_failures_set_exit_status() {
    require!(program "apt-get");
    assert_fails(
        &["echo 'last words' > /dev/stderr; exit 42"],
        42,
        "last words",
    );
    assert_fails(&["--append", "rdinit=/missing"], 125, "the guest panicked");
    assert_fails(&["halt -f"], 125, "the guest halted forever");
    assert_fails(&["--timeout", "0"], 125, "raise --timeout");
}

#[test]
fn named_kernel_boots() {
    require!(program "apt-get");
    let files = debian::obtain(Flavour::Full, None).unwrap();
    let (major, minor) = files.version().unwrap();
    let printed = succeed(VMM, &["--kernel", files.kernel.to_str().unwrap()]);
    assert!(
        printed.contains(&format!("Linux {major}.{minor}.")),
        "{printed}"
    );
    assert!(printed.contains("1 packets received"), "{printed}");
    assert!(printed.ends_with("-p example-vmm -- sh\n"), "{printed}");
    assert_fails(&["--kernel", "/missing/vmlinuz"], 125, "/missing/vmlinuz");
}

#[test]
fn piped_input_reaches_slow_reader_unchanged() {
    require!(program "apt-get");
    // Every byte value, and more than fits into the guest's pipe and serial buffers.
    let input: Vec<u8> = (0..=u8::MAX).cycle().take(150_001).collect();
    let mut vmm = with_pipes("sleep 5; cat /dev/stdin > /dev/stdout; cat /dev/stdin");
    let mut stdin = vmm.stdin.take().unwrap();
    let sent = input.clone();
    let writer = thread::spawn(move || stdin.write_all(&sent));
    let ended = vmm.wait_with_output().unwrap();
    writer.join().unwrap().unwrap();
    assert!(ended.status.success());
    assert!(ended.stdout.ends_with(&input));
}

#[test]
fn shell_answers_open_pipe_until_output_closes() {
    require!(program "apt-get");
    let mut vmm = with_pipes("sh");
    let mut stdin = vmm.stdin.take().unwrap();
    let mut stdout = vmm.stdout.take().unwrap();
    writeln!(stdin, "echo $((6 * 7)) apples").unwrap();
    read_until(&mut stdout, "42 apples\n");
    drop(stdout);
    writeln!(stdin, "yes").unwrap();
    assert_eq!(vmm.wait().unwrap().code(), Some(141));
}

/// Returns the user's side of a terminal, and a VMM whose shell has printed its prompt there.
fn shell_at_terminal() -> (File, Child) {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let mut user = File::from(openpt(flags).unwrap());
    unlockpt(&user).unwrap();
    let terminal = ioctl_tiocgptpeer(&user, flags).unwrap();
    let vmm = Command::new(VMM)
        .arg("sh")
        .stdin(terminal.try_clone().unwrap())
        .stdout(terminal)
        .spawn()
        .unwrap();
    read_until(&mut user, "# ");
    (user, vmm)
}

fn is_raw(terminal: &File) -> bool {
    let modes = tcgetattr(terminal).unwrap().local_modes;
    !modes.contains(LocalModes::ECHO | LocalModes::ICANON)
}

#[test]
fn signal_restores_the_terminal() {
    require!(program "apt-get");
    let (mut user, mut vmm) = shell_at_terminal();
    // A shell sets its own modes while a job is stopped.
    let mut modes = tcgetattr(&user).unwrap();
    modes.local_modes |= LocalModes::ECHO | LocalModes::ICANON;
    tcsetattr(&user, OptionalActions::Now, &modes).unwrap();
    kill_process(Pid::from_child(&vmm), Signal::CONT).unwrap();
    writeln!(user, "echo $((6 * 7)) apples").unwrap();
    read_until(&mut user, "42 apples");
    assert!(is_raw(&user));
    kill_process(Pid::from_child(&vmm), Signal::TERM).unwrap();
    assert_eq!(vmm.wait().unwrap().code(), Some(125));
    assert!(!is_raw(&user));
}

#[test]
fn shell_at_terminal_takes_keys_and_restores_modes() {
    require!(program "apt-get");
    let (mut user, mut vmm) = shell_at_terminal();
    write!(user, "sh -c 'echo $((6 * 7)) apples; exec sleep 1000'\r").unwrap();
    read_until(&mut user, "42 apples");
    // Ctrl-C ends the guest's command, and not the VMM.
    write!(user, "\x03").unwrap();
    read_until(&mut user, "# ");
    write!(user, "exit $(($? - 100))\r").unwrap();
    assert_eq!(vmm.wait().unwrap().code(), Some(30));
    assert!(!is_raw(&user));
}

#[test]
fn invalid_arguments_are_rejected() {
    assert_fails(&["--timeout", "soon"], 2, "invalid value 'soon'");
    assert_fails(&["echo", "unquoted"], 2, "unexpected argument 'unquoted'");
}

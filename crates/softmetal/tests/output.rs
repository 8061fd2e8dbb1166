//! Guest output is either delivered completely, or the run fails.

use std::fs::OpenOptions;
use std::io::Read;

use crate::common::{TempFile, boot, kernel, print, run};
use iced_x86::code_asm::*;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::ioctl_fionread;
use rustix::pipe::fcntl_setpipe_size;

const PRINTED: u32 = 50_000;

/// A kernel that prints one letter repeatedly.
fn printing_kernel() -> TempFile {
    let image = kernel(|a| {
        let mut again = a.create_label();
        a.mov(ecx, PRINTED).unwrap();
        a.mov(eax, u32::from(b'x')).unwrap();
        a.set_label(&mut again).unwrap();
        print(a);
        a.dec(ecx).unwrap();
        a.jnz(again).unwrap();
    });
    TempFile::new("talker.elf", &image)
}

#[test]
fn slow_reader_loses_no_output() {
    let guest = printing_kernel();
    let (mut reader, writer) = std::io::pipe().unwrap();
    let size = fcntl_setpipe_size(&writer, 4096).unwrap();
    let flags = fcntl_getfl(&writer).unwrap();
    fcntl_setfl(&writer, flags | OFlags::NONBLOCK).unwrap();
    let errors = writer.try_clone().unwrap();
    let mut command = boot(&["--kernel", guest.path()]);
    let mut child = command.stdout(writer).stderr(errors).spawn().unwrap();
    drop(command);
    // Read only once the pipe is full, so that the writer must wait.
    assert_eq!(size, 4096);
    while ioctl_fionread(&reader).unwrap() == 0 {
        std::thread::yield_now();
    }
    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0), "{text}");
    let letters = text.matches('x').count();
    assert!(letters >= PRINTED as usize, "{letters} of {PRINTED}");
    assert!(text.contains("the guest powered off"), "the last line too");
}

#[test]
fn unwritable_output_fails_run() {
    let guest = printing_kernel();
    let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
    let mut command = boot(&["--kernel", guest.path()]);
    let output = command.stdout(full).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{errors}");
    assert!(
        errors.contains("50000 bytes of its output could not be written"),
        "{errors}"
    );
}

#[test]
fn closed_pipe_is_not_an_error() {
    let guest = printing_kernel();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = boot(&["--kernel", guest.path()]);
    assert_eq!(command.stdout(writer).status().unwrap().code(), Some(0));
}

#[test]
fn unrunnable_commands_are_rejected() {
    let guest = printing_kernel();
    for arguments in [
        &["--kernel", guest.path(), "--run", "echo x"][..],
        &[
            "--kernel",
            guest.path(),
            "--initrd",
            guest.path(),
            "--run",
            "echo x",
        ],
        &["--guest", "embedded", "--run", "echo x"],
    ] {
        let ended = run(arguments);
        assert_eq!(
            (ended.code, ended.out.as_str()),
            (Some(2), ""),
            "{arguments:?}"
        );
        assert!(ended.errors.contains("--run"), "{}", ended.errors);
    }
}

#[test]
fn guest_abort_fails_run() {
    let ended = |words: &str, resets: bool| {
        let image = kernel(|a| {
            for letter in words.bytes() {
                a.mov(eax, u32::from(letter)).unwrap();
                print(a);
            }
            if resets {
                a.mov(edx, 0xcf9).unwrap();
                a.mov(eax, 6).unwrap();
                a.out(dx, al).unwrap();
            }
        });
        run(&["--kernel", TempFile::new("last.elf", &image).path()]).code
    };
    for (words, resets, code) in [
        ("Solo5: solo5_exit(0) called", false, 0),
        ("Solo5: solo5_exit(1) called", false, 1),
        ("Solo5: ABORT: cpu_x86_64.c:182: Fatal trap", false, 1),
        ("Panic on CPU 0:\r\nNo space for trampoline", true, 1),
        ("Kernel panic - not syncing", true, 1),
        ("rebooting", true, 0),
    ] {
        assert_eq!(ended(words, resets), Some(code), "{words}");
    }
}

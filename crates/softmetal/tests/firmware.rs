//! Tests the e1000 with firmware drivers, and in the QEMU-compatible mode of `softmetal qemu`.

use std::io::{BufReader, Read, Write};
use std::process::{Command, Stdio};

use e1000::registers::*;
use iced_x86::code_asm::*;
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, Net, debian};
use machine::boot::layout::NETWORK_MEMORY;
use test_support::require;

use crate::common::{RunOutput, SOFTMETAL, TempFile, boot, kernel, print};

/// Runs `command`, and types each answer when its prompt appears. Returns the output up to the last
/// prompt.
fn converse(command: &mut Command, dialogue: &[(&str, &str)]) -> String {
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut vm = command.spawn().unwrap();
    let mut keyboard = vm.stdin.take().unwrap();
    let mut bytes = BufReader::new(vm.stdout.take().unwrap()).bytes();
    let mut output = String::new();
    for (prompt, answer) in dialogue {
        while !output.ends_with(prompt) {
            let byte = bytes
                .next()
                .unwrap_or_else(|| panic!("no {prompt:?} in {output}"));
            output.push(byte.unwrap().into());
        }
        keyboard.write_all(answer.as_bytes()).unwrap();
    }
    vm.kill().unwrap();
    vm.wait().unwrap();
    output
}

fn as_qemu(given: &TempFile, arguments: &[&str]) -> Command {
    let name = given.dir().join("qemu-system-x86_64");
    std::os::unix::fs::symlink(SOFTMETAL, &name).unwrap();
    let mut command = Command::new(name);
    let options = "-accel tcg -nographic -no-reboot -nic user,model=e1000,restrict=on";
    command.args(options.split(' ')).args(arguments);
    command
}

#[test]
#[ignore = "system test"]
fn u_boot_gets_an_address_by_dhcp() {
    let package = require!("debian-packages", debian::package("u-boot-qemu"));
    let rom = std::fs::read(package.join("usr/lib/u-boot/qemu-x86/u-boot.rom")).unwrap();
    let rom = TempFile::new("u-boot.rom", &rom);
    for mut command in [
        boot(&["--firmware", rom.path(), "--net", "e1000"]),
        as_qemu(&rom, &["-bios", rom.path()]),
    ] {
        let dialogue = [
            ("autoboot", "\n"),
            ("=> ", "setenv autoload no; dhcp; echo status $?.\n"),
            ("\nstatus ", ""),
        ];
        let output = converse(&mut command, &dialogue);
        assert!(output.contains("e1000: 52:54:00:12:34:56"), "{output}");
        assert!(output.contains("bound to address 10.0.2.15"), "{output}");
    }
}

/// This also exercises the RTC, because iPXE gathers entropy by busy-waiting for thousands of RTC
/// interrupts.
#[test]
#[ignore = "system test"]
fn ipxe_gets_an_address_by_dhcp() {
    let root = require!("qemu-10", test_support::debian13("qemu"));
    let mut command = boot(&["--net", "e1000"]);
    command.arg("--firmware");
    command.arg(root.join("usr/share/seabios/bios-256k.bin"));
    command.arg("--option-rom");
    command.arg(root.join("usr/share/qemu/pxe-e1000.rom"));
    let output = converse(&mut command, &[("Nothing to boot", "")]);
    assert!(output.contains("net0: 10.0.2.15/"), "{output}");
}

#[test]
#[ignore = "system test"]
fn linux_gets_an_address_in_qemu_mode() {
    let files = debian::obtain(Flavour::Full, Some(Net::E1000));
    let files = require!("debian-packages", files);
    let busybox = std::fs::read(&files.busybox).unwrap();
    let initrd = RamDisk::new(&busybox, Addressing::Dhcp)
        .with_network(&files.modules)
        .with_commands(Some("ip address show eth0; ping -c 1 -s 1400 10.0.2.2"));
    let initrd = TempFile::new("initrd", &initrd.build().unwrap());
    let mut command = as_qemu(&initrd, &["-m", "256", "-initrd", initrd.path()]);
    command.arg("-kernel").arg(&files.kernel);
    command.args(["-append", "console=ttyS0 quiet cryptomgr.notests panic=-1"]);
    let ended = RunOutput::from(command.stdin(Stdio::null()).output().unwrap());
    for text in ["inet 10.0.2.15/", "1408 bytes from 10.0.2.2"] {
        assert!(ended.out.contains(text), "{ended:?}");
    }
}

/// The test driver does not set SLU, uses a single descriptor, sends a short frame without padding,
/// and writes registers with 16-bit stores.
#[test]
fn only_qemu_mode_accepts_a_driver_that_violates_the_datasheet() {
    let (ring, bar) = (0x50_0000_u32, |register| {
        u64::from(NETWORK_MEMORY + register)
    });
    let image = kernel(|a| {
        // Scan the PCI bus for the e1000, then enable its memory space and bus mastering.
        let mut next = a.create_label();
        a.mov(ebx, 0x8000_0000_u32).unwrap();
        a.set_label(&mut next).unwrap();
        a.add(ebx, 0x800).unwrap();
        a.mov(eax, ebx).unwrap();
        a.mov(edx, 0xcf8).unwrap();
        a.out(dx, eax).unwrap();
        a.mov(edx, 0xcfc).unwrap();
        a.in_(eax, dx).unwrap();
        a.cmp(eax, 0x100e_8086).unwrap();
        a.jne(next).unwrap();
        a.lea(eax, dword_ptr(ebx + 4)).unwrap();
        a.mov(edx, 0xcf8).unwrap();
        a.out(dx, eax).unwrap();
        a.mov(edx, 0xcfc).unwrap();
        a.mov(eax, 7).unwrap();
        a.out(dx, eax).unwrap();

        a.mov(dword_ptr(u64::from(ring)), ring + 0x1000).unwrap();
        a.mov(dword_ptr(u64::from(ring) + 8), 0x0b00_0000 | 42)
            .unwrap();
        for (register, value) in [(CTRL, 0x21), (TDBAL, ring), (TDLEN, 16), (TCTL, TCTL_EN)] {
            a.mov(dword_ptr(bar(register)), value).unwrap();
        }
        a.mov(word_ptr(bar(TDT)), 1).unwrap();
        a.mov(eax, dword_ptr(bar(GPTC))).unwrap();
        a.add(eax, i32::from(b'0')).unwrap();
        print(a);
    });
    let given = TempFile::new("kernel", &image);
    for (mut command, frames) in [
        (boot(&["--kernel", given.path(), "--net", "e1000"]), "0"),
        (as_qemu(&given, &["-kernel", given.path()]), "1"),
    ] {
        let ended = RunOutput::from(command.stdin(Stdio::null()).output().unwrap());
        assert_eq!(ended.out.trim(), frames, "{ended:?}");
    }
}

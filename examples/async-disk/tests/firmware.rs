//! QEMU's two firmwares boot from the disk. They place other data directly behind a ring, so a
//! device that writes beyond it crashes them.

use std::fs;
use std::path::Path;
use std::process::Command;

use test_support::require;

use crate::DISK;
use crate::daemon::start_listener;

const OVMF: &str = "/usr/share/ovmf/OVMF.fd";
/// Ends QEMU with the status 0x21, in 16-bit and in 64-bit mode.
const EXIT: [u8; 4] = [
    0xb0, 0x10, // mov al, 0x10
    0xe6, 0xf4, // out 0xf4, al
];

fn put(bytes: &mut [u8], at: usize, data: &[u8]) {
    bytes[at..][..data.len()].copy_from_slice(data);
}

/// Returns a PE32+ application of two sectors, whose only section is `EXIT`.
fn application() -> [u8; 1024] {
    let mut file = [0; 1024];
    put(&mut file, 0, b"MZ");
    put(&mut file, 0x3c, &[0x40]);
    put(&mut file, 0x40, b"PE\0\0\x64\x86\x01\0");
    // The optional header's size, the characteristics, and its magic number.
    put(&mut file, 0x54, &[112, 0, 2, 0, 0x0b, 2]);
    // The entry, both alignments, the sizes of the image and the headers, and the subsystem.
    let optional = [
        (16, 0x1000),
        (32, 0x1000),
        (36, 512),
        (56, 0x2000),
        (60, 512),
        (68, 10),
    ];
    // The section's size and address in memory and in the file, and its flags.
    let section = [
        (120, 512),
        (124, 0x1000),
        (128, 512),
        (132, 512),
        (148, 0x6000_0020),
    ];
    for (offset, value) in optional.into_iter().chain(section) {
        put(&mut file, 0x58 + offset, &u32::to_le_bytes(value));
    }
    put(&mut file, 512, &EXIT);
    file
}

/// Returns a FAT12 file system whose boot sector and whose `EFI/BOOT/BOOTX64.EFI` both exit.
fn image() -> Vec<u8> {
    let mut image = vec![0; 1 << 20];
    // Sectors of 512 bytes, clusters of 2, 1 reserved sector, 1 FAT, 16 root entries, 2,048
    // sectors, and a FAT of 3 sectors.
    put(
        &mut image,
        0,
        b"\xeb\x3c\x90        \0\x02\x02\x01\0\x01\x10\0\0\x08\xf8\x03\0",
    );
    put(&mut image, 0x3e, &EXIT);
    put(&mut image, 510, &[0x55, 0xaa]);
    put(
        &mut image,
        512,
        &[0xf8, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x0f],
    );
    let cluster = |number: usize| 512 * (1 + 2 * number);
    for (at, name, first, size) in [
        (4 * 512, b"EFI        \x10", 2, 0),
        (cluster(2), b"BOOT       \x10", 3, 0),
        (cluster(3), b"BOOTX64 EFI\x00", 4, 1024),
    ] {
        put(&mut image, at, name);
        put(&mut image, at + 26, &[first]);
        put(&mut image, at + 28, &u32::to_le_bytes(size));
    }
    put(&mut image, cluster(4), &application());
    image
}

fn boot(firmware: &[&str]) {
    require!(program "qemu-system-x86_64");
    let directory = tempfile::tempdir().unwrap();
    let [socket, disk] = ["socket", "image"].map(|name| directory.path().join(name));
    fs::write(&disk, image()).unwrap();
    for size in [128, 256, 1024] {
        let mut daemon = start_listener(Command::new(DISK).args([&socket, &disk]), &socket);
        let options = format!(
            "120 qemu-system-x86_64 -accel tcg -nodefaults -display none -no-reboot -m 256M \
             -machine q35,memory-backend=m -object memory-backend-memfd,id=m,size=256M,share=on \
             -device isa-debug-exit,iobase=0xf4 \
             -device vhost-user-blk-pci,chardev=disk,bootindex=0,queue-size={size}"
        );
        let qemu = Command::new("timeout")
            .args(options.split(' '))
            .args([
                "-chardev",
                &format!("socket,id=disk,path={}", socket.display()),
            ])
            .args(firmware)
            .output()
            .unwrap();
        assert_eq!(qemu.status.code(), Some(0x21), "queue of {size}: {qemu:?}");
        assert!(daemon.0.wait().unwrap().success());
    }
}

#[test]
fn seabios_boots_with_small_and_large_queues() {
    boot(&[]);
}

#[test]
fn ovmf_boots_with_small_and_large_queues() {
    require!("ovmf", Path::new(OVMF).exists());
    boot(&["-bios", OVMF]);
}

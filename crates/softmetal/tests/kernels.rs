//! Kernel formats and boot protocols, and files that are not kernels.

use crate::common::{
    LOAD_ADDRESS, MULTIBOOT, TempFile, assemble_guest_code, elf, kernel, print, run,
};
use iced_x86::code_asm::*;

/// The output of a kernel that exits successfully.
fn kernel_output(image: &[u8], arguments: &[&str]) -> String {
    let guest = TempFile::new("kernel.elf", image);
    let ended = run(&[&["--kernel", guest.path()], arguments].concat());
    assert_eq!(ended.code, Some(0), "{}", ended.errors);
    ended.out
}

/// The error message for a rejected file.
fn kernel_rejection_message(name: &str, bytes: &[u8]) -> String {
    let given = TempFile::new(name, bytes);
    let ended = run(&["--kernel", given.path()]);
    assert_eq!(ended.code, Some(2), "{}", ended.errors);
    ended.errors
}

fn emit_print_text(text: &'static str) -> impl Fn(&mut CodeAssembler) {
    move |a| {
        for letter in text.bytes() {
            a.mov(eax, u32::from(letter)).unwrap();
            print(a);
        }
    }
}

#[test]
fn bios_data_area_reports_conventional_memory() {
    let image = kernel(|a| {
        for (address, expected) in [(0x413_u32, 639), (0x40e, 0x9fc0), (0x400, 0x3f8)] {
            a.xor(eax, eax).unwrap();
            a.cmp(word_ptr(address), expected).unwrap();
            a.sete(al).unwrap();
            a.add(al, i32::from(b'0')).unwrap();
            print(a);
        }
    });
    assert_eq!(kernel_output(&image, &[]), "111");
}

#[test]
fn initial_selectors_can_be_reloaded() {
    let image = kernel(|a| {
        // Reloads the selectors, as kernels without their own GDT do.
        a.mov(ax, ds).unwrap();
        a.mov(es, ax).unwrap();
        a.push(cs).unwrap();
        a.pop(ecx).unwrap();
        a.lea(eax, dword_ptr(ecx + i32::from(b'0'))).unwrap();
        print(a);
    });
    assert_eq!(kernel_output(&image, &[]), "8");
}

#[test]
fn virtual_entry_point_is_translated() {
    let image = elf(
        false,
        &MULTIBOOT,
        &assemble_guest_code(emit_print_text("MB OK")),
        0xc000_0000 - LOAD_ADDRESS,
    );
    assert_eq!(kernel_output(&image, &[]), "MB OK");
}

#[test]
fn multiboot_header_in_elf64_is_used() {
    let image = elf(
        true,
        &MULTIBOOT,
        &assemble_guest_code(emit_print_text("OK")),
        0,
    );
    assert_eq!(kernel_output(&image, &[]), "OK");
}

#[test]
fn modules_keep_order_and_cmdline() {
    let image = kernel(|a| {
        // EBX points to the Multiboot information, which has the module count at offset 20 and the
        // address of the module list at offset 24. Each list entry holds the module's start, end
        // and command line.
        a.mov(eax, dword_ptr(ebx + 20)).unwrap();
        a.add(eax, i32::from(b'0')).unwrap();
        print(a);
        a.mov(esi, dword_ptr(ebx + 24)).unwrap();
        for module in 0..2 {
            for (field, last) in [(0, 1), (8, 3)] {
                a.mov(edi, dword_ptr(esi + 16 * module + field)).unwrap();
                for at in 0..last {
                    a.mov(al, byte_ptr(edi + at)).unwrap();
                    print(a);
                }
            }
        }
    });
    let (one, two) = (TempFile::new("one", b"1st"), TempFile::new("two", b"2nd"));
    let texts = [one.path(), two.path()].map(|path| format!("{path} console=hvc0"));
    let out = kernel_output(&image, &["--module", &texts[0], "--module", &texts[1]]);
    assert_eq!(out, format!("21{0}2{0}", &one.path()[..3]));
    let out = kernel_output(&image, &["--module", &texts[1], "--initrd", one.path()]);
    assert_eq!(
        out,
        format!("21{0}2{0}", &one.path()[..3]),
        "the RAM disk first"
    );
}

#[test]
fn a_compressed_kernel_is_unpacked() {
    use std::io::Write;
    let image = kernel(emit_print_text("gzip"));
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&image).unwrap();
    assert_eq!(kernel_output(&encoder.finish().unwrap(), &[]), "gzip");
}

#[test]
fn polled_pit_matches_virtual_time() {
    // The guest waits for 100 ms, or 119,318 ticks of the 1,193,182 Hz PIT, by repeatedly latching
    // and reading channel 0.
    let image = kernel(|a| {
        let mut again = a.create_label();
        let read = |a: &mut CodeAssembler| {
            a.xor(eax, eax).unwrap();
            a.out(0x43, al).unwrap();
            a.in_(al, 0x40).unwrap();
            a.mov(ah, al).unwrap();
            a.in_(al, 0x40).unwrap();
            a.xchg(al, ah).unwrap();
        };
        a.mov(eax, 0x34).unwrap();
        a.out(0x43, al).unwrap();
        a.xor(eax, eax).unwrap();
        a.out(0x40, al).unwrap();
        a.out(0x40, al).unwrap();
        a.xor(ebx, ebx).unwrap();
        a.mov(edi, 119_318).unwrap();
        a.set_label(&mut again).unwrap();
        read(a);
        a.mov(ecx, ebx).unwrap();
        a.sub(ecx, eax).unwrap();
        a.movzx(ecx, cx).unwrap();
        a.mov(ebx, eax).unwrap();
        a.sub(edi, ecx).unwrap();
        a.jg(again).unwrap();
        emit_print_text("K")(a);
    });
    let out = kernel_output(&image, &["--icount"]);
    let rest = out.strip_prefix("Kicount: ").expect(&out);
    let instructions: u64 = rest.split(' ').next().unwrap().parse().unwrap();
    // Each poll takes 3 microseconds of virtual time and executes 11 instructions.
    assert!((250_000..400_000).contains(&instructions), "{instructions}");
}

#[test]
fn unsupported_kernel_error_names_the_file_format() {
    let multiboot_2 = [0xe852_50d6, 0, 24, 0x17ad_af12, 0, 8];
    let start = assemble_guest_code(emit_print_text("never"));
    assert!(
        kernel_rejection_message("mb2", &elf(true, &multiboot_2, &start, 0))
            .contains("Multiboot 2")
    );
    // Insert one word of padding, because a Multiboot 2 header must be aligned to 8 bytes.
    let aligned = [&[0], &multiboot_2[..]].concat();
    assert!(
        kernel_rejection_message("mb2", &elf(false, &aligned, &start, 0)).contains("Multiboot 2")
    );
    assert!(kernel_rejection_message("disk.img", b"QFI\xfb\0\0\0\x03").contains("qcow2"));
    // Xen's UEFI executable contains a Multiboot header, but cannot be loaded through it.
    let mut program = [&b"MZ"[..], &[0; 0x3a], &[0x40, 0, 0, 0], b"PE\0\0"].concat();
    program.extend(MULTIBOOT.iter().flat_map(|word| word.to_le_bytes()));
    assert!(kernel_rejection_message("xen.efi", &program).contains("a UEFI or Windows program"));
    let program = std::fs::read("/proc/self/exe").unwrap();
    assert!(
        kernel_rejection_message("true", &program).contains("a program for an operating system")
    );
}

#[test]
fn unsupported_disk_or_firmware_error_names_the_file_format() {
    let mut uefi = vec![0; 1 << 16];
    uefi[0x28..0x2c].copy_from_slice(b"_FVH");
    uefi[(1 << 16) - 16] = 0xe9;
    let uefi = TempFile::new("OVMF.fd", &uefi);
    let ended = run(&["--firmware", uefi.path()]);
    assert_eq!(ended.code, Some(2), "{}", ended.errors);
    assert!(ended.errors.contains("UEFI firmware"), "{}", ended.errors);
    let disk = TempFile::new("disk.vhdx", b"vhdxfile");
    let ended = run(&["--guest", "embedded", "--disk", disk.path()]);
    assert_eq!(ended.code, Some(2), "{}", ended.errors);
    assert!(
        ended.errors.contains("is a VHDX disk image"),
        "{}",
        ended.errors
    );
}

#[test]
fn invalid_configuration_fails_before_boot() {
    let noise: Vec<u8> = (0..100_000_u32)
        .map(|at| (at.wrapping_mul(2_654_435_761) >> 24).to_le_bytes()[0])
        .collect();
    let (noise, short) = (
        TempFile::new("noise", &noise),
        TempFile::new("short", b"short"),
    );
    for arguments in [
        &["--kernel", "no-such-file"][..],
        &["--kernel", noise.path()],
        &["--kernel", short.path()],
        &["--kernel", noise.path(), "--module", "no-such-file text"],
        &["--firmware", noise.path()],
        &["--guest", "embedded", "--disk", "no-such-file"],
        &["--guest", "embedded", "--memory", "1"],
        &["--guest", "embedded", "--memory", "none"],
        &["--guest", "embedded", "--cmdline", "tab\there"],
        &["--guest", "embedded", "--translate-after", "sometimes"],
        &["--guest", "embedded", "--cpus", "0"],
        &["--guest", "embedded", "--cpus", "2", "--machine", "m0"],
        &[
            "--guest", "embedded", "--cpus", "2", "--engine", "kvm", "--save", "x",
        ],
        &["--guest", "embedded", "--iommu", "--machine", "m0"],
        &["--guest", "embedded", "--net", "e1000", "--machine", "m0"],
        &["--guest", "embedded", "--net", "e1000", "--net-queues"],
        &[
            "--guest",
            "embedded",
            "--net",
            "e1000",
            "--plant-dma",
            "nowhere",
        ],
    ] {
        let ended = run(arguments);
        assert_eq!(
            (ended.code, ended.out.as_str()),
            (Some(2), ""),
            "{arguments:?}"
        );
        assert!(!ended.errors.contains("panicked"), "{}", ended.errors);
    }
}

#[test]
fn embedded_guest_boots_without_a_kernel_file() {
    let ended = run(&["--guest", "embedded", "--expect", "the sum is right"]);
    assert_eq!(ended.code, Some(0), "{}", ended.errors);
    let ended = run(&["--guest", "embedded", "--expect", "never printed"]);
    assert_eq!(ended.code, Some(1), "{}", ended.errors);
}

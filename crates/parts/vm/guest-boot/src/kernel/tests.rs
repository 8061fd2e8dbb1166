use super::*;
use crate::layout;
use vm_memory::Bytes;

/// A bzImage of protocol 2.15 with the content `kernel`: enough of a header for a loader, without
/// code.
fn bzimage(kernel: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; 1024];
    let paragraphs = u32::try_from(kernel.len().div_ceil(16)).unwrap();
    bytes[0x1f1] = 1;
    bytes[0x1f4..0x1f8].copy_from_slice(&paragraphs.to_le_bytes());
    bytes[0x1fe..0x200].copy_from_slice(&[0x55, 0xaa]);
    bytes[0x202..0x206].copy_from_slice(b"HdrS");
    bytes[0x206..0x208].copy_from_slice(&0x020fu16.to_le_bytes());
    bytes[0x211] = 1;
    bytes[0x236] = 1;
    bytes[0x238..0x23c].copy_from_slice(&2047u32.to_le_bytes());
    bytes[0x258..0x260].copy_from_slice(&0x100_0000u64.to_le_bytes());
    bytes[0x260..0x264].copy_from_slice(&0x20_0000u32.to_le_bytes());
    bytes.extend(kernel);
    bytes.resize(bytes.len().next_multiple_of(16), 0);
    bytes
}

/// An ELF image with one segment of `code` at 2 MiB, which is also the entry point.
fn elf(code: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; 120];
    let at_2_mib = 0x20_0000u64.to_le_bytes();
    let size = u64::try_from(code.len()).unwrap().to_le_bytes();
    bytes[..7].copy_from_slice(b"\x7fELF\x02\x01\x01");
    bytes[16..20].copy_from_slice(&[2, 0, 62, 0]);
    bytes[24..32].copy_from_slice(&at_2_mib);
    bytes[32] = 64;
    bytes[54] = 56;
    bytes[56] = 1;
    bytes[64] = 1;
    bytes[72] = 120;
    bytes[88..96].copy_from_slice(&at_2_mib);
    bytes[96..104].copy_from_slice(&size);
    bytes[104..112].copy_from_slice(&size);
    bytes.extend(code);
    bytes
}

fn image(bytes: Vec<u8>) -> KernelImage {
    KernelImage {
        name: "image".into(),
        bytes,
    }
}

fn guest(kernel: &KernelImage) -> Guest<'_> {
    Guest {
        kernel,
        initrd: None,
        command_line: "",
        entry: ElfEntry::Auto,
        acpi: None,
    }
}

fn load_error_message(ram: u64, bytes: Vec<u8>) -> String {
    let ram = allocate_ram(ram).unwrap();
    load(&ram, &guest(&image(bytes))).unwrap_err().to_string()
}

#[test]
fn a_bzimage_is_loaded_at_its_preferred_address() {
    let ram = allocate_ram(64 << 20).unwrap();
    let kernel = image(bzimage(&[0x90; 100]));
    let command_line = "console=ttyS0";
    let start = load(
        &ram,
        &Guest {
            initrd: Some(b"disk"),
            command_line,
            ..guest(&kernel)
        },
    )
    .unwrap();
    assert_eq!((start.rip, start.rsi), (0x100_0200, layout::ZERO_PAGE));
    assert_eq!(
        ram.read_obj::<u32>(GuestAddress(0x100_0000)).unwrap(),
        0x9090_9090
    );
    let zero_page = |at: u64| {
        ram.read_obj::<u32>(GuestAddress(layout::ZERO_PAGE + at))
            .unwrap()
    };
    assert_eq!(zero_page(0x202), u32::from_le_bytes(*b"HdrS"));
    let mut disk = [0; 4];
    ram.read_slice(&mut disk, GuestAddress(zero_page(0x218).into()))
        .unwrap();
    assert_eq!((&disk, zero_page(0x21c)), (b"disk", 4));
    let mut line = [0; 14];
    ram.read_slice(&mut line, GuestAddress(zero_page(0x228).into()))
        .unwrap();
    assert_eq!(&line, b"console=ttyS0\0");
}

#[test]
fn framebuffer_is_reserved_at_top_of_low_ram() {
    for (memory, low) in [(64 << 20, 64 << 20), (4 << 30, LOW_RAM_END)] {
        let ram = allocate_ram(memory).unwrap();
        let kernel = image(bzimage(&[]));
        let screen = Screen::new(640, 480);
        let with_disk = Guest {
            initrd: Some(&[1; 5000]),
            ..guest(&kernel)
        };
        Loader::new(with_disk)
            .with_screen(screen)
            .load(&ram)
            .unwrap();
        let word = |at: u64| {
            u64::from(
                ram.read_obj::<u32>(GuestAddress(layout::ZERO_PAGE + at))
                    .unwrap(),
            )
        };
        let (start, length) = (word(0x18), 640 * 480 * 4);
        assert_eq!((start, word(0x1c)), (low - length, length));
        // Fill exactly the framebuffer with one colour, and read it back.
        ram.write_slice(&[3, 2, 1, 0].repeat(640 * 480), GuestAddress(start))
            .unwrap();
        assert_eq!(screen.read(&ram).unwrap(), [1, 2, 3].repeat(640 * 480));
        let disk = word(0x218);
        assert!(disk + 5000 <= start, "{disk:#x}");
        // Read the e820 map, whose entries consist of an address, a length and a type.
        let entries = (0..word(0x1e8) & 0xff).map(|entry| 0x2d0 + 20 * entry);
        let whole = |at| word(at) | word(at + 4) << 32;
        let map: Vec<_> = entries
            .map(|at| (whole(at), whole(at + 8), word(at + 16)))
            .collect();
        assert!(map.contains(&(start, length, 2)), "{map:x?}");
        assert!(
            map.contains(&(layout::HIGH_MEMORY, start - layout::HIGH_MEMORY, 1)),
            "{map:x?}"
        );
    }
    let small = allocate_ram(2 << 20).unwrap();
    let kernel = image(bzimage(&[]));
    let error = Loader::new(guest(&kernel))
        .with_screen(Screen::new(1024, 768))
        .load(&small)
        .unwrap_err();
    assert!(
        matches!(error, GuestError::Load(LoadError::TooLittleMemory { .. })),
        "{error}"
    );
}

#[test]
fn boot_page_tables_identity_map_4gib() {
    let ram = allocate_ram(64 << 20).unwrap();
    let kernel = image(bzimage(&[]));
    let start = load(&ram, &guest(&kernel)).unwrap();
    for gva in [0u64, 0x7000, 0x100_0200, 0xfee0_0030] {
        let entry = |table: u64, shift: u32| {
            ram.read_obj::<u64>(GuestAddress((table & !0xfff) + (gva >> shift & 511) * 8))
                .unwrap()
        };
        let leaf = entry(entry(entry(start.cr3, 39), 30), 21);
        assert_eq!(leaf, gva & !0x1f_ffff | 0x83, "{gva:#x}");
    }
}

#[test]
fn an_elf_image_without_a_note_is_entered_as_linux() {
    let ram = allocate_ram(64 << 20).unwrap();
    let start = load(&ram, &guest(&image(elf(&[0xf4; 3])))).unwrap();
    assert_eq!(start.rip, 0x20_0000);
    assert_eq!(ram.read_obj::<u8>(GuestAddress(0x20_0002)).unwrap(), 0xf4);
}

#[test]
fn pvh_start_info_points_to_command_line_module_and_memory_map() {
    let ram = allocate_ram(64 << 20).unwrap();
    let kernel = image(elf(&[0xf4]));
    load(
        &ram,
        &Guest {
            initrd: Some(&[7; 5000]),
            ..guest(&kernel)
        },
    )
    .unwrap();
    let info = |at: u64| {
        ram.read_obj::<u64>(GuestAddress(layout::PVH_START_INFO + at))
            .unwrap()
    };
    assert_eq!(info(0) & 0xffff_ffff, 0x336e_c578);
    assert_eq!(info(24), layout::COMMAND_LINE);
    let module = GuestAddress(info(16));
    let paddr = ram.read_obj::<u64>(module).unwrap();
    assert_eq!(ram.read_obj::<u8>(GuestAddress(paddr)).unwrap(), 7);
    let map = info(40);
    assert_eq!(ram.read_obj::<u64>(GuestAddress(map)).unwrap(), 0);
    assert_eq!(
        ram.read_obj::<u64>(GuestAddress(map + 8)).unwrap(),
        layout::CONVENTIONAL_END
    );
}

#[test]
fn non_kernel_file_is_rejected() {
    let text = "image is neither a Linux bzImage nor a 64-bit x86 ELF kernel nor a Multiboot image";
    assert_eq!(load_error_message(64 << 20, vec![]), text);
    assert_eq!(load_error_message(64 << 20, vec![0xcc; 5000]), text);
    let mut elf_32 = elf(&[]);
    elf_32[4] = 1;
    assert_eq!(load_error_message(64 << 20, elf_32), text);
}

/// A Multiboot header with `flags` and `addresses`, followed by 32 bytes of code.
fn multiboot(flags: u32, addresses: &[u32]) -> Vec<u8> {
    let checksum = 0x1bad_b002_u32.wrapping_add(flags).wrapping_neg();
    let words = [0x1bad_b002, flags, checksum];
    let header = words.iter().chain(addresses).copied();
    let mut bytes: Vec<u8> = header.flat_map(u32::to_le_bytes).collect();
    bytes.extend([0xf4; 32]);
    bytes
}

#[test]
fn multiboot_loads_at_header_address() {
    let ram = allocate_ram(64 << 20).unwrap();
    // The header's address fields: `header_addr`, `load_addr`, `load_end_addr`, `bss_end_addr` and
    // `entry_addr`.
    let addresses = [0x10_0010, 0x10_0010, 0x10_0050, 0x10_0100, 0x10_0030];
    let kernel = image(multiboot(1 << 16, &addresses));
    let start = load(
        &ram,
        &Guest {
            initrd: Some(b"module"),
            command_line: "a b",
            ..guest(&kernel)
        },
    )
    .unwrap();
    let read = |at: u64| ram.read_obj::<u32>(GuestAddress(at)).unwrap();
    assert_eq!((start.rip, start.rax), (0x10_0030, 0x2bad_b002));
    assert_eq!(read(0x10_0010), 0x1bad_b002);
    assert_eq!(read(0x10_0030), 0xf4f4_f4f4);
    let information = layout::MULTIBOOT_INFO;
    assert_eq!(read(information), 0b10_0100_1101);
    assert_eq!(read(information + 8), 63 << 10, "KiB above 1 MiB");
    let mut text = [0; 10];
    ram.read_slice(&mut text, GuestAddress(read(information + 16).into()))
        .unwrap();
    assert_eq!(&text, b"image a b\0");
    let module = u64::from(read(u64::from(read(information + 24))));
    ram.read_slice(&mut text[..6], GuestAddress(module))
        .unwrap();
    assert_eq!(&text[..6], b"module");
}

#[test]
fn inconsistent_multiboot_header_is_rejected() {
    let past_its_end = [0x10_0000, 0x10_0000, 0x20_0000, 0, 0x10_0000];
    assert_eq!(
        load_error_message(64 << 20, multiboot(1 << 16, &past_its_end)),
        "image is truncated: 1048576 bytes are needed, 64 are there"
    );
    let header_before_the_load = [0x10_0000, 0x20_0000, 0, 0, 0];
    let text = load_error_message(64 << 20, multiboot(1 << 16, &header_before_the_load));
    assert!(text.contains("nor a Multiboot image"), "{text}");
    let beyond_ram = [0x800_0000, 0x800_0000, 0, 0, 0x800_0000];
    let text = load_error_message(64 << 20, multiboot(1 << 16, &beyond_ram));
    assert!(text.contains("too little"), "{text}");
    let neither_elf_nor_addressed = load_error_message(64 << 20, multiboot(0, &[]));
    assert!(neither_elf_nor_addressed.contains("nor a Multiboot"));
}

#[test]
fn truncated_image_error_reports_the_missing_length() {
    let mut bytes = bzimage(&[0; 4096]);
    bytes.truncate(3000);
    assert_eq!(
        load_error_message(64 << 20, bytes),
        "image is truncated: 5120 bytes are needed, 3000 are there"
    );
    let mut bytes = elf(&[0; 100]);
    bytes.truncate(150);
    assert_eq!(
        load_error_message(64 << 20, bytes),
        "image is truncated: 220 bytes are needed, 150 are there"
    );
    let mut bytes = elf(&[]);
    bytes.truncate(100);
    assert!(load_error_message(64 << 20, bytes).contains("truncated"));
    let mut bytes = bzimage(&[]);
    bytes.truncate(0x210);
    assert!(load_error_message(64 << 20, bytes).contains("truncated"));
}

#[test]
fn truncated_images_never_panic() {
    for whole in [bzimage(&[1; 64]), elf(&[1; 64])] {
        let ram = allocate_ram(32 << 20).unwrap();
        for length in 0..whole.len() {
            let _ = load(&ram, &guest(&image(whole[..length].to_vec())));
        }
    }
}

#[test]
fn out_of_memory_error_reports_the_required_size() {
    assert_eq!(
        load_error_message(1 << 20, bzimage(&[])),
        "1048576 bytes of memory are too little: kernel and RAM disk need 18878464"
    );
    assert!(load_error_message(1 << 20, elf(&[0; 10])).contains("too little"));
    let mut far = elf(&[0; 10]);
    far[88..96].copy_from_slice(&u64::MAX.to_le_bytes());
    assert!(load_error_message(1 << 20, far).contains("too little"));
}

#[test]
fn invalid_command_lines_are_rejected() {
    let ram = allocate_ram(64 << 20).unwrap();
    let kernel = image(bzimage(&[]));
    let refusal = |command_line: &str| {
        load(
            &ram,
            &Guest {
                command_line,
                ..guest(&kernel)
            },
        )
        .unwrap_err()
        .to_string()
    };
    assert_eq!(
        refusal(&"x".repeat(2048)),
        "the command line has 2048 bytes, the kernel takes 2047"
    );
    assert_eq!(
        refusal("a\0b"),
        "the command line has a control character at byte 1"
    );
    load(
        &ram,
        &Guest {
            command_line: &"x".repeat(2047),
            ..guest(&kernel)
        },
    )
    .unwrap();
}

#[test]
fn old_kernels_without_a_64_bit_entry_are_refused() {
    let mut bytes = bzimage(&[]);
    bytes[0x236] = 0;
    assert_eq!(
        load_error_message(64 << 20, bytes),
        "image has no 64-bit entry point"
    );
}

#[test]
fn missing_file_error_names_the_path() {
    let error = KernelImage::read(Path::new("/no/such/kernel")).unwrap_err();
    assert_eq!(error.to_string(), "cannot read /no/such/kernel");
}

/// Reads a 64-bit word of the guest's memory.
fn read_guest_u64(ram: &Ram, at: u64) -> u64 {
    ram.read_obj(GuestAddress(at)).unwrap()
}

fn read_guest_string(ram: &Ram, at: u64, length: usize) -> String {
    let mut bytes = vec![0; length];
    ram.read_slice(&mut bytes, GuestAddress(at)).unwrap();
    String::from_utf8(bytes).unwrap()
}

#[test]
fn linux_receives_rng_seed_in_setup_data() {
    let ram = allocate_ram(64 << 20).unwrap();
    let kernel = image(bzimage(&[]));
    let seed = std::array::from_fn(|at| u8::try_from(at).unwrap());
    let loader = Loader::new(guest(&kernel)).with_seed(seed);
    loader.load(&ram).unwrap();
    let data = read_guest_u64(&ram, layout::ZERO_PAGE + 0x250);
    // The `setup_data` entry has no successor, has type 9 (RNG seed), and holds 32 bytes.
    assert_eq!(
        [read_guest_u64(&ram, data), read_guest_u64(&ram, data + 8)],
        [0, 32 << 32 | 9]
    );
    assert_eq!(read_guest_u64(&ram, data + 16).to_le_bytes(), seed[..8]);
    load(&ram, &guest(&kernel)).unwrap();
    assert_eq!(
        read_guest_u64(&ram, layout::ZERO_PAGE + 0x250),
        0,
        "unless there is none"
    );
}

#[test]
fn multiboot_modules_keep_command_lines() {
    let ram = allocate_ram(64 << 20).unwrap();
    let kernel = image(multiboot(1 << 16, &[0x10_0000, 0x10_0000, 0, 0, 0x10_0020]));
    let loader = Loader::new(Guest {
        initrd: Some(&[1; 5000]),
        ..guest(&kernel)
    });
    let loader = loader.with_module(b"second", "vmlinuz console=hvc0");
    let start = loader.load(&ram).unwrap();
    let half = |at: u64| u64::from(ram.read_obj::<u32>(GuestAddress(at)).unwrap());
    assert_eq!(half(start.rbx + 20), 2);
    let list = half(start.rbx + 24);
    let [first, second] = [list, list + 16].map(|at| [half(at), half(at + 4), half(at + 8)]);
    assert_eq!(first[1] - first[0], 5000);
    assert_eq!(read_guest_string(&ram, first[2], 1), "\0");
    assert_eq!(second[0], (first[1]).next_multiple_of(4096));
    assert_eq!(read_guest_string(&ram, second[0], 6), "second");
    assert_eq!(
        read_guest_string(&ram, second[2], 21),
        "vmlinuz console=hvc0\0"
    );
}

#[test]
fn linux_boot_rejects_more_than_one_module() {
    let ram = allocate_ram(64 << 20).unwrap();
    let kernel = image(bzimage(&[]));
    let loader = Loader::new(guest(&kernel)).with_module(b"disk", "");
    loader.load(&ram).unwrap();
    let error = loader.with_module(b"more", "").load(&ram).unwrap_err();
    assert!(
        matches!(
            error,
            GuestError::Modules {
                given: 2,
                limit: 1,
                ..
            }
        ),
        "{error}"
    );
}

#[test]
fn entry_point_uses_load_address() {
    let ram = allocate_ram(64 << 20).unwrap();
    let mut kernel = elf(&[0xf4; 3]);
    // Give the segment and the entry point virtual addresses 2 MiB into the top 2 GiB, and mark the
    // segment executable.
    let place = 0xffff_ffff_8020_0000_u64;
    kernel[24..32].copy_from_slice(&(place + 2).to_le_bytes());
    kernel[80..88].copy_from_slice(&place.to_le_bytes());
    kernel[68] = 5;
    let start = load(&ram, &guest(&image(kernel))).unwrap();
    assert_eq!(start.rip, 0x20_0002);
}

#[test]
fn oversized_initramfs_is_reported() {
    let ram = allocate_ram(4 << 30).unwrap();
    let kernel = image(bzimage(&[]));
    let disk = vec![0; 2_100 << 20];
    let error = load(
        &ram,
        &Guest {
            initrd: Some(&disk),
            ..guest(&kernel)
        },
    );
    let text = error.unwrap_err().to_string();
    assert!(text.contains("must end below 2 GiB"), "{text}");
}

#[test]
fn uefi_firmware_is_refused_regardless_of_its_reset_vector() {
    let mut rom = vec![0; 1 << 16];
    rom[(1 << 16) - 16] = 0xe9;
    assert!(load_firmware(1 << 20, &image(rom.clone())).is_ok());
    rom[0x28..0x2c].copy_from_slice(b"_FVH");
    let error = load_firmware(1 << 20, &image(rom)).unwrap_err();
    assert!(matches!(error, LoadError::NotFirmware { .. }), "{error}");
}

#[test]
fn firmware_loads_with_any_instruction_at_its_reset_vector() {
    let loads = |first: &[u8], fill: u8, reset_vector: &[u8]| {
        let mut rom = vec![fill; 1 << 16];
        rom[..first.len()].copy_from_slice(first);
        rom[0xfff0..][..reset_vector.len()].copy_from_slice(reset_vector);
        load_firmware(1 << 20, &image(rom)).is_ok()
    };
    // Try three reset vectors: U-Boot's `cli; cld; jmp`, then `wbinvd; jmp`, and then a short jump.
    for code in [&[0xfa, 0xfc, 0xe9][..], &[0x0f, 0x09, 0xe9], &[0xeb, 0x80]] {
        assert!(loads(b"", 0xff, code), "{code:x?}");
        assert!(!loads(b"QFI\xfb", 0xff, code), "a disk image");
    }
    assert!(loads(b"BZh", 0, &[0xea]));
    assert!(!loads(b"code", 0, &[]) && !loads(b"code", 0xff, &[]));
}

#[test]
fn loaded_ranges_match_reported_ranges() {
    let kernel = image(elf(&[0xf4; 5000]));
    let ram = allocate_ram(64 << 20).unwrap();
    let disk = vec![7; 9000];
    let loader = Loader::new(guest(&kernel)).with_module(&disk, "");
    let places = loader.places(&ram);
    loader.load(&ram).unwrap();
    let found = places.iter().map(|place| {
        let mut found = vec![0; usize::try_from(place.end - place.start).unwrap()];
        ram.read_slice(&mut found, GuestAddress(place.start))
            .unwrap();
        found
    });
    assert!(found.eq([vec![0xf4; 5000], disk.clone()]));

    let packed = image(bzimage(&[1; 100]));
    assert!(Loader::new(guest(&packed)).places(&ram).is_empty());
}

#[test]
fn truncated_elf_kernel_reports_no_load_ranges() {
    let ram = allocate_ram(64 << 20).unwrap();
    for (length, places) in [(100, 0), (121, 0), (122, 1)] {
        let kernel = image(elf(&[0x90; 2])[..length].to_vec());
        assert_eq!(Loader::new(guest(&kernel)).places(&ram).len(), places);
    }
}

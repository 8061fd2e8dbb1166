//! Loads kernels of each format. A valid kernel must have its code at the entry point, and a
//! damaged one must be loaded or refused.

use arbitrary::{Result, Unstructured};
use guest_boot::greeting;
use guest_boot::kernel::{ElfEntry, Guest, KernelImage, Loader, Ram, Screen, allocate_ram};
use vm_memory::{Bytes, GuestAddress};

use crate::Reached;
use crate::damage::{damage_bytes, damaged, one_in};
use crate::image::{Image, low_bytes};

const LOAD_ADDRESS: u64 = 0x10_0000;
const CODE: u64 = 0x0123_4567_89ab_cdef;

const FORMATS: [fn() -> Image; 6] = [elf, pvh, multiboot, multiboot_elf, bzimage, lz4_bzimage];
/// One goal for each of [`FORMATS`], then those of damaged kernels.
const GOALS: &[&str] = &[
    "ELF",
    "PVH",
    "Multiboot",
    "Multiboot ELF",
    "bzImage",
    "LZ4 bzImage",
    "damaged kernel loaded",
    "kernel refused",
];

thread_local! {
    static RAM: Ram = allocate_ram(32 << 20).expect("a small mapping");
}

/// Loads the kernel that `data` describes.
pub fn kernel_loader(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, load)
}

fn load(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let format = u.choose_index(FORMATS.len())?;
    let valid = FORMATS[format]();
    let mut image = valid.clone();
    while one_in(u, 2)? {
        // The header of a bzImage follows its boot sector.
        let header = if valid.word(0) == 0 { 0x1f0 } else { 0 };
        let at = header + 4 * u.int_in_range(0..=50)?;
        image.set_words(at, &[damaged(u, image.word(at))?]);
    }
    damage_bytes(u, &mut image.0)?;
    let is_valid = image == valid;
    let kernel = KernelImage {
        name: "kernel".into(),
        bytes: image.0,
    };
    let Ok(kernel) = kernel.decompressed() else {
        assert!(!is_valid);
        return Ok(());
    };
    let kernel = kernel.unpacked().ok().flatten().unwrap_or(kernel);
    let mut loader = Loader::new(Guest {
        kernel: &kernel,
        initrd: u.arbitrary::<bool>()?.then_some(b"initrd"),
        command_line: "console=ttyS0",
        entry: ElfEntry::Auto,
        acpi: None,
    });
    if u.arbitrary()? {
        loader = loader.with_screen(Screen::new(64, 48));
    }
    let ram = RAM.with(Ram::clone);
    ram.write_slice(&[0; 0x400], GuestAddress(LOAD_ADDRESS))
        .expect("inside RAM");
    assert!(
        loader
            .places(&ram)
            .iter()
            .all(|range| range.start <= range.end)
    );
    match loader.load(&ram) {
        Ok(start) if is_valid => {
            assert_eq!(
                ram.read_obj(GuestAddress(start.rip)).ok(),
                Some(CODE),
                "{}",
                GOALS[format]
            );
            reached.add(GOALS[format], true);
        }
        Ok(_) => reached.add("damaged kernel loaded", true),
        Err(error) => {
            assert!(!is_valid, "{}: {error}", GOALS[format]);
            reached.add("kernel refused", !error.to_string().is_empty());
        }
    }
    Ok(())
}

/// One segment with the whole file. Bytes 120 to 208 are free for more headers.
fn elf() -> Image {
    let mut image = Image(greeting(&" ".repeat(80)).bytes);
    image.set_words(24, &[LOAD_ADDRESS + 208]);
    image.set_words(208, &[CODE]);
    image
}

fn pvh() -> Image {
    let mut image = elf();
    // Only the note has the right entry point.
    image.set_words(24, &[LOAD_ADDRESS]);
    image.set_bytes(56, &[2]);
    image.set_words(120, &[4, 176, 0, 0, 20, 20, 4]);
    image.set_bytes(176, b"\x04\0\0\0\x04\0\0\0\x12\0\0\0Xen\0");
    image.set_words(192, &[LOAD_ADDRESS + 208]);
    image
}

fn multiboot_header(flags: u64) -> Vec<u8> {
    const MAGIC: u64 = 0x1bad_b002;
    [
        MAGIC,
        flags,
        (MAGIC + flags).wrapping_neg(),
        LOAD_ADDRESS,
        LOAD_ADDRESS,
        0,
        0,
        LOAD_ADDRESS + 32,
    ]
    .map(low_bytes::<4>)
    .concat()
}

fn multiboot() -> Image {
    let mut image = Image::zeroed(256);
    image.set_bytes(0, &multiboot_header(1 << 16));
    image.set_words(32, &[CODE]);
    image
}

fn multiboot_elf() -> Image {
    let mut image = elf();
    image.set_bytes(120, &multiboot_header(0));
    image
}

/// Offsets are from Linux's `Documentation/arch/x86/boot.rst`.
fn bzimage() -> Image {
    let mut image = Image::zeroed(0x610);
    image.set_bytes(0x1f1, &[1, 0, 0, 0x21]); // setup_sects, syssize
    image.set_bytes(0x1fe, b"\x55\xaa\0\0HdrS\x0f\x02");
    image.set_bytes(0x211, &[1]); // loadflags
    image.set_bytes(0x236, &[1, 0, 0xff]); // xloadflags, cmdline_size
    image.set_words(0x258, &[LOAD_ADDRESS, 0x1000]); // pref_address, init_size
    image.set_words(0x600, &[CODE]);
    image
}

fn lz4_bzimage() -> Image {
    let (mut image, Image(elf)) = (bzimage(), elf());
    let length = elf.len() as u64;
    // A legacy frame with one block of literals.
    let payload = [
        &b"\x02\x21\x4c\x18"[..],
        &low_bytes::<4>(length + 2),
        b"\xf0",
        &low_bytes::<1>(length - 15),
        &elf,
        &low_bytes::<4>(length),
    ]
    .concat();
    image.set_bytes(0x24c, &low_bytes::<4>(payload.len() as u64));
    image.set_bytes(0x400, &payload);
    image.set_words(0x600, &[0]);
    image
}

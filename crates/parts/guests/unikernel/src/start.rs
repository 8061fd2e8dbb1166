//! Early initialization, and access to the PVH boot information.
#![expect(unsafe_code, reason = "reads what the machine left in memory")]

use core::ffi::CStr;
use core::sync::atomic::{AtomicU32, Ordering};

use crate::exit::{ExitCode, exit};
use crate::tables::LOW_MEMORY;
use crate::{console, descriptors, fault};

/// Runs `main` and ends the guest.
pub fn begin(start_info: u32, image_end: u32, main: impl FnOnce() -> ExitCode) -> ! {
    START_INFO.store(start_info, Ordering::Relaxed);
    IMAGE_END.store(image_end, Ordering::Relaxed);
    console::initialize();
    descriptors::install();
    fault::install();
    #[cfg(feature = "interrupts")]
    crate::interrupts::install();
    exit(main())
}

/// Returns the kernel command line, or an empty string if there is none. The result is cut off at
/// the first byte that is not valid UTF-8.
#[must_use]
pub fn command_line() -> &'static str {
    let text = match start_info().map(|info| info.command_line) {
        None | Some(0) => return "",
        // SAFETY: the PVH boot protocol guarantees a NUL-terminated string here, in memory that
        // does not change.
        Some(address) => unsafe { CStr::from_ptr(physical_to_pointer(address)) },
    };
    let valid = text.to_bytes().utf8_chunks().next();
    valid.map_or("", |chunk| chunk.valid())
}

/// Takes the free RAM after the image. Later calls return an empty range.
#[cfg(feature = "alloc")]
pub(crate) fn take_free_memory() -> core::ops::Range<usize> {
    free_memory_after(IMAGE_END.swap(0, Ordering::Relaxed).into())
}

/// Returns the RAM from `end`, rounded up to a page, to the next boot module or the end of its
/// region.
#[cfg(feature = "alloc")]
fn free_memory_after(end: u64) -> core::ops::Range<usize> {
    const PAGE: u64 = 4096;
    let start = end.next_multiple_of(PAGE);
    let Some(info) = start_info().filter(|_| start > 0) else {
        return 0..0;
    };
    let ranges = boot_array::<MemoryRange>(info.memory_map, info.memory_ranges);
    let mut ranges = ranges.iter().filter(|range| range.kind == RAM);
    let end = ranges.find_map(|range| {
        let end = range.start.saturating_add(range.length);
        (range.start <= start && start < end).then_some(end)
    });
    let Some(end) = end else {
        return 0..0;
    };
    let modules = boot_array::<Module>(info.module_list, info.modules);
    let modules = modules
        .iter()
        .map(|module| module.start)
        .filter(|&at| at >= start);
    let end = modules.fold(end.min(crate::tables::MEMORY_END), u64::min) / PAGE * PAGE;
    start as usize..end.max(start) as usize
}

/// Reserves the memory up to `end` for non-PIE programs. Does nothing if there is not enough RAM.
#[cfg(feature = "linux")]
pub(crate) fn reserve_for_non_pie(end: usize) {
    let image_end = IMAGE_END.load(Ordering::Relaxed);
    let free = free_memory_after(image_end.into());
    if end > image_end as usize && end < free.end {
        IMAGE_END.store(end as u32, Ordering::Relaxed);
        RESERVED_END.store(end as u32, Ordering::Relaxed);
    }
}

/// Returns the end of the [reserved](reserve_for_non_pie) memory.
#[cfg(feature = "linux")]
pub(crate) fn reserved_end() -> usize {
    RESERVED_END.load(Ordering::Relaxed) as usize
}

/// Returns the initramfs, or an empty slice if there is none.
#[cfg(feature = "linux")]
pub(crate) fn initramfs() -> &'static [u8] {
    let modules = start_info().map_or(&[][..], |info| {
        boot_array::<Module>(info.module_list, info.modules)
    });
    match modules.first() {
        // SAFETY: the PVH boot protocol guarantees `module.length` bytes here, and they never
        // change.
        Some(module) => unsafe {
            core::slice::from_raw_parts(physical_to_pointer(module.start), module.length as usize)
        },
        None => &[],
    }
}

/// Returns the ACPI tables listed in the XSDT, plus the DSDT that the FADT points to. Tables
/// outside mapped memory are skipped.
#[cfg(feature = "linux")]
pub(crate) fn acpi_tables() -> impl Iterator<Item = &'static [u8]> {
    let pointer = start_info().and_then(|info| bytes_at(info.acpi, 36));
    // ACPI 5.2.5.3: the RSDP of ACPI 1 is shorter and has no XSDT address.
    let pointer = pointer.filter(|pointer| pointer[15] >= 2);
    let list = pointer.and_then(|pointer| acpi_table_at(read_le(&pointer[24..])));
    let list = list.filter(|list| list.starts_with(b"XSDT"));
    let addresses = list.unwrap_or_default().get(36..).unwrap_or_default();
    addresses.as_chunks::<8>().0.iter().flat_map(|address| {
        let found = acpi_table_at(read_le(address));
        // ACPI 6.5, 5.2.9: the FADT has a 32-bit DSDT address and, since ACPI 2, a 64-bit one.
        let fadt = found.filter(|table| table.starts_with(b"FACP"));
        let dsdt_fields = [
            fadt.and_then(|t| t.get(140..148)),
            fadt.and_then(|t| t.get(40..44)),
        ];
        let mut others = dsdt_fields.into_iter().flatten().map(read_le);
        let other = others.find(|&address| address != 0).and_then(acpi_table_at);
        [found, other].into_iter().flatten()
    })
}

/// Returns the ACPI table at `address`, including its header. The header's second field gives the
/// length.
#[cfg(feature = "linux")]
fn acpi_table_at(address: u64) -> Option<&'static [u8]> {
    let header = bytes_at(address, 36)?;
    bytes_at(address, read_le(&header[4..8]))
}

/// Decodes a little-endian integer of up to eight bytes.
#[cfg(feature = "linux")]
fn read_le(bytes: &[u8]) -> u64 {
    let bytes = bytes.iter().take(8).rev();
    bytes.fold(0, |number, &byte| number << 8 | u64::from(byte))
}

#[cfg(feature = "linux")]
fn bytes_at(address: u64, length: u64) -> Option<&'static [u8]> {
    let virtual_address = physical_to_virtual(address, length)?;
    // SAFETY: the range is mapped, and the VMM has placed its tables there permanently.
    Some(unsafe {
        core::slice::from_raw_parts(
            core::ptr::with_exposed_provenance(virtual_address),
            length as usize,
        )
    })
}

/// Returns the virtual address of a physical range. Returns `None` if the range is not mapped, or
/// if `address` is null.
#[cfg(feature = "linux")]
pub(crate) fn physical_to_virtual(address: u64, length: u64) -> Option<usize> {
    let end = address.checked_add(length)?;
    let limit = if address < LOW_END {
        LOW_END
    } else {
        crate::tables::MEMORY_END
    };
    (address > 0 && end <= limit).then(|| physical_to_pointer::<u8>(address).expose_provenance())
}

/// PVH start information, version 1 (Xen's `public/arch-x86/hvm/start_info.h`).
#[repr(C)]
#[derive(Clone, Copy, Debug)]
struct StartInfo {
    magic: u32,
    version: u32,
    flags: u32,
    modules: u32,
    module_list: u64,
    command_line: u64,
    acpi: u64,
    memory_map: u64,
    memory_ranges: u32,
    reserved: u32,
}

#[cfg(feature = "alloc")]
#[repr(C)]
struct MemoryRange {
    start: u64,
    length: u64,
    kind: u32,
    reserved: u32,
}

#[cfg(feature = "alloc")]
#[repr(C)]
struct Module {
    start: u64,
    length: u64,
    command_line: u64,
    reserved: u64,
}

fn start_info() -> Option<&'static StartInfo> {
    let address = START_INFO.load(Ordering::Relaxed);
    if address == 0 {
        return None;
    }
    // SAFETY: `address` is the value of EBX at the PVH entry point. The VMM has stored an aligned
    // `StartInfo` there permanently.
    let info = unsafe { &*physical_to_pointer::<StartInfo>(address.into()) };
    (info.magic == MAGIC).then_some(info)
}

#[cfg(feature = "alloc")]
fn boot_array<T>(address: u64, count: u32) -> &'static [T] {
    match address {
        0 => &[],
        // SAFETY: the PVH boot protocol guarantees `count` aligned entries here, and they stay in
        // place.
        _ => unsafe { core::slice::from_raw_parts(physical_to_pointer(address), count as usize) },
    }
}

/// Converts a physical address of boot data to a pointer.
fn physical_to_pointer<T>(address: u64) -> *const T {
    let mapped = if address < LOW_END {
        LOW_MEMORY + address
    } else {
        address
    };
    core::ptr::with_exposed_provenance(mapped as usize)
}

static START_INFO: AtomicU32 = AtomicU32::new(0);
static IMAGE_END: AtomicU32 = AtomicU32::new(0);
#[cfg(feature = "linux")]
static RESERVED_END: AtomicU32 = AtomicU32::new(0);
const MAGIC: u32 = 0x336e_c578;
const LOW_END: u64 = 2 << 20;
#[cfg(feature = "alloc")]
const RAM: u32 = 1;

//! Regions, devices, host memory and TLB hooks.

use std::cell::Cell;
use std::ffi::c_void;
use std::mem::MaybeUninit;
use std::ptr::null_mut;

use x86_dbt_unicorn::*;

use crate::common::*;

/// `mov rax, [rbx]; inc qword [rbx]`
const LOAD_AND_INCREMENT: &[u8] = b"\x48\x8b\x03\x48\xff\x03";

#[test]
fn regions_split_but_never_merge() {
    let uc = Uc::new(b"");
    ok(uc_mem_map(uc.handle(), 0x3000, 0x4000, 7));
    ok(uc_mem_protect(uc.handle(), 0x2000, 0x2000, 1));
    ok(uc_mem_unmap(uc.handle(), 0x4000, 0x2000));
    assert_eq!(uc_mem_unmap(uc.handle(), 0x3000, 0x4000), Status::NoMemory);
    assert_eq!(uc_mem_map(uc.handle(), 0x5000, 0x2000, 7), Status::Map);

    let mut count = 0;
    let list = output(|list| {
        count = output(|count| uc_mem_regions(uc.handle(), list, count));
        Status::Ok
    });
    let pages = [(0x1000, 7), (0x2000, 1), (0x3000, 1), (0x6000, 7)];
    let expected = pages.map(|(first, protection)| MemoryRegion {
        first,
        last: first + 0xfff,
        protection,
    });
    // SAFETY: the list has `count` regions.
    let regions = unsafe { std::slice::from_raw_parts(list, count as usize) };
    assert_eq!(regions, expected);
    // SAFETY: the list is not used again.
    ok(unsafe { uc_free(list.cast()) });
}

#[test]
fn guest_and_host_read_a_device_in_parts() {
    extern "C" fn read(_: &Engine, offset: u64, size: u32, _: *mut c_void) -> u64 {
        offset << 4 | u64::from(size)
    }
    let uc = Uc::new(LOAD_AND_INCREMENT);
    ok(uc_mmio_map(
        uc.handle(),
        0x3000,
        0x1000,
        Some(read),
        null_mut(),
        None,
        null_mut(),
    ));
    uc.set(RBX, 0x3008);
    assert_eq!(
        (uc.run(), uc.get(RAX)),
        (Status::WriteProtected, 0xc4_0000_0084)
    );
    uc.write(0x2fff, b"\xee");
    assert_eq!(uc.read(0x2fff), 0x6100_4200_0000_04ee);
}

/// Unicorn 2.1.4 gives the same status and registers.
#[test]
fn the_guest_cannot_read_a_device_without_a_read_callback() {
    extern "C" fn write(_: &Engine, _: u64, _: u32, _: u64, _: *mut c_void) {}
    for address in [UNMAPPED, UNMAPPED + 3] {
        let uc = Uc::new(LOAD_AND_INCREMENT);
        let handle = uc.handle();
        let data = null_mut();
        let mapped = uc_mmio_map(handle, UNMAPPED, 0x1000, None, data, Some(write), data);
        ok(mapped);
        uc.set(RAX, 7);
        uc.set(RBX, address);
        assert_eq!(uc.run(), Status::ReadProtected);
        assert_eq!((uc.get(RIP), uc.get(RAX)), (CODE, 7));
    }
}

#[test]
fn the_guest_writes_host_memory() {
    let mut page = vec![41_u128; 256];
    let uc = Uc::new(LOAD_AND_INCREMENT);
    // SAFETY: the page outlives the engine.
    ok(unsafe { uc_mem_map_ptr(uc.handle(), UNMAPPED, 0x1000, 3, page.as_mut_ptr().cast()) });
    uc.set(RBX, UNMAPPED + 16);
    ok(uc.run());
    assert_eq!(page[..3], [41, 42, 41]);
}

#[test]
fn tlb_hooks_translate_for_guest_and_host() {
    let uc = Uc::new(LOAD_AND_INCREMENT);
    let (tlb_type, alias) = (12, 1 << 40 | DATA);
    let hook = |address, _, entry: &mut [u64; 2]| {
        *entry = [address & 0xffff, 7];
        address != 0
    };
    ok(uc.control(tlb_type, [1, 0]));
    uc.hook_tlb(1 << 17, 0, &hook);
    assert_eq!(uc.run(), Status::Exception);
    let out = &mut MaybeUninit::uninit();
    assert_eq!(
        uc_vmem_translate(uc.handle(), 0, 2, Some(out)),
        Status::WriteProtected
    );
    // SAFETY: the size is that of the buffer.
    ok(unsafe { uc_vmem_write(uc.handle(), alias - 1, 2, [1, 41].as_ptr(), 2) });
    let written = Cell::new(0);
    let on_write = |_, address, _, _| written.replace(address) == 0;
    uc.hook_memory(1 << 11, 0, &on_write);
    uc.set(RBX, alias);
    ok(uc.run());
    assert_eq!((uc.read(DATA), written.get()), (42, DATA));
}

#[test]
fn a_device_that_stops_the_run_leaves_its_instruction_undone() {
    extern "C" fn read(uc: &Engine, _: u64, _: u32, _: *mut c_void) -> u64 {
        // SAFETY: the engine is open during its callback.
        ok(uc_emu_stop(unsafe { std::ptr::from_ref(uc).as_ref() }));
        0xbad
    }
    let uc = Uc::new(LOAD_AND_INCREMENT);
    let (handle, data) = (uc.handle(), null_mut());
    ok(uc_mmio_map(
        handle,
        UNMAPPED,
        0x1000,
        Some(read),
        data,
        None,
        data,
    ));
    uc.set(RBX, UNMAPPED);
    ok(uc.run());
    assert_eq!((uc.get(RIP), uc.get(RAX)), (CODE, 0));
}

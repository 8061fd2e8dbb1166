//! Memory slots, dirty logging and code that the VMM modifies.

use kvm_bindings::{
    KVM_MEM_LOG_DIRTY_PAGES, KVM_MEM_READONLY, Msrs, kvm_clock_data, kvm_msr_entry,
};
use kvm_ioctls::VcpuExit;

use crate::guest::{BYTES, CODE, Guest, Memory, set_slot};

const ROM: u64 = 0x8000;

#[test]
fn write_to_read_only_slot_causes_mmio_exit() {
    // mov al, [0x8000]; mov [0x8000], al; mov bl, [0x8000]; hlt
    let mut guest = Guest::new(&[
        0xa0, 0x00, 0x80, 0xa2, 0x00, 0x80, 0x8a, 0x1e, 0x00, 0x80, 0xf4,
    ]);
    let rom = Box::new(Memory([7; BYTES]));
    set_slot(&guest.vm, 1, ROM, &rom, KVM_MEM_READONLY);
    assert_eq!(guest.expect_write(), (ROM, vec![7]));
    guest.expect_halt();
    assert_eq!(guest.vcpu.get_regs().unwrap().rbx & 0xff, 7);
    assert_eq!(rom.0[0], 7);
}

#[test]
fn slot_can_be_moved_between_runs() {
    // again: mov al, [0x8000]; hlt; jmp again
    let mut guest = Guest::new(&[0xa0, 0x00, 0x80, 0xf4, 0xeb, 0xfa]);
    let other = Box::new(Memory([9; BYTES]));
    set_slot(&guest.vm, 1, ROM, &other, 0);
    guest.expect_halt();
    assert_eq!(guest.rax(), 9);
    set_slot(&guest.vm, 1, 0x1_0000, &other, 0);
    assert_eq!(guest.complete_read(&[3]), ROM);
    guest.expect_halt();
    assert_eq!(guest.rax(), 3);
    set_slot(&guest.vm, 1, ROM, &other, 0);
    guest.expect_halt();
    assert_eq!(guest.rax(), 9);
}

#[test]
fn dirty_logging_starts_when_enabled() {
    // again: inc byte [0x9000]; inc byte [0x3000]; hlt; jmp again
    let mut guest = Guest::new(&[
        0xfe, 0x06, 0x00, 0x90, 0xfe, 0x06, 0x00, 0x30, 0xf4, 0xeb, 0xf5,
    ]);
    let screen = Box::new(Memory([0; BYTES]));
    set_slot(&guest.vm, 1, ROM, &screen, KVM_MEM_LOG_DIRTY_PAGES);
    let log = |guest: &Guest, slot| guest.vm.get_dirty_log(slot, BYTES).unwrap();
    for _ in 0..40 {
        guest.expect_halt();
        assert_eq!(log(&guest, 1), [0b10]);
    }
    set_slot(&guest.vm, 0, CODE, &guest.memory, KVM_MEM_LOG_DIRTY_PAGES);
    assert_eq!(log(&guest, 0), [0]);
    for _ in 0..40 {
        guest.expect_halt();
        // The page with the code counts as written, as in KVM.
        assert_eq!([log(&guest, 0), log(&guest, 1)], [[0b101], [0b10]]);
    }
}

#[test]
fn vmm_write_invalidates_translated_code() {
    // again: inc ax; hlt; jmp again
    let mut guest = Guest::new(&[0x40, 0xf4, 0xeb, 0xfc]);
    for _ in 0..40 {
        guest.expect_halt();
    }
    assert_eq!(guest.rax(), 41);
    // dec ax
    guest.memory.0[0] = 0x48;
    for _ in 0..40 {
        guest.expect_halt();
    }
    assert_eq!(guest.rax(), 1);
}

#[test]
fn vmm_writes_invalidate_code_on_many_pages() {
    const PAGE: usize = 0x1000;
    // A ring of pages with: inc ax; hlt; jmp to the next one
    for pages in 1..=2 * BYTES / PAGE {
        let mut guest = Guest::new(&[]);
        let mut second = Box::new(Memory([0; BYTES]));
        set_slot(&guest.vm, 1, CODE + BYTES as u64, &second, 0);
        let mut write = |guest: &mut Guest, page: usize, code: &[u8]| {
            let memory = [&mut guest.memory.0, &mut second.0];
            let page = memory
                .into_iter()
                .flat_map(|memory| memory.chunks_mut(PAGE))
                .nth(page);
            page.unwrap()[..code.len()].copy_from_slice(code);
        };
        for page in 0..pages {
            let distance = ((page + 1) % pages * PAGE).wrapping_sub(page * PAGE + 5);
            let [low, high, ..] = distance.to_le_bytes();
            write(&mut guest, page, &[0x40, 0xf4, 0xe9, low, high]);
        }
        (0..40 * pages).for_each(|_| guest.expect_halt());
        assert_eq!(guest.rax(), 1 + 40 * pages as u64);
        // dec ax
        (0..pages).for_each(|page| write(&mut guest, page, &[0x48]));
        (0..40 * pages).for_each(|_| guest.expect_halt());
        assert_eq!(guest.rax(), 1, "{pages} pages");
    }
}

#[test]
fn code_outside_all_memory_is_internal_error() {
    // jmp 0x8000
    let mut guest = Guest::new(&[0xe9, 0xfd, 0x6f]);
    let exit = guest.vcpu.run().unwrap();
    assert!(matches!(exit, VcpuExit::InternalError), "{exit:?}");
    assert_eq!(guest.rip(), ROM);
}

#[test]
fn set_clock_updates_kvmclock() {
    const SYSTEM_TIME: u32 = 0x4b56_4d01;
    const HOUR: u64 = 3_600_000_000_000;
    let mut guest = Guest::new(&[0xf4]);
    let entry = kvm_msr_entry {
        index: SYSTEM_TIME,
        data: 0x2001,
        ..Default::default()
    };
    let msrs = Msrs::from_entries(&[entry]).unwrap();
    assert_eq!(guest.vcpu.set_msrs(&msrs).unwrap(), 1);
    let clock = kvm_clock_data {
        clock: HOUR,
        ..Default::default()
    };
    guest.vm.set_clock(&clock).unwrap();
    guest.expect_halt();
    // `pvclock_vcpu_time_info.system_time`, in memory that begins at 0x1000.
    let time = &guest.memory.0[0x1010..][..8];
    let time = u64::from_le_bytes(time.try_into().unwrap());
    assert!((HOUR..2 * HOUR).contains(&time), "{time}");
}

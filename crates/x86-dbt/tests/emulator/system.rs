//! Tests modes, paging, devices and host memory. Tables follow Intel SDM volume 3.

use std::cell::{Cell, RefCell};

use Register::{Rax, Rip, Rsp};
use x86_dbt::emulator::{Error, SegmentRegister};
use x86_dbt::jit::TranslationStore;
use x86_dbt::{State, TableRegister, Vector};

use super::*;

fn write_words(emulator: &mut Emulator<'_>, words: &[(u64, u64)]) {
    for (address, word) in words {
        emulator.write(*address, &word.to_le_bytes()).unwrap();
    }
}

#[test]
fn a_guest_goes_from_real_mode_to_long_mode_with_paging() {
    let real: &[&[u8]] = &[
        b"\x0f\x01\x16\x10\x00",                     // lgdt [0x10]
        b"\x66\xb8\x20\0\0\0\x0f\x22\xe0",           // CR4 = PAE
        b"\xb8\x00\x10\x0f\x22\xd8",                 // CR3 = 0x1000
        b"\x66\xb9\x80\0\0\xc0\xb8\x00\x01\x0f\x30", // EFER = LME
        b"\x66\xb8\x01\0\0\x80\x0f\x22\xc0",         // CR0 = PG | PE
        b"\x66\xea\x00\x01\x21\x00\x08\x00",         // jmp 8:0x21_0100
    ];
    // mov [0x22_0000], eax; hlt; mov al, [0x40_0000]
    let long = b"\x89\x04\x25\0\0\x22\0\xf4\x8a\x04\x25\0\0\x40\0";
    for threshold in THRESHOLDS {
        let written = Cell::new(0);
        let mut emulator = emulator(Mode::Real, threshold, &real.concat());
        emulator.write(CODE + 0x100, long).unwrap();
        emulator.map(0, 0x4000, Protection::WRITE).unwrap();
        write_words(&mut emulator, &[(8, 0x0020_9a00 << 32), (0x10, 15)]);
        // The first two large pages both map address 0.
        let tables = [
            (0x1000, 0x2003),
            (0x2000, 0x3003),
            (0x3000, 0x83),
            (0x3008, 0x83),
        ];
        write_words(&mut emulator, &tables);
        emulator.load_segment(SegmentRegister::Cs, 0x1000).unwrap();
        emulator.set_register(Rip, 0);
        emulator.add_memory_hook(AfterWrite, .., |_, access| written.set(access.address));
        let start = emulator.snapshot();
        for _ in 0..2 {
            assert_eq!(emulator.run(99), Exit::Halted);
            assert_eq!(emulator.msr(0xc000_0080).unwrap(), 0x500);
            assert_eq!(emulator.msr(0x1b).unwrap(), 0xfee0_0900);
            assert_eq!(
                emulator
                    .physical_address(written.take(), AccessKind::Read)
                    .unwrap(),
                DATA
            );
            assert_eq!(emulator.read_vec(DATA, 4).unwrap(), [1, 0, 0, 0x80]);
            assert_eq!(
                emulator.read_vec(0x3008, 1).unwrap(),
                [0xe3],
                "accessed and dirty"
            );
            assert_eq!(emulator.run(99), Exit::Exception(Vector::PageFault));
            assert_eq!(emulator.state().cr2, 0x40_0000);
            write_words(&mut emulator, &[(0x3010, 0x60_0083)]);
            assert_eq!(
                fault(emulator.run(99)),
                (0x60_0000, AccessKind::Read, false)
            );
            emulator.restore(&start).unwrap();
        }
    }
}

#[test]
fn the_host_loads_segments_and_delivers_exceptions() {
    // mov eax, fs:[0x100]; ret; the handler: pop eax; hlt
    let code = b"\x64\xa1\0\x01\0\0\xc3\x58\xf4";
    for threshold in THRESHOLDS {
        let mut emulator = emulator(Mode::Kernel32, threshold, code);
        let (flat_code, short_data) = (0x00cf_9a00_0000_ffff, 0x0040_9202_0000_00ff);
        let gate = (DATA + 13 * 8, 0x0001_8e00_0008_0007);
        write_words(
            &mut emulator,
            &[(DATA + 8, flat_code), (DATA + 16, short_data), gate],
        );
        write_words(&mut emulator, &[(DATA + 0x100, 42)]);
        let refused = emulator.load_segment(SegmentRegister::Fs, 16);
        assert!(matches!(
            refused,
            Err(Error::Exception(Vector::GeneralProtection))
        ));
        let mut state = emulator.state();
        state.gdtr = TableRegister {
            base: DATA,
            limit: 0xff,
        };
        state.idtr = state.gdtr;
        emulator.set_state(&state).unwrap();
        emulator.load_segment(SegmentRegister::Fs, 16).unwrap();
        emulator.add_exception_hook(|it, caught| {
            it.deliver_interrupt(caught.vector as u8, Some(7)).unwrap();
        });
        assert_eq!(
            (emulator.run(99), emulator.register(Rax)),
            (Exit::Halted, 7)
        );
        emulator.set_segment_checks(false);
        assert_eq!(emulator.call(CODE, &[], 99).unwrap(), 42);
    }
}

#[test]
fn user_modes_refuse_system_state() {
    let mut emulator = emulator(Mode::Bits64, None, b"");
    let state = emulator.state();
    emulator.set_state(&state).unwrap();
    let refused = emulator.set_state(&State { cpl: 0, ..state });
    assert!(matches!(refused, Err(Error::UserMode)));
    assert!(emulator.load_segment(SegmentRegister::Cs, 0x30).is_err());
}

#[test]
fn calls_follow_the_current_code_size() {
    for threshold in THRESHOLDS {
        // push 0x23; push CODE + 9; retfq; in 32 bits: push 7; call CODE + 0x800; pop ecx
        let code = b"\x6a\x23\x68\x09\0\x01\0\x48\xcb\x6a\x07\xe8\xf0\x07\0\0\x59";
        let mut wide = emulator(Mode::Bits64, threshold, code);
        wide.set_register(Rsp, DATA + 0x800);
        wide.add_address_hook(CODE + 0x800, |it| {
            assert_eq!(it.state().segments[State::CS].selector, 0x23);
            let argument = it.argument(0).unwrap();
            it.return_to_caller(argument + 1).unwrap();
        });
        assert_eq!(wide.run_until(CODE + 17, 99), Exit::Reached);
        assert_eq!([Rax, Rsp].map(|it| wide.register(it)), [8, DATA + 0x800]);

        // push 0x33; push CODE + 8; retf; in 64 bits: dec rax
        let mut narrow = emulator(
            Mode::Bits32,
            threshold,
            b"\x6a\x33\x68\x08\0\x01\0\xcb\x48\xff\xc8",
        );
        assert_eq!(narrow.run_until(CODE + 11, 99), Exit::Reached);
        assert_eq!(narrow.register(Rax), u64::MAX);

        // mov bp, sp; mov ax, [bp + 4]; ret
        let mut real = emulator(Mode::Real, threshold, b"\x89\xe5\x8b\x46\x04\xc3");
        real.load_segment(SegmentRegister::Cs, 0x1000).unwrap();
        real.load_segment(SegmentRegister::Ss, 0x2000).unwrap();
        real.set_register(Rsp, 0x800);
        assert_eq!(real.call(0, &[1, 2], 99).unwrap(), 2);
    }
}

#[test]
fn every_address_is_valid_without_paging() {
    for address in [1 << 47, 0x4141_4141_4141_4000, 1 << 63] {
        let mut emulator = emulator(Mode::Kernel64, Some(0), b"");
        emulator.map(address, 0x2000, Protection::all()).unwrap();
        emulator.set_register(Rsp, address + 0x2000);
        // call next; next: pop rax; dec edi; jnz back; ret
        emulator
            .write(address, b"\xe8\0\0\0\0\x58\xff\xcf\x75\xf6\xc3")
            .unwrap();
        assert_eq!(emulator.call(address, &[9], 99).unwrap(), address + 5);
    }
}

#[test]
fn mmio_hooks_get_their_part_of_an_operand() {
    const DEVICE: u64 = DATA + 0x2000;
    for threshold in THRESHOLDS {
        let seen = RefCell::new(Vec::new());
        // not dword [rdi]; ret
        let mut emulator = emulator(Mode::Bits64, threshold, b"\xf7\x17\xc3");
        emulator
            .map_mmio(DEVICE, 1 << 40, Protection::all())
            .unwrap();
        emulator.add_mmio_hook(DEVICE.., |_, access| {
            seen.borrow_mut()
                .push((access.address, access.size, access.value));
            access.value = 0x0f;
        });
        for _ in 0..41 {
            emulator.call(CODE, &[DEVICE - 1], 99).unwrap();
            assert_eq!(
                seen.take(),
                [(DEVICE, 3, 0xff_ffff), (DEVICE, 3, 0xff_fff0)]
            );
        }
        assert_eq!(emulator.read_vec(DEVICE - 1, 1).unwrap(), [0xff]);
        assert!(matches!(
            emulator.read_vec(DEVICE - 1, 2),
            Err(Error::Mmio(DEVICE))
        ));
        emulator.set_register(Rip, DEVICE);
        assert_eq!(fault(emulator.run(9)), (DEVICE, AccessKind::Fetch, true));
    }
}

#[test]
fn translation_hooks_put_a_page_at_several_addresses() {
    for threshold in THRESHOLDS {
        let page = Cell::new(Some((DATA, Protection::WRITE)));
        // inc dword [rdi]; mov eax, [rdi + 0x1000]; ret
        let mut emulator = emulator(Mode::Bits64, threshold, b"\xff\x07\x8b\x87\0\x10\0\0\xc3");
        emulator.add_translation_hook(..0x2000, |_, request| request.result = page.get());
        assert_eq!(emulator.call(CODE, &[8], 99).unwrap(), 1);
        page.set(Some((DATA, Protection::READ)));
        assert_eq!(emulator.call(CODE, &[8], 99).unwrap(), 2);
        emulator.flush_tlb();
        assert!(emulator.call(CODE, &[8], 99).is_err());
        let caught = emulator.last_exception().unwrap();
        assert_eq!(
            (caught.vector, caught.error_code),
            (Vector::PageFault, Some(7))
        );
    }
}

#[test]
fn host_memory_is_shared_restored_and_never_stale() {
    for (threshold, offset) in [(None, 0), (Some(0), 0), (Some(0), 16)] {
        let mut memory = vec![0_u128; 0x201];
        let start = memory.as_mut_ptr().cast::<u8>().wrapping_add(offset);
        // SAFETY: the offset is inside `memory`, to which no reference exists.
        let replace = |at, value| unsafe { start.wrapping_add(at).replace(value) };
        let mut emulator = emulator(Mode::Bits64, threshold, b"");
        // SAFETY: `memory` is large enough, and outlives the emulator.
        unsafe { emulator.map_host_memory(0, 0x2000, Protection::all(), start) }.unwrap();
        // mov al, 1; mov [rdi], al; ret
        emulator.write(0, b"\xb0\x01\x88\x07\xc3").unwrap();
        let snapshot = emulator.snapshot();
        for value in 2..5 {
            replace(1, value);
            emulator.call(0, &[0x1fff], 99).unwrap();
            assert_eq!(replace(0x1fff, 9), value);
        }
        emulator.unmap(0, 0x1000).unwrap();
        assert_eq!(emulator.read_vec(0x1fff, 1).unwrap(), [9]);
        emulator.restore(&snapshot).unwrap();
        assert_eq!(
            (replace(0x1fff, 0), emulator.call(0, &[DATA], 99).unwrap()),
            (0, 1)
        );
        // VMOVAPS with a YMM register depends on the guest's alignment only.
        emulator
            .write(CODE, b"\x8a\x07\xc5\xfc\x28\x07\xc3")
            .unwrap();
        assert!(emulator.call(CODE, &[0x1010], 99).is_err());
    }
}

#[test]
fn stored_translations_do_not_bypass_hooks() {
    let directory = tempfile::tempdir().unwrap();
    for (threshold, is_hooked, is_translated) in
        [(0, false, true), (99, false, true), (99, true, false)]
    {
        let calls = Cell::new(0);
        let mut emulator = emulator(Mode::Bits64, Some(threshold), b"\x90\xb0\x07\xc3");
        emulator.set_store(Some(TranslationStore::open(directory.path()).unwrap()));
        let address = if is_hooked { CODE + 1 } else { DATA };
        emulator.add_instruction_hook(address..=address, |_, _| calls.set(calls.get() + 1));
        assert_eq!(emulator.call(CODE, &[], 99).unwrap(), 7);
        assert_eq!(calls.get(), u32::from(is_hooked));
        assert_eq!(emulator.jit_counters().units > 0, is_translated);
    }
}

#[test]
fn cr8_keeps_its_value_and_is_in_snapshots() {
    // mov rax, cr8; mov cr8, rdi; ret
    let mut emulator = emulator(
        Mode::Kernel64,
        Some(0),
        b"\x44\x0f\x20\xc0\x44\x0f\x22\xc7\xc3",
    );
    assert_eq!(emulator.call(CODE, &[2], 9).unwrap(), 0);
    let snapshot = emulator.snapshot();
    for _ in 0..2 {
        assert_eq!(emulator.call(CODE, &[5], 9).unwrap(), 2);
        emulator.restore(&snapshot).unwrap();
    }
}

#[test]
fn a_stack_is_not_mapped_outside_its_segment() {
    let mut emulator = Emulator::new(Mode::Real).unwrap();
    emulator.load_segment(SegmentRegister::Ss, 0x2000).unwrap();
    assert!(matches!(
        emulator.map_stack(1),
        Err(Error::StackSegment(0x2_0000))
    ));
}

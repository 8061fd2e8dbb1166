//! Tests instructions that are restarted, after a fault or from a hook's snapshot.

use std::cell::{Cell, RefCell};

use Register::{Rax, Rcx, Rdi, Rip, Rsi, Rsp};
use x86_dbt::emulator::Error;
use x86_dbt::emulator::MemoryEvent::{BeforeRead, BeforeWrite};

use super::*;

#[test]
fn a_fault_does_not_repeat_device_reads() {
    const FIFO: u64 = 0x5_0000;
    const UNMAPPED: u64 = DATA + 0x2000;
    // rep movsb, or four MOVSB; ret
    let programs: [&[u8]; 2] = [b"\xf3\xa4\xc3", b"\xa4\xa4\xa4\xa4\xc3"];
    for (threshold, code) in THRESHOLDS
        .into_iter()
        .flat_map(|it| programs.map(|code| (it, code)))
    {
        for has_hook in [false, true] {
            let next = Cell::new(1);
            let mut emulator = emulator(Mode::Bits64, threshold, code);
            emulator.map_mmio(FIFO, 0x1000, Protection::READ).unwrap();
            emulator.add_mmio_hook(.., |_, access| access.value = next.replace(next.get() + 1));
            emulator
                .prepare_call(CODE, &[UNMAPPED - 2, FIFO, 0, 4])
                .unwrap();
            let map = |it: &mut Emulator<'_>| it.map(UNMAPPED, 0x1000, Protection::WRITE).unwrap();
            if has_hook {
                emulator.add_memory_fault_hook(move |it, _| {
                    it.call(CODE + code.len() as u64 - 1, &[], 9).unwrap();
                    map(it);
                });
            } else {
                (0..2).for_each(|_| assert_eq!(fault(emulator.run(99)).0, UNMAPPED));
                map(&mut emulator);
            }
            assert_eq!(emulator.run(99), Exit::Returned);
            assert_eq!(emulator.read_vec(UNMAPPED - 2, 4).unwrap(), [1, 2, 3, 4]);
            assert_eq!(next.get(), 5);
        }
    }
}

/// Instructions that change their own inputs.
const PROGRAMS: [&[u8]; 12] = [
    b"\x8f\x07",         // pop [rdi]
    b"\xff\x37",         // push [rdi]
    b"\xc8\x10\0\0",     // enter 16, 0
    b"\xd9\xe8\xdb\x1f", // fld1; fistp [rdi]
    b"\xd9\xe8\xdd\x37", // fld1; fnsave [rdi]
    b"\xf9\x11\x07",     // stc; adc [rdi], eax
    b"\xf9\xd1\x17",     // stc; rcl [rdi], 1
    b"\x0f\xc1\x07",     // xadd [rdi], eax
    b"\x87\x07",         // xchg [rdi], eax
    b"\x0f\xb1\x0f",     // cmpxchg [rdi], ecx
    b"\x0f\xc7\x0f",     // cmpxchg8b [rdi]
    b"\xf3\xa5",         // rep movsd
];

#[test]
fn a_memory_hooks_snapshot_gives_the_same_result_or_is_refused() {
    for (threshold, code) in THRESHOLDS
        .into_iter()
        .flat_map(|it| PROGRAMS.map(|code| (it, code)))
    {
        let snapshots = RefCell::new(Vec::new());
        let mut emulator = emulator(Mode::Bits64, threshold, code);
        emulator.write(DATA, &Vec::from_iter(1..=255)).unwrap();
        for (register, value) in [
            (Rax, 5),
            (Rcx, 3),
            (Rdi, DATA),
            (Rsi, DATA + 2),
            (Rsp, DATA + 200),
        ] {
            emulator.set_register(register, value);
        }
        let finish = |it: &mut Emulator<'_>| {
            assert_eq!(it.run_until(CODE + code.len() as u64, 99), Exit::Reached);
            (
                it.state().registers,
                it.state().fx,
                it.read_vec(DATA, 256).unwrap(),
            )
        };
        let start = emulator.snapshot();
        let expected = finish(&mut emulator);
        emulator.restore(&start).unwrap();
        for event in [BeforeRead, AfterRead, BeforeWrite, AfterWrite] {
            let snapshots = &snapshots;
            emulator.add_memory_hook(event, .., move |it, _| {
                let snapshot = it.snapshot();
                it.restore(&snapshot).unwrap();
                snapshots.borrow_mut().push((event, snapshot));
            });
        }
        assert_eq!(finish(&mut emulator), expected, "{code:x?}");
        assert!(snapshots.borrow().len() >= 2);
        for (event, snapshot) in snapshots.take() {
            let restored = emulator.restore(&snapshot);
            if event == AfterWrite {
                assert!(matches!(restored, Err(Error::PartialInstruction)));
            } else {
                restored.unwrap();
                assert!(emulator.register(Rip) < CODE + code.len() as u64);
                assert_eq!(finish(&mut emulator), expected, "{code:x?} {event:?}");
            }
        }
    }
}

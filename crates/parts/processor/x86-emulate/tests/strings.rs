//! String instructions, alone and repeated.

use x86_emulate::{Emulator, Error, Exception, Progress, Vector};

use crate::common::{BROKEN, Broken, END, RAX, RCX, RDI, RSI, TwoPages, execute, registers, state};

#[test]
fn stos_advances_its_pointer() {
    let mut memory = TwoPages::new();
    let after = registers(&[(RAX, 0x77), (RDI, 0x1010)], b"\xab", &mut memory);
    assert_eq!((memory.word(0x1010), after.gpr[RDI]), (0x77, 0x1014));
}

#[test]
fn address_size_prefix_truncates_pointers() {
    let mut memory = TwoPages::with_bytes_at(0x1010, &[9]);
    let high = 7 << 32;
    // movsb with 32-bit addresses
    let values = [(RSI, high | 0x1010), (RDI, high | 0x1020)];
    let after = registers(&values, b"\x67\xa4", &mut memory);
    assert_eq!(memory.word(0x1020), 9);
    assert_eq!((after.gpr[RSI], after.gpr[RDI]), (0x1011, 0x1021));
}

#[test]
fn rep_movsq_copies_all_elements_and_advances_pointers() {
    let mut memory = TwoPages::with_bytes_at(0x1ff0, &[3; 32]);
    let values = [(RCX, 4), (RSI, 0x1ff0), (RDI, 0x2100)];
    let after = registers(&values, b"\xf3\x48\xa5", &mut memory); // rep movsq
    assert_eq!(memory.word(0x2118), 0x0303_0303_0303_0303);
    assert_eq!(memory.word(0x2120), 0);
    let [rcx, rsi, rdi] = [RCX, RSI, RDI].map(|register| after.gpr[register]);
    assert_eq!((rcx, rsi, rdi), (0, 0x2010, 0x2120));
}

#[test]
fn rep_with_zero_count_does_nothing() {
    let mut memory = TwoPages::new();
    let after = registers(&[(RAX, 1), (RDI, 0)], b"\xf3\xaa", &mut memory);
    assert_eq!(after.gpr[RDI], 0);
}

#[test]
fn rep_with_large_count_returns_to_caller_before_completing() {
    let mut memory = TwoPages::new();
    let mut emulator = Emulator::new().unwrap();
    let mut state = state(&[(RAX, 0xee), (RCX, 5000), (RDI, 0x1000)]);
    let mut next = || emulator.execute(&mut state, b"\xf3\xaa", &mut memory);
    assert_eq!(next(), Ok(Progress::Repeats));
    assert_eq!(next(), Ok(Progress::Complete));
    assert_eq!(state.registers.gpr[RDI], 0x1000 + 5000);
    assert_eq!(memory.0.iter().filter(|&&byte| byte == 0xee).count(), 5000);
}

#[test]
fn faulting_rep_keeps_completed_iterations() {
    let mut memory = TwoPages::new();
    let mut state = state(&[(RAX, 0xee), (RCX, 5), (RDI, END - 3)]);
    let fault = Exception {
        vector: Vector::PageFault,
        error_code: Some(2),
        address: Some(END),
    };
    let done = execute(&mut state, b"\xf3\xaa", &mut memory);
    assert_eq!(done, Err(Error::Exception(fault)));
    assert_eq!(memory.0.iter().filter(|&&byte| byte == 0xee).count(), 3);
    let registers = state.registers;
    assert_eq!((registers.gpr[RCX], registers.gpr[RDI]), (2, END));
    assert_eq!(registers.rip, 0x2800);
}

#[test]
fn movs_with_failing_write_does_not_advance_pointers() {
    let mut memory = TwoPages::new();
    let mut state = state(&[(RSI, 0x1000), (RDI, BROKEN)]);
    let before = state.clone();
    let done = execute(&mut state, b"\xa4", &mut memory);
    let expected = Error::Memory {
        address: BROKEN,
        source: Broken,
    };
    assert_eq!((done, state), (Err(expected), before));
}

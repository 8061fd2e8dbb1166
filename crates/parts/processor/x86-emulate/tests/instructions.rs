//! Tests of instructions with memory operands, and of instruction fetch.

use x86_emulate::{Emulator, Error, Progress, Registers, Segment, State};

use crate::common::{RAX, RBP, RBX, RDI, RSP, TwoPages, execute, registers, state};

const ZF: u64 = 1 << 6;
const SF: u64 = 1 << 7;

#[test]
fn or_instruction_sets_flags() {
    let mut memory = TwoPages::with_bytes_at(0x1010, &[0x80]);
    // or [rbx], al
    let after = registers(&[(RAX, 1), (RBX, 0x1010)], b"\x08\x03", &mut memory);
    assert_eq!(memory.word(0x1010), 0x81);
    assert_eq!(after.rflags & (ZF | SF), SF);
}

#[test]
fn immediate_is_sign_extended_to_the_operand_size() {
    let mut memory = TwoPages::with_bytes_at(0x1010, &[0x55; 8]);
    // mov qword ptr [rbx], -2
    registers(
        &[(RBX, 0x1010)],
        b"\x48\xc7\x03\xfe\xff\xff\xff",
        &mut memory,
    );
    assert_eq!(memory.word(0x1010), (-2i64).cast_unsigned());
}

#[test]
fn rip_relative_operand_is_relative_to_next_instruction() {
    let mut memory = TwoPages::with_bytes_at(0x2816, &[0x34, 0x12]);
    // mov eax, [rip + 0x10]
    let after = registers(&[], b"\x8b\x05\x10\x00\x00\x00", &mut memory);
    assert_eq!(after.gpr[RAX], 0x1234);
}

#[test]
fn rex_prefix_selects_spl_and_bpl() {
    let mut memory = TwoPages::new();
    let values = [(RBX, 0x1010), (RSP, 0x1f56), (RBP, 0x1f78)];
    registers(&values, b"\x40\x88\x23", &mut memory); // mov [rbx], spl
    assert_eq!(memory.word(0x1010), 0x56);
    registers(&values, b"\x40\x88\x2b", &mut memory); // mov [rbx], bpl
    assert_eq!(memory.word(0x1010), 0x78);
}

#[test]
fn operands_may_cross_pages() {
    let mut memory = TwoPages::with_bytes_at(0x1ffd, &[1, 2, 3, 4, 5, 6, 7, 8]);
    // xchg [rbx], rax
    let after = registers(
        &[(RAX, u64::MAX), (RBX, 0x1ffd)],
        b"\x48\x87\x03",
        &mut memory,
    );
    assert_eq!(after.gpr[RAX], 0x0807_0605_0403_0201);
    assert_eq!(memory.word(0x1ffd), u64::MAX);
}

#[test]
fn missing_bytes_are_fetched() {
    // mov rax, 0x1122334455667788 at 0x1ffa lies on two pages.
    let code = b"\x48\xb8\x88\x77\x66\x55\x44\x33\x22\x11";
    for given in 0..=code.len() {
        let mut memory = TwoPages::with_bytes_at(0x1ffa, code);
        let mut state = state(&[]);
        state.registers.rip = 0x1ffa;
        let done = execute(&mut state, &code[..given], &mut memory);
        assert_eq!(done, Ok(Progress::Complete), "{given} bytes were given");
        assert_eq!(state.registers.gpr[RAX], 0x1122_3344_5566_7788);
        assert_eq!(state.registers.rip, 0x2004);
    }
}

#[test]
fn real_mode_applies_segment_bases_to_code_and_data() {
    let registers = Registers {
        rip: 0x10,
        rflags: 2,
        ..Registers::default()
    };
    let mut segments = [Segment::real(0); 6];
    segments[1] = Segment::real(0x200);
    segments[3] = Segment::real(0x101);
    let mut state = State::new(registers, segments, 0, 0);
    // mov ax, [0x20], with no instruction bytes supplied
    let mut memory = TwoPages::with_bytes_at(0x2010, b"\xa1\x20\x00");
    memory.0[0x30..0x32].copy_from_slice(&[0xcd, 0xab]);
    assert_eq!(
        execute(&mut state, &[], &mut memory),
        Ok(Progress::Complete)
    );
    assert_eq!(
        (state.registers.gpr[RAX], state.registers.rip),
        (0xabcd, 0x13)
    );
}

#[test]
fn vector_registers_are_fetched_on_demand() {
    let mut memory = TwoPages::new();
    let mut emulator = Emulator::new().unwrap();
    let mut state = state(&[(RDI, 0x1ff8)]);
    let movups = b"\x0f\x11\x0f"; // movups [rdi], xmm1
    let before = state.clone();
    let done = emulator.execute(&mut state, movups, &mut memory);
    assert_eq!(done, Err(Error::NeedsVectors));
    assert_eq!(state, before);

    let mut vectors = State::INITIAL_VECTORS;
    vectors[176..192].copy_from_slice(&[0x11; 16]);
    state.vectors = Some(vectors);
    let done = emulator.execute(&mut state, movups, &mut memory);
    assert_eq!(done, Ok(Progress::Complete));
    assert_eq!(memory.word(0x2000), 0x1111_1111_1111_1111);
}

#[test]
fn emulator_can_be_sent_to_another_thread() {
    let mut emulator = Emulator::new().unwrap();
    let work = move || {
        let mut memory = TwoPages::new();
        let mut state = state(&[(RAX, 5), (RBX, 0x1000)]);
        let done = emulator.execute(&mut state, b"\x89\x03", &mut memory);
        (done, memory.word(0x1000))
    };
    let result = std::thread::spawn(work).join().unwrap();
    assert_eq!(result, (Ok(Progress::Complete), 5));
}

#[test]
fn modified_instruction_at_same_address_is_decoded_again() {
    let mut memory = TwoPages::new();
    let mut emulator = Emulator::new().unwrap();
    for (bytes, expected) in [(b"\xb0\x01", 1), (b"\xb0\x02", 2), (b"\xb4\x03", 0x300)] {
        let mut state = state(&[]);
        emulator.execute(&mut state, bytes, &mut memory).unwrap();
        assert_eq!(state.registers.gpr[RAX], expected);
    }
}

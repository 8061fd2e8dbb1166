//! Failing instructions: the error reported, and the state left unchanged.

use x86_emulate::{
    Access, Emulator, Error, Exception, Memory, MemoryError, Pages, Translate, Vector,
};

use crate::common::{BROKEN, Broken, END, RAX, RBX, RSP, TwoPages, execute, state};

fn fault(vector: Vector, error_code: u32, address: Option<u64>) -> Error<Broken> {
    Error::Exception(Exception {
        vector,
        error_code: Some(error_code),
        address,
    })
}

/// Executes an instruction that must fail, and change nothing.
fn execute_expecting_error(values: &[(usize, u64)], bytes: &[u8]) -> Error<Broken> {
    let (mut memory, mut state) = (TwoPages::new(), state(values));
    let before = state.clone();
    let error = execute(&mut state, bytes, &mut memory).expect_err("it cannot be executed");
    assert_eq!(state, before);
    assert!(memory.0.iter().all(|&byte| byte == 0));
    error
}

#[test]
fn page_faults_are_reported_to_guest() {
    let load = execute_expecting_error(&[(RBX, 0x5008)], b"\x8b\x03");
    assert_eq!(load, fault(Vector::PageFault, 0, Some(0x5008)));
    let store = execute_expecting_error(&[(RBX, 0x5008)], b"\x89\x03");
    assert_eq!(store, fault(Vector::PageFault, 2, Some(0x5008)));
}

#[test]
fn an_operand_that_will_be_written_faults_as_a_write() {
    // `add [rbx], eax` reads its operand first, but the fault must be reported as a write.
    let error = execute_expecting_error(&[(RBX, 0x5008)], b"\x01\x03");
    assert_eq!(error, fault(Vector::PageFault, 2, Some(0x5008)));
}

#[test]
fn fxrstor_faults_if_the_unused_end_of_its_operand_is_unmapped() {
    let mut state = state(&[(RBX, END - 496)]);
    state.vectors = Some([0; 512]);
    let result = execute(&mut state, b"\x0f\xae\x0b", &mut TwoPages::new());
    assert_eq!(result, Err(fault(Vector::PageFault, 0, Some(END))));
}

#[test]
fn non_canonical_addresses_raise_gp() {
    let error = execute_expecting_error(&[(RBX, 1 << 47)], b"\x8b\x03");
    assert_eq!(error, fault(Vector::GeneralProtection, 0, None));
    let error = execute_expecting_error(&[(RSP, 1 << 47)], b"\x8b\x04\x24"); // mov eax, [rsp]
    assert_eq!(error, fault(Vector::StackFault, 0, None));
}

#[test]
fn vmm_error_is_propagated() {
    let error = execute_expecting_error(&[(RBX, BROKEN)], b"\x8b\x03");
    let expected = Error::Memory {
        address: BROKEN,
        source: Broken,
    };
    assert_eq!(error, expected);
}

#[test]
fn instructions_that_need_more_state_are_not_supported() {
    let codes: [&[u8]; 7] = [
        b"\xf4",             // hlt
        b"\x0f\x01\x10",     // lgdt [rax]
        b"\x8e\xd8",         // mov ds, eax
        b"\x0f\x05",         // syscall
        b"\xcd\x80",         // int 0x80
        b"\x0f\xa2",         // cpuid
        b"\xc5\xfe\x7f\x00", // vmovdqu [rax], ymm0
    ];
    for code in codes {
        assert_eq!(
            execute_expecting_error(&[(RAX, 0x1000)], code),
            Error::Unsupported,
            "{code:x?}"
        );
    }
}

#[test]
fn invalid_code_raises_an_exception() {
    let expected = Error::Exception(Exception {
        vector: Vector::InvalidOpcode,
        error_code: None,
        address: None,
    });
    assert_eq!(execute_expecting_error(&[], b"\x0f\x0b"), expected); // ud2
    let too_long = execute_expecting_error(&[], &[0x66; 16]);
    assert_eq!(too_long, fault(Vector::GeneralProtection, 0, None));
}

/// Memory that maps linear page 8 to physical page 1 of [`TwoPages`]. All other pages fault.
struct OnePage(TwoPages);

impl Translate for OnePage {
    type Error = Broken;

    fn translate(&mut self, linear: u64, access: Access) -> Result<u64, MemoryError<Broken>> {
        match linear >> 12 {
            8 => Ok(0x1000 | linear & 0xfff),
            _ => Err(MemoryError::PageFault {
                address: linear,
                error_code: if access == Access::Write { 2 } else { 0 },
            }),
        }
    }

    fn read(&mut self, physical: u64, bytes: &mut [u8]) -> Result<(), Broken> {
        self.0.read(physical, bytes).map_err(|_| Broken)
    }

    fn write(&mut self, physical: u64, bytes: &[u8]) -> Result<(), Broken> {
        self.0.write(physical, bytes).map_err(|_| Broken)
    }
}

#[test]
fn page_crossing_write_changes_nothing_if_second_page_faults() {
    let mut memory = Pages(OnePage(TwoPages::new()));
    let mut emulator = Emulator::new().unwrap();
    let mut state = state(&[(RAX, u64::MAX), (RBX, 0x8ffc)]);
    let error = emulator.execute(&mut state, b"\x48\x89\x03", &mut memory);
    assert_eq!(error, Err(fault(Vector::PageFault, 2, Some(0x9000))));
    assert!(memory.0.0.0.iter().all(|&byte| byte == 0));

    state.registers.gpr[RBX] = 0x8ff8;
    emulator
        .execute(&mut state, b"\x48\x89\x03", &mut memory)
        .unwrap();
    assert_eq!(memory.0.0.word(END - 0x1008), u64::MAX);
}

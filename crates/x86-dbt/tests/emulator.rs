//! Tests of `Emulator`.

mod calls;
mod context;
#[path = "../examples/fuzz_function/elf.rs"]
mod elf;
#[path = "../examples/fuzz_function/fuzzer.rs"]
mod fuzzer;
mod hooks;
mod in_place;
mod memory;
mod random;
mod restart;
mod system;

use iced_x86::code_asm::{CodeAssembler, IcedError};
use x86_dbt::emulator::MemoryEvent::{AfterRead, AfterWrite};
use x86_dbt::emulator::{AccessKind, Emulator, Exit, Mode, Protection, Register};

const CODE: u64 = 0x1_0000;
const DATA: u64 = 0x2_0000;
const MODES: [Mode; 2] = [Mode::Bits32, Mode::Bits64];
/// The JIT thresholds to test: never translate, and translate immediately.
const THRESHOLDS: [Option<u32>; 2] = [None, Some(0)];

fn assemble(
    mode: Mode,
    program: impl FnOnce(&mut CodeAssembler) -> Result<(), IcedError>,
) -> Vec<u8> {
    let mut a = CodeAssembler::new(if mode == Mode::Bits32 { 32 } else { 64 }).unwrap();
    program(&mut a).unwrap();
    a.assemble(CODE).unwrap()
}

/// Creates an emulator that is ready to run `code`, with a stack and two data pages.
fn emulator<'h>(mode: Mode, threshold: Option<u32>, code: &[u8]) -> Emulator<'h> {
    let mut emulator = Emulator::with_memory_limit(mode, 1 << 20).unwrap();
    emulator.set_jit_threshold(threshold);
    emulator.map(CODE, 0x1000, Protection::all()).unwrap();
    emulator.map(DATA, 0x2000, Protection::WRITE).unwrap();
    emulator.map_stack(0x1000).unwrap();
    emulator.write(CODE, code).unwrap();
    emulator.set_register(Register::Rip, CODE);
    emulator
}

#[track_caller]
fn fault(exit: Exit) -> (u64, AccessKind, bool) {
    let Exit::MemoryFault(fault) = exit else {
        panic!("{exit}")
    };
    (fault.address, fault.kind, fault.is_mapped)
}

#[test]
fn fuzzer_example_finds_out_of_bounds_read() {
    test_support::require!(program "cc");
    let directory = tempfile::tempdir().unwrap();
    let library = directory.path().join("record.so");
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/examples/fuzz_function/record.c"
    );
    let mut cc = std::process::Command::new("cc");
    cc.args([
        "-std=gnu23",
        "-O1",
        "-shared",
        "-fPIC",
        "-fno-builtin",
        "-U_FORTIFY_SOURCE",
        source,
        "-o",
    ]);
    assert!(cc.arg(&library).status().unwrap().success());
    let library = std::fs::read(library).unwrap();
    let (input, exit) = fuzzer::fuzz(&library, "parse_record", 100_000)
        .unwrap()
        .unwrap();
    assert!(input.starts_with(b"REC") && usize::from(input[3]) > input.len() - 4);
    assert_eq!(fault(exit).1, AccessKind::Read);
    assert!(fuzzer::fuzz(&library, "absent", 1).is_err());
    assert!(fuzzer::fuzz(&library[..200], "parse_record", 1).is_err());
}

#[test]
fn fuzzer_example_rejects_ifunc_and_finds_stack_overflow() {
    const SOURCE: &str = r#"
        static void clear(void) {
            volatile char bytes[8];
            for (volatile int i = 0; i < 10; i++) bytes[i] = 0;
        }
        static void *resolve(void) { return clear; }
        void indirect(void) __attribute__((ifunc("resolve")));
        void direct(void) { clear(); }
    "#;
    test_support::require!(program "cc");
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("a.c"), SOURCE).unwrap();
    let mut cc = std::process::Command::new("cc");
    cc.args(["-shared", "-fPIC", "-fstack-protector-all", "a.c"]);
    assert!(cc.current_dir(&directory).status().unwrap().success());
    let library = std::fs::read(directory.path().join("a.out")).unwrap();
    assert!(fuzzer::fuzz(&library, "direct", 1).unwrap().is_some());
    for name in ["indirect", "__stack_chk_fail"] {
        let error = fuzzer::fuzz(&library, name, 1).unwrap_err();
        assert!(error.to_string().contains("an import or an IFUNC"));
    }
}

//! Programs with known results, and programs that try to escape.

mod execute_only;
mod hostile;
mod suspended;

use std::arch::global_asm;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rustix::fs::{MemfdFlags, ftruncate, memfd_create};

use crate::stubs::{Context, Exit, OneProcessor, Rights, Selectors, Stub, StubError};

/// Defines a function that returns the bytes of a program, given in assembly.
macro_rules! program {
    ($name:ident: $($line:literal)+) => {
        global_asm!(
            ".pushsection .rodata",
            // Align the start, so that `.balign` within a program is relative to that start.
            ".balign 64",
            concat!("stubs_test_", stringify!($name), ":"),
            $($line,)+
            concat!("stubs_test_", stringify!($name), "_end:"),
            ".popsection",
        );

        fn $name() -> &'static [u8] {
            unsafe extern "C" {
                #[link_name = concat!("stubs_test_", stringify!($name))]
                static START: u8;
                #[link_name = concat!("stubs_test_", stringify!($name), "_end")]
                static END: u8;
            }
            let length = (&raw const END).addr() - (&raw const START).addr();
            // SAFETY: the labels mark the start and end of contiguous constant data.
            unsafe { std::slice::from_raw_parts(&raw const START, length) }
        }
    };
}
use program;

program!(registers:
    "mov rax, fs:[0]"
    "add rax, gs:[8]"
    "paddq xmm3, xmm15"
    "fld1"
    "std"
    "stc"
    "lea r15, [rsp + r14]"
    "syscall"
    "nop"
);

program!(pages:
    "mov rax, [0x700000]"
    "mov [0x700008], rax"
    "syscall"
);

program!(exceptions:
    "div ecx"
    "ud2"
    "int3"
    "nop"
    "rdtsc"
    "mov rax, [rbx]"
    "int 0x80"
    "popfq"
    "nop"
    "nop"
);

program!(traps:
    "int3"
    // INT 3, INT 4 and INT1 are written as bytes, because assemblers would choose shorter
    // encodings.
    ".byte 0xcd, 3, 0xcd, 4, 0xf1"
    "nop"
);

program!(flags: "pushfq" "pop rax" "btc rax, 14" "btc rax, 21" "push rax" "popfq" "syscall");

program!(segments:
    "mov eax, 0x2b"
    "mov ds, eax"
    "mov es, eax"
    "mov gs, eax"
    "syscall"
    "push 0x23"
    "push 0x400040"
    "retfq"
    ".balign 64"
    ".code32"
    "inc ebx"
    "int 0x80"
    ".code64"
);

program!(endless: "2: inc rax" "jmp 2b");

program!(idle: "syscall");

program!(features: "xor eax, eax" "cpuid" "syscall");

/// The addresses at which the test program and its data are mapped. In the memory file, the data
/// page follows the code page.
const CODE: u64 = 0x40_0000;
const DATA: u64 = 0x50_0000;
const PAGE: u64 = 4096;
const READ: Rights = Rights {
    write: false,
    execute: false,
};
const WRITE: Rights = Rights {
    write: true,
    execute: false,
};
const EXECUTE: Rights = Rights {
    write: false,
    execute: true,
};
const LONG: Duration = Duration::from_secs(60);

/// A stub that is ready to run, with a program and a page for its data.
struct Test {
    stub: Stub,
    memory: File,
    context: Context,
}

impl Test {
    /// Creates a stub that is ready to run `code`. Returns `None` if the host does not support
    /// stubs.
    fn new(code: &[u8]) -> Option<Self> {
        let memory = File::from(memfd_create("memory", MemfdFlags::CLOEXEC).unwrap());
        ftruncate(&memory, 1 << 30).unwrap();
        memory.write_all_at(code, 0).unwrap();
        let mut stub = match Stub::new(&[memory.as_fd()]) {
            Err(error @ StubError::Unsupported { .. }) => {
                test_support::skip("native-execution", error);
                return None;
            }
            stub => stub.unwrap(),
        };
        stub.map(CODE, PAGE, (0, 0), EXECUTE).unwrap();
        stub.map(DATA, PAGE, (0, PAGE), WRITE).unwrap();
        let context = Context {
            rip: CODE,
            ..Context::default()
        };
        Some(Self {
            stub,
            memory,
            context,
        })
    }

    fn run(&mut self) -> Result<Exit, StubError> {
        self.stub.enter(&mut self.context, LONG)
    }

    /// Reads the first word of a page in the file.
    fn first_word_of_page(&self, page: u64) -> u64 {
        let mut word = [0; 8];
        self.memory.read_exact_at(&mut word, page * PAGE).unwrap();
        u64::from_le_bytes(word)
    }
}

#[test]
fn cpuid_traps_unless_the_vmm_disables_the_trap() {
    let Some(mut test) = Test::new(features()) else {
        return;
    };
    test_support::require!("cpuid-faulting", crate::stubs::hides_cpuid());
    let trapped = Exit::Exception { vector: 13 };
    assert_eq!(test.run().unwrap(), trapped);
    test.stub.trap_cpuid(false);
    assert_eq!(test.run().unwrap(), Exit::SystemCall);
    let vendor = std::arch::x86_64::__cpuid(0).ebx;
    assert_eq!(test.context.gpr[3], u64::from(vendor));
    // Fill all command slots, to check that the trap can still be changed then.
    for page in 0..crate::stubs::layout::ORDERS_MAX as u64 - 2 {
        test.stub
            .unmap(0x1000_0000 + 2 * page * PAGE, PAGE)
            .unwrap();
    }
    test.stub.trap_cpuid(true);
    test.stub.trap_rdtsc(false);
    test.context.rip = CODE;
    assert_eq!(test.run().unwrap(), trapped);
}

#[test]
fn use_of_avx512_registers_is_reported() {
    test_support::require!("avx512", is_x86_feature_detected!("avx512f"));
    let avx2 = b"\xc5\xfd\x76\xc0\x0f\x05"; // vpcmpeqd ymm0, ymm0, ymm0; syscall
    let avx512 = b"\xc5\xfc\x46\xc8\x0f\x05"; // kxnorw k1, k0, k0; syscall
    for code in [avx2, avx512] {
        let Some(mut test) = Test::new(code) else {
            return;
        };
        assert_eq!(test.run().unwrap(), Exit::SystemCall);
        assert_eq!(test.stub.has_used_avx512(), code == avx512);
    }
}

#[test]
fn registers_are_lost_only_if_the_stub_is_killed_while_it_runs() {
    for is_running in [false, true] {
        // mov byte [rdi], 1; jmp $
        let Some(mut test) = Test::new(b"\xc6\x07\x01\xeb\xfe") else {
            return;
        };
        test.context.gpr[7] = DATA;
        let (pid, memory) = (test.stub.process.pid, test.memory.try_clone().unwrap());
        if !is_running {
            test.stub.process.end();
        }
        let killer = is_running.then(|| {
            std::thread::spawn(move || {
                let mut started = [0];
                while started == [0] {
                    memory.read_exact_at(&mut started, PAGE).unwrap();
                }
                // SAFETY: the stub is still running, so its PID has not been reused.
                unsafe { libc::kill(pid, libc::SIGKILL) }
            })
        });
        assert!(matches!(test.run(), Err(StubError::Ended)));
        assert_eq!(test.stub.has_lost_registers(), is_running);
        assert!(killer.is_none_or(|killer| killer.join().unwrap() == 0));
    }
}

#[test]
fn rdtsc_is_trapped_unless_the_monitor_allows_it() {
    // rdtsc; syscall
    let Some(mut test) = Test::new(&[0x0f, 0x31, 0x0f, 0x05]) else {
        return;
    };
    let trapped = Exit::Exception { vector: 13 };
    assert_eq!(test.run().unwrap(), trapped);
    test.stub.trap_rdtsc(false);
    assert_eq!(test.run().unwrap(), Exit::SystemCall);
    assert_ne!(test.context.gpr[0] | test.context.gpr[2], 0);
    test.stub.trap_rdtsc(true);
    test.context.rip = CODE;
    assert_eq!(test.run().unwrap(), trapped);
}

#[test]
fn all_guest_registers_are_transferred() {
    let Some(mut test) = Test::new(registers()) else {
        return;
    };
    test.memory.write_all_at(&[5], PAGE).unwrap();
    test.memory.write_all_at(&[6], PAGE + 0x108).unwrap();
    let context = &mut test.context;
    (context.fs_base, context.gs_base) = (DATA, DATA + 0x100);
    context.gpr = std::array::from_fn(|at| at as u64 * 0x1111);
    context.fx[160 + 3 * 16] = 7;
    context.fx[160 + 15 * 16] = 8;
    context.ymm_upper[9] = [10, 11];
    let _alone = crate::stubs::processor::tests::PINNING.lock();
    let _together = OneProcessor::here().unwrap();
    assert_eq!(test.run().unwrap(), Exit::SystemCall);
    let context = &test.context;
    let mut expected: [u64; 16] = std::array::from_fn(|at| at as u64 * 0x1111);
    (expected[0], expected[15]) = (11, (4 + 14) * 0x1111);
    // SYSCALL overwrites RCX and R11.
    (expected[1], expected[11]) = (context.rip + 2, context.gpr[11]);
    assert_eq!(context.gpr, expected);
    assert_eq!(context.rflags & 0x401, 0x401, "CF and DF");
    assert_eq!(context.fx[160 + 3 * 16], 15);
    assert_eq!(context.fx[4], 0x80, "one x87 register is in use");
    assert_eq!(context.ymm_upper[3], [0; 2]);
    test_support::require!("avx", is_x86_feature_detected!("avx"));
    assert_eq!(context.ymm_upper[9], [10, 11]);
}

#[test]
fn mapped_pages_are_accessible() {
    let Some(mut test) = Test::new(pages()) else {
        return;
    };
    let missing = |error| Exit::PageFault {
        address: 0x70_0000,
        error,
    };
    assert_eq!(test.run().unwrap(), missing(4));
    assert_eq!(test.context.rip, CODE);
    test.memory.write_all_at(&[9], 5 * PAGE).unwrap();
    let place = (0, 5 * PAGE);
    test.stub.map(0x70_0000, PAGE, place, READ).unwrap();
    let refused = Exit::PageFault {
        address: 0x70_0008,
        error: 7,
    };
    assert_eq!(test.run().unwrap(), refused);
    assert_eq!(test.context.gpr[0], 9);
    test.stub.map(0x70_0000, PAGE, place, WRITE).unwrap();
    assert_eq!(test.run().unwrap(), Exit::SystemCall);
    let mut written = [0];
    test.memory
        .read_exact_at(&mut written, 5 * PAGE + 8)
        .unwrap();
    assert_eq!(written, [9]);
    test.stub.unmap(0x70_0000, PAGE).unwrap();
    test.context.rip = CODE;
    assert_eq!(test.run().unwrap(), missing(4));
}

#[test]
fn exceptions_leave_rip_at_their_instruction() {
    let Some(mut test) = Test::new(exceptions()) else {
        return;
    };
    test.context.gpr[3] = 1 << 63;
    // Store the value that POPFQ will load, which has TF set.
    test.memory
        .write_all_at(&0x102_u64.to_le_bytes(), PAGE)
        .unwrap();
    test.context.gpr[4] = DATA;
    let exceptions = [(0, 0, 2), (2, 6, 2), (4, 3, 2), (6, 13, 2), (8, 13, 3)];
    for (at, vector, length) in exceptions {
        assert_eq!(test.run().unwrap(), Exit::Exception { vector });
        assert_eq!(test.context.rip, CODE + at);
        test.context.rip += length;
    }
    assert_eq!(test.run().unwrap(), Exit::SystemCall);
    assert_eq!(test.context.rip, CODE + 11);
    test.context.rip += 2;
    assert_eq!(test.run().unwrap(), Exit::Exception { vector: 1 });
    assert_eq!(test.context.rip, CODE + 15, "behind the first NOP");
}

#[test]
fn trap_reports_full_instruction() {
    let Some(mut test) = Test::new(traps()) else {
        return;
    };
    // INT1 is reported as a breakpoint: in both cases the instruction must be emulated.
    for (at, vector, length) in [(0, 3, 1), (1, 3, 2), (3, 4, 2), (5, 3, 1)] {
        assert_eq!(test.run().unwrap(), Exit::Exception { vector });
        assert_eq!(test.context.rip, CODE + at);
        test.context.rip += length;
    }
}

#[test]
fn nt_and_id_flags_are_preserved() {
    const BOTH: u64 = 1 << 14 | 1 << 21;
    let Some(mut test) = Test::new(flags()) else {
        return;
    };
    for before in [0, BOTH, 1 << 14, 1 << 21] {
        test.context = Context {
            rip: CODE,
            rflags: 0x202 | before,
            ..Context::default()
        };
        test.context.gpr[4] = DATA + 0x800;
        assert_eq!(test.run().unwrap(), Exit::SystemCall);
        assert_eq!(test.context.rflags & BOTH, before ^ BOTH);
    }
}

#[test]
fn loaded_selectors_are_reported() {
    let Some(mut test) = Test::new(segments()) else {
        return;
    };
    test.context.gpr[4] = DATA + 0x800;
    assert_eq!(test.run().unwrap(), Exit::SystemCall);
    let loaded = Selectors {
        ds: 0x2b,
        es: 0x2b,
        gs: 0x2b,
        ..Selectors::default()
    };
    assert_eq!(test.stub.selectors(), loaded);
    // Each entry starts with the default selectors, in 64-bit code.
    test.context.rip += 2;
    test.context.gpr[3] = 6;
    assert_eq!(test.run().unwrap(), Exit::SystemCall);
    assert_eq!(test.context.gpr[3], 7, "32-bit code has run");
    assert_eq!(test.context.rip, CODE + 0x40 + 1);
    let narrow = Selectors {
        cs: 0x23,
        ..Selectors::default()
    };
    assert_eq!(test.stub.selectors(), narrow);
}

#[test]
fn time_limit_stops_endless_loop() {
    let Some(mut test) = Test::new(endless()) else {
        return;
    };
    let limit = Duration::from_millis(1);
    let before = test.stub.processor_time().unwrap();
    // On a busy host, many time limits can expire before the stub is scheduled.
    for round in 1..=10_000 {
        let before = test.context.gpr[0];
        let exit = test.stub.enter(&mut test.context, limit).unwrap();
        assert_eq!(exit, Exit::Time);
        // A signal may arrive before the first instruction.
        assert!(test.context.gpr[0] >= before);
        if round >= 3 && test.context.gpr[0] > 0 {
            break;
        }
    }
    assert!(test.context.gpr[0] > 0);
    assert!(test.stub.processor_time().unwrap() > before);
}

#[test]
fn another_thread_interrupts_a_program() {
    let Some(mut test) = Test::new(endless()) else {
        return;
    };
    let interrupt = test.stub.interrupter();
    let never = Duration::from_secs(1 << 20);
    std::thread::scope(|scope| {
        scope.spawn(&interrupt);
        assert_eq!(
            test.stub.enter(&mut test.context, never).unwrap(),
            Exit::Time
        );
    });
    drop(test);
    interrupt();
}

#[test]
fn running_out_of_host_mappings_preserves_guest_registers() {
    let Some(mut test) = Test::new(idle()) else {
        return;
    };
    let before = test.context.clone();
    // Map adjacent pages to file offsets that are not consecutive, so that the host cannot merge
    // the mappings.
    let result = (0..1 << 18).try_for_each(|page: u64| {
        let place = (0, (page % 2) * PAGE);
        test.stub.map(0x1000_0000 + page * PAGE, PAGE, place, READ)
    });
    let result = result.and_then(|()| test.run().map(drop));
    assert!(matches!(result, Err(StubError::Refused)), "{result:?}");
    assert_eq!(test.context, before);
    assert!(test.run().is_err(), "it has ended");
}

//! Runs three C functions with x86-dbt's `Emulator` and with Unicorn, in turns: without hooks, with
//! a block hook, with hooks for all reads and writes, and as short runs from a snapshot. Both must
//! give the same results, and their hooks must see the same blocks and values.
//!
//! `functions_vs_unicorn [ROUNDS]`; needs `cc`. Unicorn runs without an MMU and without an
//! instruction limit, and restores by writing back the pages that are known to change, which is
//! much faster than its own snapshots.

use std::cell::Cell;
use std::process::Command;

use cpu_time::thread_time;
use unicorn_engine::{Arch, HookType, Prot, RegisterX86, TlbType, Unicorn};
use x86_dbt::emulator::{Emulator, MemoryAccess, MemoryEvent, Mode, Protection, Register};

const FUNCTIONS: [&str; 3] = ["CRC-32", "scanner", "quicksort"];
const PAGE: u64 = 4096;
const CODE: u64 = 0x40_0000;
/// The address to which Unicorn's calls return.
const END: u64 = CODE + 2 * PAGE;
const DATA: u64 = 0x100_0000;
const DATA_SIZE: u64 = 1 << 18;
const STACK_END: u64 = 0x200_0000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Case {
    Plain,
    BlockHook,
    MemoryHook,
    RestoreAndRun,
}

impl Case {
    /// The size of the input, and the number of calls in a round.
    fn work(self) -> (usize, usize) {
        match self {
            Self::RestoreAndRun => (64, 5_000),
            _ => (DATA_SIZE as usize, 2),
        }
    }
}

/// A checksum of what hooks have seen.
#[derive(Default)]
struct Trace(Cell<u64>);

impl Trace {
    fn add(&self, address: u64, value: u64) {
        self.0
            .set(self.0.get().rotate_left(1).wrapping_add(address ^ value));
    }

    /// The stacks hold different return addresses, so accesses there are only counted.
    fn access(&self, address: u64, size: usize, value: u64) {
        match address < DATA + DATA_SIZE {
            true => self.add(address, value << (64 - 8 * size)),
            false => self.add(0, 1),
        }
    }
}

/// Calls a function, by its number, on an input.
type Call<'a> = Box<dyn FnMut(u64, &[u8]) -> u64 + 'a>;

fn ours<'a>(code: &[u8], case: Case, trace: &'a Trace) -> Call<'a> {
    let mut emulator = Emulator::new(Mode::Bits64).expect("an emulator");
    emulator
        .map(CODE, 3 * PAGE, Protection::READ | Protection::EXECUTE)
        .expect("code");
    emulator
        .map(DATA, STACK_END - DATA, Protection::WRITE)
        .expect("data");
    emulator.write(CODE, code).expect("code");
    emulator.set_register(Register::Rsp, STACK_END);
    if case == Case::BlockHook {
        emulator.add_block_hook(.., |_, block| trace.add(block.address, block.size as u64));
    }
    if case == Case::MemoryHook {
        let hook = |_: &mut Emulator<'_>, access: MemoryAccess<'_>| {
            trace.access(
                access.address,
                access.bytes.len(),
                access.value().expect("an integer"),
            );
        };
        emulator.add_memory_hook(MemoryEvent::AfterRead, .., hook);
        emulator.add_memory_hook(MemoryEvent::AfterWrite, .., hook);
    }
    let start = (case == Case::RestoreAndRun).then(|| emulator.snapshot());
    Box::new(move |function, input| {
        if let Some(start) = &start {
            emulator.restore(start).expect("its own snapshot");
        }
        emulator.write(DATA, input).expect("data");
        emulator
            .call(CODE, &[function, DATA, input.len() as u64], u64::MAX)
            .expect("a result")
    })
}

fn theirs<'a>(code: &[u8], case: Case, trace: &'a Trace) -> Call<'a> {
    let mut unicorn = Unicorn::new(Arch::X86, unicorn_engine::Mode::MODE_64).expect("Unicorn");
    unicorn.ctl_set_tlb_type(TlbType::VIRTUAL).expect("no MMU");
    unicorn
        .mem_map(CODE, 3 * PAGE, Prot::READ | Prot::EXEC)
        .expect("code");
    unicorn
        .mem_map(DATA, STACK_END - DATA, Prot::READ | Prot::WRITE)
        .expect("data");
    unicorn.mem_write(CODE, code).expect("code");
    // A range that ends before its start means all addresses.
    if case == Case::BlockHook {
        let added =
            unicorn.add_block_hook(1, 0, |_, address, size| trace.add(address, size.into()));
        added.expect("a hook");
    }
    if case == Case::MemoryHook {
        let kinds = HookType::MEM_READ_AFTER | HookType::MEM_WRITE;
        let added = unicorn.add_mem_hook(kinds, 1, 0, |_, _, address, size, value| {
            trace.access(address, size, value as u64);
            true
        });
        added.expect("a hook");
    }
    let start = (case == Case::RestoreAndRun).then(|| unicorn.context_init().expect("a context"));
    Box::new(move |function, input| {
        if let Some(start) = &start {
            unicorn.context_restore(start).expect("its own context");
            for page in [DATA, STACK_END - PAGE] {
                unicorn.mem_write(page, &[0; PAGE as usize]).expect("data");
            }
        }
        unicorn.mem_write(DATA, input).expect("data");
        unicorn
            .mem_write(STACK_END - 8, &END.to_le_bytes())
            .expect("the stack");
        for (register, value) in [
            (RegisterX86::RDI, function),
            (RegisterX86::RSI, DATA),
            (RegisterX86::RDX, input.len() as u64),
            (RegisterX86::RSP, STACK_END - 8),
        ] {
            unicorn.reg_write(register, value).expect("a register");
        }
        unicorn.emu_start(CODE, END, 0, 0).expect("it returns");
        unicorn.reg_read(RegisterX86::RAX).expect("a register")
    })
}

fn compile() -> Vec<u8> {
    let directory = tempfile::tempdir().expect("a directory");
    let source = directory.path().join("functions.c");
    std::fs::write(&source, include_str!("functions.c")).expect("a file");
    let status = Command::new("cc")
        .args([
            "-std=gnu23",
            "-O2",
            "-nostdlib",
            "-static",
            "-fno-stack-protector",
            "-fcf-protection=none",
        ])
        .args([
            "-mgeneral-regs-only",
            "-Wl,--oformat=binary,--build-id=none,-e,entry",
            "functions.c",
        ])
        .current_dir(&directory)
        .status();
    assert!(status.expect("cc is installed").success());
    std::fs::read(directory.path().join("a.out")).expect("the binary")
}

fn main() {
    let rounds: usize = std::env::args()
        .nth(1)
        .map_or(9, |text| text.parse().expect("a number of rounds"));
    let code = compile();
    let lines = (0_u64..).map(|n| format!("{{\"name\": \"item\", \"id\": {}}},\n", n * n % 99_991));
    let text: Vec<u8> = lines
        .flat_map(String::into_bytes)
        .take(DATA_SIZE as usize)
        .collect();
    println!("CPU time of a call in microseconds; medians of {rounds} rounds in turns");
    println!(
        "{:26}{:>12}{:>12}{:>12}",
        "", "x86-dbt", "Unicorn", "speed-up"
    );
    for case in [
        Case::Plain,
        Case::BlockHook,
        Case::MemoryHook,
        Case::RestoreAndRun,
    ] {
        for (function, name) in (0..).zip(FUNCTIONS) {
            let (size, calls) = case.work();
            let traces: [Trace; 2] = Default::default();
            let mut sides = [
                ours(&code, case, &traces[0]),
                theirs(&code, case, &traces[1]),
            ];
            let mut times = [Vec::new(), Vec::new()];
            for _ in 0..rounds {
                let [a, b] = [0, 1].map(|side| {
                    let start = thread_time();
                    let sum: u64 = (0..calls)
                        .map(|_| sides[side](function, &text[..size]))
                        .sum();
                    times[side].push((thread_time() - start) * 1e6 / calls as f64);
                    (sum, traces[side].0.get())
                });
                assert_eq!(a, b, "results and traces of {name}, {case:?}");
            }
            let [a, b] = times.map(|mut times| {
                times.sort_by(f64::total_cmp);
                times[rounds / 2]
            });
            println!(
                "{:15}{name:11}{a:12.1}{b:12.1}{:12.1}",
                format!("{case:?}"),
                b / a
            );
        }
    }
}

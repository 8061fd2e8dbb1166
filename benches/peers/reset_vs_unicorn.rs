//! Measures how long it takes to restore a snapshot after a guest has written to 100 pages, with
//! x86-dbt and with Unicorn (QEMU's TCG), in turns.
//!
//! `reset_vs_unicorn [ROUNDS]`. Unicorn restores in two ways: with its own snapshots of memory, and
//! by writing back the changed pages. In the second case, the time to find these pages is not
//! included.

use std::time::{Duration, Instant};

use unicorn_engine::{Arch, Context, ContextMode, Mode, Prot, Unicorn};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::{
    Checkpoint, Cpu, Cpuid, ExitReason, Features, Isolated, Ram, SavedCpu, Segment, Vendor,
};

const PAGE: u64 = 4096;
/// Number of pages that a run writes to.
const PAGES: u64 = 100;
const MEMORY: u64 = 64 << 20;
/// Number of consecutive rounds of each: fuzzers restore again and again, and have the processor's
/// caches for themselves.
const TURN: usize = 20;
const CODE: u64 = 0x8000;
/// Address of the last instruction, and the number of instructions until the first one is next.
const END: u64 = CODE + 24;
const INSTRUCTIONS: u64 = 2 + 4 * PAGES + 1;
const DATA: u64 = 2 << 20;
/// Distance between two written words: another page, and another cache line.
const STRIDE: u64 = PAGE + 8;

/// ```text
/// start:
///       mov ebx, DATA
///       mov ecx, PAGES
/// next: inc qword [rbx]
///       add rbx, STRIDE
///       dec ecx
///       jnz next
/// end:  jmp start
/// ```
fn program() -> Vec<u8> {
    let mut code = vec![0xbb];
    code.extend((DATA as u32).to_le_bytes());
    code.push(0xb9);
    code.extend((PAGES as u32).to_le_bytes());
    code.extend([0x48, 0xff, 0x03, 0x48, 0x81, 0xc3]);
    code.extend((STRIDE as u32).to_le_bytes());
    code.extend([0xff, 0xc9, 0x75, 0xf2, 0xeb, 0xe6]);
    code
}

trait Target {
    fn name(&self) -> &'static str;
    /// Runs the program from start to end.
    fn run(&mut self);
    fn go_back(&mut self);
    /// The word that the program increments in a page.
    fn word(&self, page: u64) -> u64;
}

struct Ours {
    cpu: Cpu,
    start: SavedCpu,
    memory: Checkpoint,
}

impl Ours {
    fn new() -> Self {
        let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), MEMORY as usize)])
            .expect("memory");
        let entry = |at: u64, entry: u64| {
            let written = memory.write_obj(entry | 3, GuestAddress(at));
            written.expect("it is in memory");
        };
        // All memory is identity-mapped with 4 KiB pages.
        entry(0x1000, 0x2000);
        entry(0x2000, 0x3000);
        for page in 0..MEMORY / PAGE {
            entry(0x10_0000 + page * 8, page * PAGE);
        }
        for table in 0..MEMORY / PAGE / 512 {
            entry(0x3000 + table * 8, 0x10_0000 + table * PAGE);
        }
        let written = memory.write_slice(&program(), GuestAddress(CODE));
        written.expect("it is in memory");
        let ram = Ram::new(memory).expect("RAM").with_reported_writes();
        let mut cpu =
            Cpu::new(Cpuid::new(Vendor::Amd, Features::ALL, 0), ram).expect("a processor");
        let mut state = cpu.state();
        (state.cr0, state.cr3, state.cr4, state.efer) = (0x8001_0033, 0x1000, 0x620, 0xd00);
        state.segments = [Segment::flat(0x10, 0xc000); 6];
        state.segments[1] = Segment::flat(0x08, 0xa008);
        state.registers.rip = CODE;
        cpu.set_state(&state);
        assert_eq!(
            cpu.resume(&mut Isolated, INSTRUCTIONS),
            ExitReason::Deadline
        );
        Self {
            memory: cpu.ram().checkpoint(),
            start: cpu.save(),
            cpu,
        }
    }
}

impl Target for Ours {
    fn name(&self) -> &'static str {
        "x86-dbt"
    }

    fn run(&mut self) {
        let exit = self.cpu.resume(&mut Isolated, INSTRUCTIONS);
        assert_eq!(exit, ExitReason::Deadline);
    }

    fn go_back(&mut self) {
        let pages = self.cpu.ram().restore(self.memory);
        assert!(pages >= Some(PAGES as usize));
        self.cpu.restore(&self.start).expect("its own state");
    }

    fn word(&self, page: u64) -> u64 {
        let mut bytes = [0; 8];
        self.cpu.read_linear(DATA + page * STRIDE, &mut bytes);
        u64::from_le_bytes(bytes)
    }
}

struct Theirs {
    unicorn: Unicorn<'static, ()>,
    start: Context,
    /// The pages that a run writes to, for the variant that writes them back.
    pages: Option<Vec<u8>>,
}

impl Theirs {
    fn new(mode: ContextMode) -> Self {
        let mut unicorn = Unicorn::new(Arch::X86, Mode::MODE_64).expect("Unicorn");
        unicorn.ctl_set_context_mode(mode).expect("the mode");
        unicorn.mem_map(0, MEMORY, Prot::ALL).expect("memory");
        unicorn.mem_write(CODE, &program()).expect("memory");
        unicorn.emu_start(CODE, END, 0, 0).expect("it runs");
        let pages = (mode == ContextMode::CPU).then(|| {
            let pages = unicorn.mem_read_as_vec(DATA, (PAGES * PAGE) as usize);
            pages.expect("memory")
        });
        let mut start = unicorn.context_alloc().expect("a context");
        unicorn.context_save(&mut start).expect("it is saved");
        Self {
            unicorn,
            start,
            pages,
        }
    }
}

impl Target for Theirs {
    fn name(&self) -> &'static str {
        match self.pages {
            None => "Unicorn, its snapshot",
            Some(_) => "Unicorn, known pages written",
        }
    }

    fn run(&mut self) {
        let ran = self.unicorn.emu_start(CODE, END, 0, 0);
        ran.expect("it runs");
    }

    fn go_back(&mut self) {
        let pages = self.pages.iter().flat_map(|all| all.chunks(PAGE as usize));
        for (number, page) in pages.enumerate() {
            let written = self.unicorn.mem_write(DATA + number as u64 * PAGE, page);
            written.expect("memory");
        }
        let restored = self.unicorn.context_restore(&self.start);
        restored.expect("it is restored");
    }

    fn word(&self, page: u64) -> u64 {
        let mut bytes = [0; 8];
        let read = self.unicorn.mem_read(DATA + page * STRIDE, &mut bytes);
        read.expect("memory");
        u64::from_le_bytes(bytes)
    }
}

fn main() {
    let rounds: usize = std::env::args()
        .nth(1)
        .map_or(2000, |text| text.parse().expect("a number of rounds"));
    let mut targets: [Box<dyn Target>; 3] = [
        Box::new(Ours::new()),
        Box::new(Theirs::new(ContextMode::CPU | ContextMode::MEMORY)),
        Box::new(Theirs::new(ContextMode::CPU)),
    ];
    let mut times: [(Vec<Duration>, Vec<Duration>); 3] = Default::default();
    for _ in 0..rounds.div_ceil(TURN) {
        for (target, (back, whole)) in targets.iter_mut().zip(&mut times) {
            for _ in 0..TURN {
                let start = Instant::now();
                target.run();
                let middle = Instant::now();
                target.go_back();
                back.push(middle.elapsed());
                whole.push(start.elapsed());
            }
            let words = (0..PAGES).map(|page| target.word(page));
            assert_eq!(words.sum::<u64>(), PAGES, "{}", target.name());
        }
    }
    println!("{PAGES} pages written, {rounds} rounds in turns; microseconds, p50 and p99");
    for (target, (back, whole)) in targets.iter().zip(&mut times) {
        let (back, whole) = (spread(back), spread(whole));
        println!("{:30} back {back}   run and back {whole}", target.name());
    }
}

fn spread(times: &mut [Duration]) -> String {
    times.sort_unstable();
    let at = |share: usize| times[(times.len() - 1) * share / 100].as_secs_f64() * 1e6;
    format!("{:8.1} {:8.1}", at(50), at(99))
}

//! A test machine that has only RAM, and helpers for running code on it.

use iced_x86::code_asm::CodeAssembler;
use vm_memory::bitmap::AtomicBitmap;
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryMmap};
use x86_dbt::debug::StopReason;
use x86_dbt::{
    Clock, Cpu, Cpuid, ExitReason, Features, InterruptSource, Mmio, PortIo, Ram, Registers,
    Segment, State, SteadyTsc, Vendor,
};

pub(crate) const CODE: u64 = 0x1000;
pub(crate) const STACK: u64 = 0x9000;

/// Records all output, answers reads with all ones, and raises the interrupts that a test requests.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct TestPlatform {
    pub retired: u64,
    pub deadline: u64,
    pub ports: Vec<(u16, u64)>,
    pub mmio: Vec<(u64, u64)>,
    pub vector: Option<u8>,
    pub nmi: bool,
    /// The (address, length) ranges of RAM to report as written by a device.
    pub written: Vec<(u64, u64)>,
    /// The byte that MMIO reads return. `None` means 0xff.
    pub answer: Option<u8>,
    /// Number of MMIO reads.
    pub reads: u64,
    /// Whether REP INS and OUTS may transfer many elements in one access.
    pub takes_strings: bool,
}

fn number(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .rev()
        .fold(0, |value, &byte| value << 8 | u64::from(byte))
}

impl PortIo for TestPlatform {
    fn takes_strings(&self) -> bool {
        self.takes_strings
    }
    fn port_read(&mut self, _: u16, data: &mut [u8]) {
        data.fill(0xff);
    }
    fn port_write(&mut self, port: u16, data: &[u8]) {
        self.ports.push((port, number(data)));
    }
}

impl Mmio for TestPlatform {
    fn mmio_read(&mut self, _: u64, data: &mut [u8]) {
        data.fill(self.answer.unwrap_or(0xff));
        self.reads += 1;
    }
    fn mmio_write(&mut self, gpa: u64, data: &[u8]) {
        self.mmio.push((gpa, number(data)));
    }
    fn take_written(&mut self) -> Option<(u64, u64)> {
        self.written.pop()
    }
}

impl InterruptSource for TestPlatform {
    fn interrupt_pending(&mut self) -> bool {
        self.vector.is_some()
    }
    fn acknowledge(&mut self) -> Option<u8> {
        self.vector.take()
    }
    fn take_nmi(&mut self) -> bool {
        std::mem::take(&mut self.nmi)
    }
}

impl Clock for TestPlatform {
    fn set_retired(&mut self, retired: u64) {
        assert!(retired >= self.retired, "time went back");
        self.retired = retired;
    }
    fn tsc(&mut self) -> u64 {
        self.retired
    }
    fn steady_tsc(&mut self) -> Option<SteadyTsc> {
        Some(SteadyTsc { start: 0, rate: 1 })
    }
    fn deadline(&mut self) -> u64 {
        self.deadline
    }
}

/// A vCPU, its platform and its 2 MiB of RAM.
pub(crate) struct Guest {
    pub cpu: Cpu,
    pub platform: TestPlatform,
    pub memory: GuestMemoryMmap,
}

impl Guest {
    pub(crate) fn new(features: Features) -> Self {
        let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 2 << 20)]).unwrap();
        let ram = Ram::new(memory.clone()).unwrap().with_reported_writes();
        let cpu = Cpu::new(Cpuid::new(Vendor::Amd, features, 1_000_000_000), ram).unwrap();
        Self {
            cpu,
            platform: TestPlatform {
                deadline: 1_000_000,
                ..TestPlatform::default()
            },
            memory,
        }
    }

    /// Moves the guest's state to a new vCPU of the given vendor.
    pub(crate) fn with_vendor(self, vendor: Vendor) -> Self {
        self.with_cpuid(Cpuid::new(vendor, Features::ALL, 1_000_000_000))
    }

    /// Moves the guest's state to a new vCPU with the given CPUID.
    pub(crate) fn with_cpuid(mut self, cpuid: Cpuid) -> Self {
        let ram = Ram::new(self.memory.clone())
            .unwrap()
            .with_reported_writes();
        let mut cpu = Cpu::new(cpuid, ram).unwrap();
        cpu.set_state(&self.cpu.state());
        self.cpu = cpu;
        self
    }

    /// Copies the guest's vCPU and memory. The new memory has a dirty bitmap, which starts out
    /// clear.
    pub(crate) fn tracked(&self) -> (Cpu, GuestMemoryMmap<AtomicBitmap>) {
        let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 2 << 20)]).unwrap();
        let mut bytes = vec![0; 2 << 20];
        let start = GuestAddress(0);
        self.memory.read_slice(&mut bytes, start).unwrap();
        memory.write_slice(&bytes, start).unwrap();
        let ram = Ram::new(memory.clone()).unwrap().with_reported_writes();
        let mut cpu = Cpu::new(Cpuid::new(Vendor::Amd, Features::ALL, 1_000_000_000), ram).unwrap();
        cpu.set_state(&self.cpu.state());
        dirty_pages(&memory);
        (cpu, memory)
    }

    pub(crate) fn load(&self, at: u64, bytes: &[u8]) {
        self.memory.write_slice(bytes, GuestAddress(at)).unwrap();
    }

    pub(crate) fn read_u64(&self, at: u64) -> u64 {
        self.memory.read_obj(GuestAddress(at)).unwrap()
    }

    pub(crate) fn read_u32(&self, at: u64) -> u32 {
        self.memory.read_obj(GuestAddress(at)).unwrap()
    }

    /// Stores the low `size` bytes of each word.
    pub(crate) fn load_words(&self, at: u64, size: u64, words: &[u64]) {
        for (index, word) in (0..).zip(words) {
            self.load(
                at + index * size,
                &word.to_le_bytes()[..size.try_into().unwrap()],
            );
        }
    }

    /// Reads words of `size` bytes.
    pub(crate) fn read_words<const N: usize>(&self, at: u64, size: u64) -> [u64; N] {
        std::array::from_fn(|index| self.read_u64(at + index as u64 * size) & !0 >> (64 - 8 * size))
    }

    /// Executes one instruction in `state`. Returns the next state, or the vector and error code
    /// of an exception, which is not delivered.
    pub(crate) fn execute(&mut self, state: &State, code: &[u8]) -> Result<State, (u8, u16)> {
        let at = state.segments[1].base + state.registers.rip;
        self.load(at, code);
        self.cpu.memory_written(at, code.len() as u64);
        self.cpu.set_state(state);
        self.cpu.debug_mut().catch_exceptions(u32::MAX);
        match self.run_for(1) {
            ExitReason::Debug(StopReason::Exception { vector, error, .. }) => {
                Err((vector as u8, error.unwrap_or(0)))
            }
            _ => Ok(self.cpu.state()),
        }
    }

    /// Collects the debug events from `first` and from all other pending exits. Also returns
    /// whether the guest can keep running.
    pub(crate) fn debug_events(&mut self, first: ExitReason) -> (Vec<StopReason>, bool) {
        let (mut events, mut is_runnable) = (Vec::new(), true);
        for exit in std::iter::once(first).chain(self.cpu.pending_exits()) {
            match exit {
                ExitReason::Debug(event) => events.push(event),
                other => is_runnable &= other.is_runnable(),
            }
        }
        (events, is_runnable)
    }

    /// Returns `[CS, RIP, SS, RSP]`.
    pub(crate) fn position(&self) -> [u64; 4] {
        let State {
            segments,
            registers,
            ..
        } = self.cpu.state();
        [
            segments[1].selector.into(),
            registers.rip,
            segments[2].selector.into(),
            registers.gpr[4],
        ]
    }

    /// Runs until HLT, a shutdown or the deadline.
    pub(crate) fn run(&mut self) -> ExitReason {
        self.cpu.resume(&mut self.platform, u64::MAX)
    }

    /// Runs for `budget` instructions.
    pub(crate) fn run_for(&mut self, budget: u64) -> ExitReason {
        self.cpu.resume(&mut self.platform, budget)
    }

    pub(crate) fn gpr(&self, number: usize) -> u64 {
        self.cpu.registers().gpr[number]
    }

    /// Creates a guest that runs 16-bit code at `CODE` in real mode.
    pub(crate) fn real_mode(assemble: impl FnOnce(&mut CodeAssembler)) -> Self {
        let mut guest = Self::new(Features::ALL);
        guest.load(CODE, &assembled(16, CODE, assemble));
        let mut state = guest.cpu.state();
        state.segments = [Segment::real(0); 6];
        state.registers = Registers {
            rip: CODE,
            rflags: 2,
            ..Registers::default()
        };
        state.registers.gpr[4] = STACK;
        guest.cpu.set_state(&state);
        guest
    }

    /// Creates a guest that runs 32-bit code at `CODE` in flat protected mode, without paging.
    pub(crate) fn protected_mode(assemble: impl FnOnce(&mut CodeAssembler)) -> Self {
        let mut guest = Self::new(Features::ALL);
        guest.load(CODE, &assembled(32, CODE, assemble));
        let mut state = guest.cpu.state();
        state.cr0 = 0x11;
        state.segments = [Segment::flat(0x10, 0xc000); 6];
        state.segments[1] = Segment::flat(0x08, 0xc008);
        state.registers = Registers {
            rip: CODE,
            rflags: 2,
            ..Registers::default()
        };
        state.registers.gpr[4] = STACK;
        guest.cpu.set_state(&state);
        guest
    }

    /// Creates a guest that runs 64-bit code at `CODE` in ring 0, with the first 2 MiB
    /// identity-mapped.
    pub(crate) fn long_mode(assemble: impl FnOnce(&mut CodeAssembler)) -> Self {
        Self::in_long_mode(&assembled(64, CODE, assemble))
    }

    // This is the non-generic part of `long_mode`, split out so that it is compiled only once.
    fn in_long_mode(code: &[u8]) -> Self {
        let mut guest = Self::new(Features::ALL);
        guest.load(CODE, code);
        for (at, entry) in [
            (0x10_0000, 0x10_1007u64),
            (0x10_1000, 0x10_2007),
            (0x10_2000, 0x87),
        ] {
            guest.load(at, &entry.to_le_bytes());
        }
        let mut state = guest.cpu.state();
        long_mode_state(&mut state);
        guest.cpu.set_state(&state);
        guest
    }
}

/// Sets up the control registers and segments for 64-bit mode with SSE, and points RIP at `CODE`.
pub(crate) fn long_mode_state(state: &mut State) {
    state.cr0 = 0x8001_0033;
    state.cr3 = 0x10_0000;
    state.cr4 = 0x6a0;
    state.efer = 0xd01;
    state.segments = [Segment::flat(0x10, 0xc000); 6];
    state.segments[1] = Segment::flat(0x08, 0xa008);
    state.registers = Registers {
        rip: CODE,
        rflags: 2,
        ..Registers::default()
    };
    state.registers.gpr[4] = STACK;
}

pub(crate) fn assembled(bits: u32, at: u64, assemble: impl FnOnce(&mut CodeAssembler)) -> Vec<u8> {
    let mut a = CodeAssembler::new(bits).unwrap();
    assemble(&mut a);
    a.assemble(at).unwrap()
}

/// Returns the numbers of the dirty pages and clears the dirty bitmap.
pub(crate) fn dirty_pages(memory: &GuestMemoryMmap<AtomicBitmap>) -> Vec<u64> {
    let region = memory.find_region(GuestAddress(0)).unwrap();
    let words = region.bitmap().get_and_reset();
    let is_set = |page: &u64| words[(page / 64) as usize] >> (page % 64) & 1 != 0;
    (0..512).filter(is_set).collect()
}

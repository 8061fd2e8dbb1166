//! Adapters that run oracle test cases on the interpreter and the translator. They set up a vCPU
//! with the page tables, descriptor tables and IDT that [`State`] assumes. Exceptions are delivered
//! to handlers in ring 0.

use iced_x86::{FlowControl, Mnemonic};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Isolated, Ram, Segment, TableRegister, Vendor};

use super::native_unit::address;
use x86_oracle::case::{
    CODE, DATA, Event, FLAGS_FIXED, Mode, Outcome, PAGE, STACK, State, Subject,
};
use x86_oracle::segments;

pub(crate) struct Interpreter {
    cpu: Cpu,
    memory: GuestMemoryMmap,
    outside: Isolated,
    /// The bytes to place after the instruction under test.
    next: [u8; 2],
}

impl Interpreter {
    pub(crate) fn new() -> Self {
        let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), RAM)]).unwrap();
        let ram = Ram::new(memory.clone()).unwrap();
        let features = Features {
            // Hide LA57 (5-level paging). The test cases do not enable it in CR4, and the host may
            // not support it.
            leaf7_ecx: Features::ALL.leaf7_ecx & !(1 << 16),
            ..Features::ALL
        };
        let cpuid = Cpuid::new(vendor(), features, 0);
        let cpuid = cpuid.clone().with_x86_64_v3().unwrap_or(cpuid);
        let cpu = Cpu::new(cpuid, ram).unwrap();
        let interpreter = Self {
            cpu,
            memory,
            outside: Isolated,
            next: [0xcc; 2],
        };
        interpreter.write_tables();
        interpreter
    }

    fn put(&self, at: u64, value: u64) {
        self.memory.write_obj(value, GuestAddress(at)).unwrap();
    }

    /// Writes the page tables, GDT, LDT, TSS and IDT.
    fn write_tables(&self) {
        const USER: u64 = 7;
        self.put(PML4, PDPT | USER);
        for (linear, gpa, writable) in [
            (CODE, CODE_GPA, 0),
            (DATA, DATA_GPA, 2),
            (STACK, STACK_GPA, 2),
        ] {
            let table = PD + (linear >> 28) * 0x1000;
            self.put(PDPT, PD | USER);
            self.put(PD + (linear >> 21 & 511) * 8, table | USER);
            self.put(table, gpa | 0x65 | writable);
        }
        self.put(PML4 + 256 * 8, SYSTEM_PDPT | 3);
        self.put(SYSTEM_PDPT, (SYSTEM_PDPT + 0x1000) | 3);
        self.put(SYSTEM_PDPT + 0x1000, (SYSTEM_PDPT + 0x2000) | 3);
        for page in 0..8 {
            self.put(
                SYSTEM_PDPT + 0x2000 + page * 8,
                (SYSTEM_GPA + page * 0x1000) | 0x63,
            );
        }
        for segment in &segments::GDT {
            self.put(
                GDT_GPA + u64::from(segment.selector & !7),
                segment.descriptor(),
            );
        }
        for segment in &segments::LDT {
            self.put(
                LDT_GPA + u64::from(segment.selector & !7),
                segment.descriptor(),
            );
        }
        self.put(TSS_GPA + 4, SYSTEM + KERNEL_STACK);
        // Disable the I/O permission bitmap by placing its base beyond the TSS limit.
        self.put(TSS_GPA + 0x60, 0xffff << 48);
        for vector in 0..256u64 {
            let handler = SYSTEM + HANDLERS + vector * 8;
            let dpl = if matches!(vector, 3 | 4 | 0x80) { 3 } else { 0 };
            let low = handler & 0xffff
                | 0x10 << 16
                | (0x8e | dpl << 5) << 40
                | (handler >> 16 & 0xffff) << 48;
            self.put(IDT_GPA + vector * 16, low);
            self.put(IDT_GPA + vector * 16 + 8, handler >> 32);
            let at = SYSTEM_GPA + HANDLERS + vector * 8;
            self.memory
                .write_obj(JUMP_TO_SELF, GuestAddress(at))
                .unwrap();
        }
    }

    fn load(&mut self, state: &State) {
        let mut code = [0xcc; PAGE];
        let at = (state.code_address() - CODE) as usize;
        code[at..at + state.len].copy_from_slice(state.bytes());
        if let Some(next) = code.get_mut(at + state.len..at + state.len + 2) {
            next.copy_from_slice(&self.next);
        }
        self.memory
            .write_slice(&code, GuestAddress(CODE_GPA))
            .unwrap();
        self.memory
            .write_slice(&state.data, GuestAddress(DATA_GPA))
            .unwrap();
        self.memory
            .write_slice(&state.stack, GuestAddress(STACK_GPA))
            .unwrap();
        self.cpu.memory_written(CODE_GPA, PAGE as u64);

        let mut cpu = self.cpu.state();
        cpu.registers.gpr = state.gpr;
        cpu.registers.rip = state.rip;
        cpu.registers.rflags = state.rflags | FLAGS_FIXED;
        // Reorder the segment registers into x86 encoding order.
        let [cs, ss, ds, es, fs, gs] = state.selectors.map(segment);
        cpu.segments = [es, cs, ss, ds, fs, gs];
        if state.mode == Mode::Long {
            cpu.segments[5].base = state.gs_base;
        }
        cpu.cr0 = 0x8005_0033;
        cpu.cr2 = 0;
        cpu.cr3 = PML4;
        cpu.cr4 = 1 << 5 | 1 << 9 | 1 << 10 | 1 << 11 | 1 << 16 | 1 << 18;
        cpu.efer = 0xd01;
        cpu.cpl = 3;
        cpu.gdtr = TableRegister {
            base: SYSTEM + (GDT_GPA - SYSTEM_GPA),
            limit: 127,
        };
        cpu.idtr = TableRegister {
            base: SYSTEM + (IDT_GPA - SYSTEM_GPA),
            limit: 0xfff,
        };
        cpu.ldtr = system_segment(0x68, 0x82, LDT_GPA, 10 * 8 - 1);
        cpu.tr = system_segment(0x40, 0x8b, TSS_GPA, 0x67);
        cpu.fx = state.fx;
        self.cpu.set_state(&cpu);
        if let Some(mut vectors) = self.cpu.vector_state() {
            vectors.xcr0 = 7;
            let words = state.ymm_upper.as_chunks().0.iter();
            let words = words.map(|word| u64::from_le_bytes(*word));
            for (to, word) in vectors.ymm_upper.as_flattened_mut().iter_mut().zip(words) {
                *to = word;
            }
            self.cpu.set_vector_state(&vectors).unwrap();
        }
    }

    fn outcome(&mut self, state: &State) -> Outcome {
        let mut outcome = state.unchanged();
        let cpu = self.cpu.state();
        outcome.gpr = cpu.registers.gpr;
        outcome.rip = cpu.registers.rip;
        outcome.rflags = cpu.registers.rflags;
        outcome.fx = cpu.fx;
        if let Some(vectors) = self.cpu.vector_state() {
            let words = vectors.ymm_upper.as_flattened().iter();
            let bytes: Vec<u8> = words.flat_map(|word| word.to_le_bytes()).collect();
            outcome.ymm_upper.copy_from_slice(&bytes);
        }
        let [es, cs, ss, ds, fs, gs] = cpu.segments;
        outcome.selectors = [cs, ss, ds, es, fs, gs].map(|segment| segment.selector);
        // Clear the RPL of null selectors to match the host, where IRET does so when the kernel
        // returns to the signal handler.
        for selector in &mut outcome.selectors[2..] {
            *selector = if *selector < 4 { 0 } else { *selector };
        }
        if state.mode == Mode::Long {
            outcome.gs_base = gs.base;
        }
        self.memory
            .read_slice(&mut outcome.data, GuestAddress(DATA_GPA))
            .unwrap();
        self.memory
            .read_slice(&mut outcome.stack, GuestAddress(STACK_GPA))
            .unwrap();
        if cpu.cpl == 0 {
            self.unwind(&mut outcome, cpu.cr2);
        }
        outcome
    }

    /// Recovers the state at the time of the exception from the frame on the stack. `outcome` must
    /// describe the first instruction of the handler.
    fn unwind(&self, outcome: &mut Outcome, cr2: u64) {
        let vector = ((outcome.rip - SYSTEM - HANDLERS) / 8) as u8;
        let coded = matches!(vector, 8 | 10..=14 | 17);
        let mut frame = [0u64; 6];
        for (n, word) in (0..).zip(&mut frame) {
            *word = self
                .memory
                .read_obj(GuestAddress(SYSTEM_GPA + outcome.gpr[4] - SYSTEM + n * 8))
                .unwrap_or(0);
        }
        let [error, rip, cs, rflags, rsp, ss] = if coded {
            frame
        } else {
            [0, frame[0], frame[1], frame[2], frame[3], frame[4]]
        };
        outcome.event = Event::Exception {
            vector,
            error_code: error as u32,
            cr2: if vector == 14 { cr2 } else { 0 },
        };
        outcome.rip = rip;
        outcome.rflags = rflags;
        outcome.gpr[4] = rsp;
        outcome.selectors[0] = cs as u16;
        outcome.selectors[1] = ss as u16;
    }
}

impl Subject for Interpreter {
    fn step(&mut self, state: &State) -> Option<Outcome> {
        self.load(state);
        for _ in 0..STEPS_MAX {
            assert_eq!(self.cpu.debug_mut().step(&mut self.outside), None);
            let unfinished = state.repeats && self.cpu.registers().rip == state.rip;
            if !unfinished {
                break;
            }
        }
        Some(self.outcome(state))
    }
}

/// Runs test cases on the translator. Code is translated in whole blocks, so each case runs two
/// instructions. The first is the instruction under test. The second is a jump to itself, placed
/// after that instruction and in every exception handler.
pub(crate) struct Translator(Interpreter);

impl Translator {
    pub(crate) fn new() -> Self {
        let mut interpreter = Interpreter::new();
        interpreter.cpu.jit_mut().set_threshold(Some(0));
        interpreter.next = JUMP_TO_SELF;
        Self(interpreter)
    }

    /// Returns the number of translated units, and the number of instructions in them that were
    /// left to the interpreter.
    pub(crate) fn translated(&self) -> (u64, u64) {
        let stats = self.0.cpu.jit().counters();
        (stats.units, stats.left_to_interpreter)
    }
}

impl Subject for Translator {
    fn step(&mut self, state: &State) -> Option<Outcome> {
        let instruction = x86_oracle::compare::decode(state);
        // Skip POPF. It may set TF, which would cause a trap after the extra jump.
        let traps = matches!(
            instruction.mnemonic(),
            Mnemonic::Popf | Mnemonic::Popfd | Mnemonic::Popfq
        );
        let falls_through = instruction.flow_control() == FlowControl::Next && !traps;
        let has_room = (state.code_address() - CODE) as usize + state.len + 2 <= PAGE;
        // Skip cases that may read the extra jump as data, because the host has different bytes
        // there.
        let next = state.code_address() + state.len as u64;
        let reads_next = (next - 32..next + 2).contains(&address(state, &instruction));
        if state.repeats || !falls_through || !has_room || reads_next {
            return None;
        }
        self.0.load(state);
        assert_eq!(
            self.0.cpu.resume(&mut self.0.outside, 2),
            ExitReason::Deadline
        );
        Some(self.0.outcome(state))
    }
}

const JUMP_TO_SELF: [u8; 2] = [0xeb, 0xfe];

/// Returns the contents of a segment register after `selector` is loaded into it.
fn segment(selector: u16) -> Segment {
    let Some(described) = segments::segment(selector) else {
        return Segment {
            selector,
            ..Segment::default()
        };
    };
    let descriptor = described.descriptor();
    Segment {
        selector,
        attributes: (descriptor >> 40 & 0xf0ff) as u16,
        limit: described.limit,
        base: u64::from(described.base),
    }
}

fn system_segment(selector: u16, attributes: u16, gpa: u64, limit: u32) -> Segment {
    Segment {
        selector,
        attributes,
        limit,
        base: SYSTEM + (gpa - SYSTEM_GPA),
    }
}

/// Returns the host CPU's vendor. The vCPU must match it, because Intel and AMD differ in some
/// details.
fn vendor() -> Vendor {
    let leaf = std::arch::x86_64::__cpuid(0);
    if leaf.ebx == u32::from_le_bytes(*b"Genu") {
        Vendor::Intel
    } else {
        Vendor::Amd
    }
}

const RAM: usize = 1 << 20;
const PML4: u64 = 0x1000;
const PDPT: u64 = 0x2000;
/// The page directory for the first GiB. It is followed by one page table each for the code, data
/// and stack pages.
const PD: u64 = 0x3000;
const SYSTEM_PDPT: u64 = 0x1_0000;
const CODE_GPA: u64 = 0x2_0000;
const DATA_GPA: u64 = 0x2_1000;
const STACK_GPA: u64 = 0x2_2000;
/// Physical address of the supervisor pages. They are mapped at the linear address `SYSTEM`.
const SYSTEM_GPA: u64 = 0x3_0000;
const SYSTEM: u64 = 0xffff_8000_0000_0000;
const GDT_GPA: u64 = SYSTEM_GPA;
const LDT_GPA: u64 = SYSTEM_GPA + 0x400;
const TSS_GPA: u64 = SYSTEM_GPA + 0x800;
const IDT_GPA: u64 = SYSTEM_GPA + 0x1000;
const HANDLERS: u64 = 0x3000;
const KERNEL_STACK: u64 = 0x7000;
/// Maximum number of steps per case. A REP instruction may take several steps, but only a few
/// because it can cover at most two pages.
const STEPS_MAX: u32 = 64;

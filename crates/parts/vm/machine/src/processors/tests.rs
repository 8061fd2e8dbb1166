//! Small guests with several vCPUs.

use std::time::Duration;

use iced_x86::code_asm::*;
use pc_board::{Board, BoardConfig, Chipset};
use vm_memory::{Bytes, GuestAddress};
use x86_dbt::State;

use crate::dbt::{CpuModel, DbtEngine};
use crate::stop::Stop;
use guest_boot::StartState;
use guest_boot::kernel::{Ram, allocate_ram, write_boot_tables};
use pc_board::layout::{BOOT_GDT, BOOT_PAGE_TABLES};

/// The BSP's 64-bit entry point.
const BSP_ENTRY: u64 = 0x1_0000;
/// The APs' 64-bit entry point.
const AP_ENTRY: u64 = 0x1_1000;
/// The page that the SIPI vector selects.
const START_UP: u64 = 0x8000;
/// The address of a function, `add rbx, n; ret`, and of its immediate `n`.
const FUNCTION: u64 = 0x1_2000;
const OPERAND: u64 = FUNCTION + 3;
/// Variables shared by the vCPUs.
const WORDS: u64 = 0x1_3000;
const IDT: u64 = 0x1_4000;
const HANDLERS: u64 = 0x1_5000;
const LAPIC: u64 = 0xfee0_0000;

const INIT_OTHERS: u32 = 0xc_4500;
const START_OTHERS: u32 = 0xc_4608;
/// Modes of the APIC timer.
const ONE_SHOT: i32 = 0;
const PERIODIC: i32 = 1 << 17;

struct Machine {
    engine: DbtEngine,
    board: Board,
    ram: Ram,
}

impl Machine {
    fn new(processors: u8, first: &[u8], others: &[u8]) -> Self {
        let ram = allocate_ram(2 << 20).unwrap();
        write_boot_tables(&ram).unwrap();
        for (at, code) in [
            (BSP_ENTRY, first),
            (AP_ENTRY, others),
            (START_UP, &to_64_bit()),
            (FUNCTION, &[0x48, 0x83, 0xc3, 1, 0xc3]),
        ] {
            ram.write_slice(code, GuestAddress(at)).unwrap();
        }
        let start = StartState::linux_64(BSP_ENTRY);
        let board = Board::new(BoardConfig {
            chipset: Chipset::Acpi,
            processors,
            ram: 2 << 20,
            unix_seconds: 0,
            ns_per_instruction: 2,
            test_device: None,
            disk: None,
            firmware_files: Vec::new(),
            console: Box::new(std::io::sink()),
            network: None,
            x2apic: true,
            iommu: None,
        });
        let model = CpuModel::Default;
        let mut engine =
            DbtEngine::with_processors(processors, &ram, &start, Chipset::Acpi, model).unwrap();
        engine.make_repeatable();
        Self { engine, board, ram }
    }

    /// Builds a time-sliced and a multithreaded version of a machine.
    fn in_both_scheduling_modes(make: impl Fn() -> Self) -> [Self; 2] {
        let Self { engine, board, ram } = make();
        let engine = engine.with_threads().unwrap();
        [make(), Self { engine, board, ram }]
    }

    fn run(&mut self) -> Stop {
        self.engine.run(&mut self.board, Duration::from_secs(60))
    }

    fn read_shared_word(&self, number: u64) -> u64 {
        self.ram.read_obj(GuestAddress(WORDS + 8 * number)).unwrap()
    }

    fn states(&self) -> Vec<State> {
        self.engine.processors.states().collect()
    }
}

fn assemble_code(bits: u32, at: u64, assemble: impl FnOnce(&mut CodeAssembler)) -> Vec<u8> {
    let mut a = CodeAssembler::new(bits).unwrap();
    assemble(&mut a);
    a.assemble(at).unwrap()
}

/// Emits instructions, unwrapping each result.
macro_rules! asm {
    ($a:ident; $($call:ident($($argument:expr),*));+ $(;)?) => {
        $($a.$call($($argument),*).unwrap();)+
    };
}

mod schedules;
mod stops;

/// Emits code that switches from real mode to 64-bit mode with the boot protocol's tables, and
/// jumps to [`AP_ENTRY`].
fn to_64_bit() -> Vec<u8> {
    const TABLE: u64 = START_UP + 0xf0;
    let mut code = assemble_code(16, START_UP, |a| {
        asm!(a;
            mov(eax, cr4); or(eax, 0x20); mov(cr4, eax);
            mov(eax, address_to_u32(BOOT_PAGE_TABLES)); mov(cr3, eax);
            mov(ecx, 0xc000_0080_u32); rdmsr(); or(eax, 0x100); wrmsr();
            // LGDT of a 16-bit address.
            db(&[0x0f, 0x01, 0x16]); dw(&[u16::try_from(TABLE).unwrap()]);
            mov(eax, cr0); or(eax, 0x8000_0001_u32.cast_signed()); mov(cr0, eax);
            // JMP FAR with a 32-bit offset.
            db(&[0x66, 0xea]); dd(&[address_to_u32(AP_ENTRY)]); dw(&[0x10]));
    });
    code.resize(0xf0, 0xcc);
    code.extend(31u16.to_le_bytes());
    code.extend(address_to_u32(BOOT_GDT).to_le_bytes());
    code
}

fn address_to_u32(address: u64) -> u32 {
    u32::try_from(address).unwrap()
}

fn start_aps(a: &mut CodeAssembler) {
    asm!(a;
        mov(rdi, LAPIC);
        mov(dword_ptr(rdi + 0x300), INIT_OTHERS.cast_signed());
        mov(dword_ptr(rdi + 0x300), START_OTHERS.cast_signed()));
}

/// Waits until a shared word is `value`.
fn await_word(a: &mut CodeAssembler, number: u64, value: i32) {
    let (mut again, mut done) = (a.create_label(), a.create_label());
    asm!(a;
        set_label(&mut again);
        cmp(qword_ptr(WORDS + 8 * number), value);
        je(done);
        pause();
        jmp(again);
        set_label(&mut done));
}

fn end(a: &mut CodeAssembler) {
    asm!(a; cli(); hlt());
}

/// Loads the IDT, enables the local APIC, and gives each vCPU a stack by its APIC id.
fn set_up(a: &mut CodeAssembler) {
    let (mut table, mut behind) = (a.create_label(), a.create_label());
    asm!(a;
        jmp(behind);
        set_label(&mut table);
        dw(&[0xfff]); dq(&[IDT]);
        set_label(&mut behind);
        lidt(ptr(table));
        mov(eax, 1); cpuid(); shr(ebx, 24); mov(r15d, ebx);
        shl(ebx, 12); lea(rsp, qword_ptr(rbx + 0x1_8000));
        mov(rdi, LAPIC);
        mov(dword_ptr(rdi + 0xf0), 0x1ff));
}

/// Sends an IPI to physical APIC ID `id`, with `low` as the ICR's low word.
fn send(a: &mut CodeAssembler, id: i32, low: i32) {
    asm!(a;
        mov(rdi, LAPIC);
        mov(dword_ptr(rdi + 0x310), id << 24);
        mov(dword_ptr(rdi + 0x300), low));
}

/// Installs handlers: the one for `vectors[n]` increments shared word `8 + n` and sends an EOI if
/// needed.
fn install_handlers(ram: &Ram, vectors: &[u8]) {
    for (place, &vector) in (0u64..).zip(vectors) {
        let at = HANDLERS + 64 * place;
        let code = assemble_code(64, at, |a| {
            a.lock().inc(qword_ptr(WORDS + 64 + 8 * place)).unwrap();
            asm!(a; push(rdi); mov(rdi, LAPIC));
            if vector != 2 {
                asm!(a; mov(dword_ptr(rdi + 0xb0), 0));
            }
            asm!(a; pop(rdi); iretq());
        });
        assert!(code.len() <= 64 && at + 64 < 1 << 16 << 1);
        ram.write_slice(&code, GuestAddress(at)).unwrap();
        // Offset 15:0, selector, interrupt gate, offset 31:16.
        let gate = at & 0xffff | 0x10 << 16 | 0x8e00 << 32 | at >> 16 << 48;
        ram.write_obj(gate, GuestAddress(IDT + 16 * u64::from(vector)))
            .unwrap();
    }
}

#[test]
fn a_masked_interrupt_does_not_keep_a_halted_guest_running() {
    let code = assemble_code(64, BSP_ENTRY, |a| {
        asm!(a; cli());
        set_up(a);
        send(a, 0, 0x4040);
        end(a);
    });
    let ways: [fn(&mut Machine) -> Option<Stop>; 3] = [
        |it| Some(it.run()),
        |it| it.engine.run_for(&mut it.board, 1_000_000),
        |it| it.engine.run_to(&mut it.board, (1_000_000, 0), false),
    ];
    for run in ways {
        let mut machine = Machine::new(1, &code, &[]);
        assert_eq!(run(&mut machine), Some(Stop::Halted));
        assert!(machine.board.requests_interrupt());
    }
}

#[test]
fn aps_start_on_first_sipi_only() {
    let first = assemble_code(64, BSP_ENTRY, |a| {
        start_aps(a);
        await_word(a, 0, 2);
        // Send a second SIPI, whose vector points at a page without code. The APs must ignore it.
        asm!(a; mov(dword_ptr(rdi + 0x300), 0xc_460f));
        for _ in 0..10 {
            a.pause().unwrap();
        }
        end(a);
    });
    // Real-mode AP code: stores CS, increments a counter and halts.
    let real = assemble_code(16, 0, |a| {
        a.mov(bx, 0x1300).unwrap();
        a.mov(ds, bx).unwrap();
        a.xor(bx, bx).unwrap();
        a.mov(word_ptr(bx + 8), cs).unwrap();
        a.lock().inc(dword_ptr(bx)).unwrap();
        asm!(a; cli(); hlt());
    });
    for mut machine in Machine::in_both_scheduling_modes(|| Machine::new(3, &first, &[])) {
        let start = GuestAddress(START_UP);
        machine.ram.write_slice(&real, start).unwrap();
        assert_eq!(machine.run(), Stop::Halted);
        assert_eq!(
            (machine.read_shared_word(0), machine.read_shared_word(1)),
            (2, 0x800)
        );
        for state in &machine.states()[1..] {
            assert_eq!((state.halted, state.cr0 & 1), (true, 0));
            assert_eq!(state.registers.rip, real.len() as u64);
        }
    }
}

#[test]
fn running_ap_ignores_sipi_but_obeys_init() {
    let first = assemble_code(64, BSP_ENTRY, |a| {
        start_aps(a);
        await_word(a, 0, 1);
        // The AP spins forever; only INIT stops it.
        asm!(a; mov(dword_ptr(rdi + 0x300), START_OTHERS.cast_signed()));
        for _ in 0..10 {
            a.pause().unwrap();
        }
        asm!(a; mov(dword_ptr(rdi + 0x300), INIT_OTHERS.cast_signed()));
        for _ in 0..10 {
            a.pause().unwrap();
        }
        end(a);
    });
    let others = assemble_code(64, AP_ENTRY, |a| {
        let mut forever = a.create_label();
        a.lock().inc(qword_ptr(WORDS)).unwrap();
        asm!(a; set_label(&mut forever); jmp(forever));
    });
    let mut machine = Machine::new(2, &first, &others);
    assert_eq!(machine.run(), Stop::Halted);
    assert_eq!(machine.read_shared_word(0), 1);
    let state = &machine.states()[1];
    assert_eq!(
        (state.registers.rip, state.cr0, state.efer),
        (0xfff0, 0x6000_0010, 0)
    );
    assert!(!state.halted);
}

#[test]
fn ipis_wake_halted_vcpus() {
    const ROUNDS: i32 = 100;
    let first = assemble_code(64, BSP_ENTRY, |a| {
        set_up(a);
        start_aps(a);
        await_word(a, 0, 1);
        let mut round = a.create_label();
        asm!(a; mov(r14d, ROUNDS); set_label(&mut round));
        // Send an IPI to the AP, whose reply ends the HLT.
        send(a, 1, 0x4041);
        asm!(a; sti(); hlt(); cli(); dec(r14d); jnz(round));
        // Send an NMI to the AP, then a lowest-priority logical IPI to self.
        send(a, 1, 0x4400);
        asm!(a; mov(dword_ptr(rdi + 0xd0), 1 << 24); mov(dword_ptr(rdi + 0x310), 1 << 24));
        asm!(a; mov(dword_ptr(rdi + 0x300), 0x4943); sti(); nop(); cli());
        await_word(a, 10, 1);
        end(a);
    });
    let others = assemble_code(64, AP_ENTRY, |a| {
        set_up(a);
        let mut round = a.create_label();
        asm!(a; mov(qword_ptr(WORDS), 1); set_label(&mut round); sti(); hlt(); cli());
        send(a, 0, 0x4042);
        asm!(a; jmp(round));
    });
    for mut machine in Machine::in_both_scheduling_modes(|| Machine::new(2, &first, &others)) {
        install_handlers(&machine.ram, &[0x41, 0x42, 2, 0x43]);
        // The AP ends up halted with interrupts enabled, so the run never stops by itself.
        let limit = Duration::from_millis(5);
        while machine.read_shared_word(10) == 0 {
            machine.engine.run(&mut machine.board, limit);
        }
        let [taken, answers, nmis, own] =
            [8, 9, 10, 11].map(|number| machine.read_shared_word(number));
        assert_eq!((taken, nmis, own), (100, 1, 1));
        // The AP sends one more reply after the NMI. Allow for that reply when the vCPUs run in
        // parallel, because only then can the BSP receive it in time.
        let late = u64::from(machine.engine.has_threads());
        assert!((100..=100 + late).contains(&answers), "{answers}");
    }
}

#[test]
fn spinning_vcpu_does_not_starve_others() {
    let first = assemble_code(64, BSP_ENTRY, |a| {
        start_aps(a);
        let mut again = a.create_label();
        asm!(a;
            set_label(&mut again);
            cmp(qword_ptr(WORDS), 100_000 * 3);
            jne(again));
        end(a);
    });
    let others = assemble_code(64, AP_ENTRY, |a| {
        let mut again = a.create_label();
        asm!(a; mov(ecx, 100_000); set_label(&mut again));
        a.lock().inc(qword_ptr(WORDS)).unwrap();
        asm!(a; dec(ecx); jnz(again));
        end(a);
    });
    for mut machine in Machine::in_both_scheduling_modes(|| Machine::new(4, &first, &others)) {
        assert_eq!(machine.run(), Stop::Halted);
        assert_eq!(machine.read_shared_word(0), 300_000);
    }
}

/// One vCPU patches a function that another executes. They synchronize as SDM volume 3, 9.1.3
/// requires: the executing vCPU waits for a flag and then serializes with CPUID.
#[test]
fn cross_modifying_code_takes_effect() {
    const ROUNDS: i32 = 40;
    for after in [None, Some(1), Some(16)] {
        let first = assemble_code(64, BSP_ENTRY, |a| {
            start_aps(a);
            let (mut round, mut call) = (a.create_label(), a.create_label());
            asm!(a; xor(r12d, r12d); mov(r14d, 1); set_label(&mut round); nop());
            let (mut wait, mut go) = (a.create_label(), a.create_label());
            asm!(a;
                set_label(&mut wait); cmp(qword_ptr(WORDS), r14); je(go); pause(); jmp(wait);
                set_label(&mut go);
                xor(eax, eax); cpuid();
                xor(ebx, ebx); mov(r13d, 1000);
                set_label(&mut call); call(FUNCTION); dec(r13d); jnz(call);
                add(r12, rbx);
                mov(qword_ptr(WORDS + 8), r14);
                inc(r14d); cmp(r14d, ROUNDS); jle(round));
            asm!(a; mov(qword_ptr(WORDS + 16), r12));
            end(a);
        });
        let others = assemble_code(64, AP_ENTRY, |a| {
            let mut round = a.create_label();
            let (mut wait, mut go) = (a.create_label(), a.create_label());
            asm!(a;
                mov(r14d, 1); set_label(&mut round);
                mov(byte_ptr(OPERAND), r14b);
                mov(qword_ptr(WORDS), r14);
                set_label(&mut wait); cmp(qword_ptr(WORDS + 8), r14); je(go); pause(); jmp(wait);
                set_label(&mut go);
                inc(r14d); cmp(r14d, ROUNDS); jle(round));
            end(a);
        });
        for mut machine in Machine::in_both_scheduling_modes(|| Machine::new(2, &first, &others)) {
            machine.engine.set_translation(after);
            assert_eq!(machine.run(), Stop::Halted);
            let sum = 1000 * 40 * 41 / 2;
            assert_eq!(
                machine.read_shared_word(2),
                sum,
                "translated after {after:?}"
            );
        }
    }
}

/// Three vCPUs increment a counter under a spinlock while their APIC timers interrupt them.
fn spinlock_contention_machine(after: Option<u32>, timer_mode: i32) -> Machine {
    let first = assemble_code(64, BSP_ENTRY, |a| {
        start_aps(a);
        asm!(a; jmp(AP_ENTRY));
    });
    let others = assemble_code(64, AP_ENTRY, |a| {
        set_up(a);
        // Timer divisor 1, vector 0x41, and a period of a few microseconds that differs per vCPU.
        asm!(a;
            mov(dword_ptr(rdi + 0x3e0), 0xb);
            mov(dword_ptr(rdi + 0x320), timer_mode | 0x41);
            imul_3(r13d, r15d, 1777); add(r13d, 9001);
            mov(dword_ptr(rdi + 0x380), r13d);
            sti(); mov(r14d, 3000));
        let [mut round, mut take, mut held, mut next] = [(); 4].map(|()| a.create_label());
        asm!(a; set_label(&mut round); mov(eax, 1);
            set_label(&mut take); xchg(qword_ptr(WORDS), rax); test(eax, eax); jz(held); pause(); jmp(take);
            set_label(&mut held);
            mov(rbx, qword_ptr(WORDS + 8)); nop(); inc(rbx); mov(qword_ptr(WORDS + 8), rbx);
            mov(qword_ptr(WORDS), 0);
            rdtsc(); xor(qword_ptr(WORDS + 16), rax);
            // Every 16th round restarts an expired timer.
            test(r14d, 15); jnz(next); mov(eax, dword_ptr(rdi + 0x390)); test(eax, eax); jnz(next);
            mov(dword_ptr(rdi + 0x380), r13d);
            set_label(&mut next); dec(r14d); jnz(round));
        end(a);
    });
    let mut machine = Machine::new(3, &first, &others);
    install_handlers(&machine.ram, &[0x41]);
    machine.engine.set_translation(after);
    machine
}

#[test]
fn spinlock_holds_across_scheduling_modes() {
    for after in [Some(16), Some(1), None] {
        // Use a one-shot timer. vCPU threads follow the host's clock, so a periodic timer would
        // starve them on a slow host.
        let [_, mut machine] =
            Machine::in_both_scheduling_modes(|| spinlock_contention_machine(after, ONE_SHOT));
        let limit = Duration::from_micros(300);
        while machine.engine.run(&mut machine.board, limit) == Stop::TimeLimit {
            // Interleave time-sliced runs with the parallel ones.
            machine.engine.run_for(&mut machine.board, 1_000);
        }
        assert_eq!(machine.read_shared_word(1), 3 * 3000);
        assert!(machine.read_shared_word(8) > 10, "timers interrupt");
    }
}

#[test]
fn round_robin_is_deterministic() {
    let ends = [Some(16), Some(16), Some(1), None].map(|after| {
        let mut machine = spinlock_contention_machine(after, PERIODIC);
        assert_eq!(machine.run(), Stop::Halted);
        assert_eq!(machine.read_shared_word(1), 3 * 3000, "the lock holds");
        assert!(machine.read_shared_word(8) > 10, "timers interrupt");
        let instructions = machine.engine.cost().instructions;
        (
            instructions,
            machine.board.now(),
            machine.engine.digest().unwrap(),
        )
    });
    assert!(ends.iter().all(|end| *end == ends[0]), "{ends:x?}");
}

#[test]
fn pic_interrupts_only_bsp() {
    let mut machine = Machine::new(2, &[], &[]);
    let board = &mut machine.board;
    use x86_dbt::{InterruptSource, PortIo};
    for (port, value) in [(0x20, 0x11), (0x21, 0x30), (0x21, 4), (0x21, 1), (0x21, 0)] {
        board.port_write(port, &[value]);
    }
    for (port, value) in [(0x43, 0x34), (0x40, 0x9c), (0x40, 0x2e)] {
        board.port_write(port, &[value]);
    }
    assert!(board.skip_idle());
    board.switch_to(1, 0, 2);
    assert!(!board.interrupt_pending());
    board.switch_to(0, 0, 2);
    assert!(board.interrupt_pending());
    assert_eq!(board.acknowledge(), Some(0x30));
}

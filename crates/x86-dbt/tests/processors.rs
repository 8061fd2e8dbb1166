//! Tests multiple vCPUs that share RAM, covering cross-modifying code, INIT, startup IPIs and
//! PAUSE.

use crate::common::{CODE, Guest, TestPlatform, assembled, long_mode_state};
use iced_x86::code_asm::*;
use proptest::collection::vec;
use proptest::prelude::*;
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Ram, Segment, Vendor};

/// Address of the second vCPU's code.
const SECOND_VCPU_CODE: u64 = 0x4000;
/// Address of eight functions of the form `add rbx, n; ret`, spaced 16 bytes apart.
const FUNCTIONS: u64 = 0x6000;
/// Offset of the immediate `n` within each function.
const OPERAND: u64 = 3;

/// Time-sliced vCPUs that share RAM.
struct Machine {
    cpus: Vec<(Cpu, TestPlatform)>,
    memory: GuestMemoryMmap,
}

impl Machine {
    /// Creates two 64-bit vCPUs that start at `CODE` and `SECOND_VCPU_CODE`, with the first 2 MiB
    /// identity-mapped. If `shared` is false, each vCPU wraps the same memory in its own `Ram`, so
    /// it is not notified of the other's writes.
    fn new(first: &[u8], second: &[u8], shared: bool, after: Option<u32>) -> Self {
        let tables = Guest::long_mode(|a| a.hlt().unwrap());
        let memory = tables.memory;
        for n in 0..8u8 {
            let function = [0x48, 0x83, 0xc3, n + 1, 0xc3];
            let at = FUNCTIONS + u64::from(n) * 16;
            memory.write_slice(&function, GuestAddress(at)).unwrap();
        }
        for (at, code) in [(CODE, first), (SECOND_VCPU_CODE, second)] {
            memory.write_slice(code, GuestAddress(at)).unwrap();
        }
        let ram = Ram::new(memory.clone()).unwrap().with_reported_writes();
        let cpus = (0..2u8).map(|id| {
            let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 0).with_processors(2);
            let ram = if shared {
                ram.clone()
            } else {
                Ram::new(memory.clone()).unwrap().with_reported_writes()
            };
            let mut cpu = Cpu::new(cpuid.with_apic_id(id), ram).unwrap();
            cpu.jit_mut().set_threshold(after);
            let mut state = cpu.state();
            long_mode_state(&mut state);
            if id == 1 {
                state.registers.rip = SECOND_VCPU_CODE;
                state.registers.gpr[4] -= 0x800;
            }
            cpu.set_state(&state);
            let platform = TestPlatform {
                deadline: u64::MAX,
                ..TestPlatform::default()
            };
            (cpu, platform)
        });
        let cpus = cpus.collect();
        Self { cpus, memory }
    }

    fn run(&mut self, number: usize, budget: u64) -> ExitReason {
        let (cpu, platform) = &mut self.cpus[number];
        cpu.resume(platform, budget)
    }

    fn rbx(&self, number: usize) -> u64 {
        self.cpus[number].0.registers().gpr[3]
    }
}

/// Calls the first function in an endless loop.
fn caller(at: u64) -> Vec<u8> {
    assembled(64, at, |a| {
        let mut again = a.create_label();
        a.set_label(&mut again).unwrap();
        a.call(FUNCTIONS).unwrap();
        a.jmp(again).unwrap();
    })
}

/// Returns an endless loop that increments the immediate of the first function. Each iteration
/// takes three instructions.
fn patcher(at: u64) -> Vec<u8> {
    assembled(64, at, |a| {
        let mut again = a.create_label();
        a.mov(rsi, FUNCTIONS + OPERAND).unwrap();
        a.set_label(&mut again).unwrap();
        a.inc(byte_ptr(rsi)).unwrap();
        a.nop().unwrap();
        a.jmp(again).unwrap();
    })
}

#[test]
fn patch_is_visible_in_next_time_slice() {
    for after in [None, Some(1), Some(16)] {
        let mut machine = Machine::new(&caller(CODE), &patcher(SECOND_VCPU_CODE), true, after);
        let mut expected = 0;
        // Run the single instruction that precedes the patcher's loop.
        machine.run(1, 1);
        for round in 1..100 {
            // A hundred iterations of call, add, ret, jmp.
            assert_eq!(machine.run(0, 400), ExitReason::Deadline);
            expected += 100 * round;
            assert_eq!(machine.rbx(0), expected, "round {round}, after {after:?}");
            machine.run(1, 3);
        }
        let translated = machine.cpus[0].0.jit().counters().units > 0;
        assert_eq!(translated, after.is_some());
    }
}

#[test]
fn mutual_patches_are_visible() {
    let mut machine = Machine::new(&caller(CODE), &caller(SECOND_VCPU_CODE), true, Some(1));
    for n in 1..50u8 {
        machine.run(0, 400);
        machine.run(1, 400);
        let at = FUNCTIONS + OPERAND;
        machine
            .memory
            .write_obj(n + 1, GuestAddress(at))
            .expect("RAM");
        // Report the device write to only one vCPU, which must invalidate the code for both.
        machine.cpus[usize::from(n % 2)].1.written.push((at, 1));
        machine.run(usize::from(n % 2), 4);
        machine.run(usize::from(n % 2), 4);
        let before = [machine.rbx(0), machine.rbx(1)];
        machine.run(0, 4);
        machine.run(1, 4);
        let expected = before.map(|sum| sum + u64::from(n) + 1);
        assert_eq!([machine.rbx(0), machine.rbx(1)], expected);
    }
}

#[test]
fn data_page_is_protected_once_executed() {
    let mut machine = Machine::new(&caller(CODE), &patcher(SECOND_VCPU_CODE), true, Some(1));
    // Let the second vCPU cache a writable TLB entry for the page before any code runs there.
    machine.run(1, 1 + 3 * 10);
    machine.run(0, 400);
    assert_eq!(machine.rbx(0), 100 * 11);
    machine.run(1, 3);
    machine.run(0, 400);
    assert_eq!(machine.rbx(0), 100 * 11 + 100 * 12);
    assert!(machine.cpus[1].0.counters().traced_writes > 0);
}

#[test]
fn dropped_vcpu_releases_code_pages() {
    let mut machine = Machine::new(&caller(CODE), &patcher(SECOND_VCPU_CODE), true, Some(1));
    machine.run(0, 400);
    machine.cpus.remove(0);
    machine.run(0, 301);
    assert_eq!(machine.cpus[0].0.counters().traced_writes, 0);
}

/// One step in a vCPU's loop.
#[derive(Clone, Copy, Debug)]
enum Step {
    Call(u8),
    Patch(u8, i8),
    /// Atomically increments a counter that both vCPUs share.
    Count,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0u8..8).prop_map(Step::Call),
        1 => (0u8..8, any::<i8>()).prop_map(|(function, n)| Step::Patch(function, n)),
        1 => Just(Step::Count),
    ]
}

fn program(at: u64, steps: &[Step]) -> Vec<u8> {
    assembled(64, at, |a| {
        let mut again = a.create_label();
        a.set_label(&mut again).unwrap();
        for &step in steps {
            match step {
                Step::Call(function) => a.call(FUNCTIONS + u64::from(function) * 16),
                Step::Patch(function, n) => {
                    let operand = FUNCTIONS + u64::from(function) * 16 + OPERAND;
                    a.mov(byte_ptr(operand), i32::from(n))
                }
                Step::Count => a.lock().inc(qword_ptr(0x8000)),
            }
            .unwrap();
        }
        a.jmp(again).unwrap();
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::sized(16, 64)))]

    /// The reference vCPUs use the interpreter and discard all cached code before each time slice.
    #[test]
    fn time_slices_match_uncached_interpreter(
        programs in [vec(step(), 1..8), vec(step(), 1..8)],
        slices in vec((0usize..2, 1u64..60), 1..120),
    ) {
        let [first, second] = [(CODE, &programs[0]), (SECOND_VCPU_CODE, &programs[1])]
            .map(|(at, steps)| program(at, steps));
        let mut subject = Machine::new(&first, &second, true, Some(1));
        let mut model = Machine::new(&first, &second, false, None);
        for (number, budget) in slices {
            subject.run(number, budget);
            model.cpus[number].0.memory_written(0, 2 << 20);
            model.run(number, budget);
            let (subject, model) = (&subject.cpus[number].0, &model.cpus[number].0);
            prop_assert_eq!(subject.state(), model.state());
            prop_assert_eq!(subject.ticks(), model.ticks());
        }
        let count = |machine: &Machine| machine.memory.read_obj::<u64>(GuestAddress(0x8000));
        prop_assert_eq!(count(&subject).unwrap(), count(&model).unwrap());
    }
}

#[test]
fn pause_exits_when_enabled() {
    let code = assembled(64, CODE, |a| {
        let mut again = a.create_label();
        a.set_label(&mut again).unwrap();
        a.inc(rbx).unwrap();
        a.pause().unwrap();
        a.jmp(again).unwrap();
    });
    for after in [None, Some(1)] {
        let mut machine = Machine::new(&code, &code, true, after);
        machine.run(0, 300);
        assert_eq!(machine.rbx(0), 100, "not at first");
        machine.cpus[0].0.vmm_mut().set_pause_exit(true);
        for iteration in 1..100 {
            assert_eq!(machine.run(0, 300), ExitReason::Pause);
            assert_eq!(machine.rbx(0), 100 + iteration);
            let ticks = machine.cpus[0].0.ticks();
            assert_eq!(ticks, 300 + 3 * iteration - 1, "after PAUSE");
        }
        machine.cpus[0].0.vmm_mut().set_pause_exit(false);
        machine.run(0, 301);
        assert_eq!(machine.rbx(0), 299, "not any more");
    }
}

#[test]
fn init_sipi_starts_in_real_mode() {
    let mut guest = Guest::long_mode(|a| {
        a.mov(rbx, 7u64).unwrap();
        a.movq(xmm1, rbx).unwrap();
        a.hlt().unwrap();
    });
    assert_eq!(guest.run(), ExitReason::Halt);
    let before = guest.cpu.state();
    guest.cpu.vmm_mut().init();
    let state = guest.cpu.state();
    assert_eq!((state.registers.rip, state.registers.rflags), (0xfff0, 2));
    assert_eq!(state.registers.gpr[2], 0x0006_0fb1, "the signature");
    assert_eq!(state.segments[1].base, 0xffff_0000);
    assert_eq!((state.cr0, state.cr3, state.cr4), (0x10, 0, 0));
    assert_eq!((state.efer, state.halted), (0, false));
    assert_eq!((state.debug[6], state.debug[7]), (0xffff_0ff0, 0x400));
    assert_eq!(state.fx, before.fx, "x87 and SSE stay");

    guest.load(
        0x9_a000,
        &assembled(16, 0, |a| {
            a.mov(ax, cs).unwrap();
            a.mov(bx, 0x1234).unwrap();
            a.hlt().unwrap();
        }),
    );
    guest.cpu.vmm_mut().sipi(0x9a);
    assert_eq!(guest.cpu.state().segments[1], Segment::real(0x9a00));
    assert_eq!(guest.run(), ExitReason::Halt);
    assert_eq!((guest.gpr(0), guest.gpr(3)), (0x9a00, 0x1234));
}

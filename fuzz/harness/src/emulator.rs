//! Runs random code under hooks that change the guest. The hooks must see the same events in the
//! interpreter, in both tiers of translated code, and in translations from the store.

use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::rc::Rc;

use arbitrary::{Result, Unstructured};
use tempfile::TempDir;
use x86_dbt::emulator::{
    Action, Emulator, Error, HookId, MemoryEvent, Mode, PAGE_SIZE, Protection, Register, Snapshot,
};
use x86_dbt::jit::TranslationStore;
use x86_dbt::{Registers, State};

use crate::Reached;
use crate::x86::program::{Program, operand};

const GOALS: &[&str] = &[
    "block translated",
    "translation loaded",
    "hook changed the guest",
    "final states compared",
];

/// The code lies among the data that `operand` prefers, so that stores come close to it.
const CODE: u64 = 0x5600;
const RAM_SIZE: u64 = 0x8000;
const INSTRUCTIONS: u64 = 1_500;
const EVENTS_MAX: usize = 1_000;
const REGISTERS: [Register; 11] = {
    use Register::*;
    [Rax, Rcx, Rdx, Rbx, Rsp, Rbp, Rsi, Rdi, R13, Rflags, FsBase]
};

thread_local! {
    static STORE: (TranslationStore, TempDir) = {
        let directory = tempfile::tempdir().expect("a directory");
        (TranslationStore::open(&directory).expect("a store"), directory)
    };
}

/// Runs the guest and the hooks that `data` describes in three ways, and compares them.
pub fn emulator(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, compare)
}

fn compare(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    // The second tier takes a sample whenever a budget ends, and needs few at a low threshold.
    let (threshold, budget) = (u.int_in_range(0..=2)?, u.int_in_range(1..=200)?);
    let case = Rc::new(Case::arbitrary(u)?);
    let mut emulator = case.emulator();
    let start = emulator.snapshot();
    emulator.set_jit_threshold(None);
    let expected = case.run(&mut emulator, INSTRUCTIONS);
    reached.add("hook changed the guest", expected.changes);

    let store = STORE.with(|(store, _)| store.clone());
    let loaded = store.loaded_units();
    emulator.set_store(Some(store.clone()));
    emulator.set_jit_threshold(Some(threshold));
    for budget in [INSTRUCTIONS, budget] {
        emulator.restore(&start).expect("its own snapshot");
        emulator.invalidate_code(..);
        let found = case.run(&mut emulator, budget);
        reached.add("final states compared", expected.assert_same(&found));
        store.flush();
    }
    reached.add("block translated", emulator.jit_counters().units);
    reached.add("translation loaded", store.loaded_units() - loaded);
    Ok(())
}

/// A hook, with the change that it makes at every `period`th event.
#[derive(Clone, Copy)]
struct Hook {
    kind: u8,
    change: u8,
    period: usize,
    /// Selects an instruction or a register.
    index: usize,
    value: u64,
}

struct Case {
    mode: Mode,
    registers: Vec<u64>,
    hooks: Vec<Hook>,
    program: Program,
}

impl Case {
    fn arbitrary(u: &mut Unstructured<'_>) -> Result<Self> {
        let (mode, bits) = *u.choose(&[
            (Mode::Bits64, 64),
            (Mode::Kernel64, 64),
            (Mode::Bits32, 32),
            (Mode::Kernel32, 32),
            (Mode::Real, 16),
        ])?;
        let hooks = (0..u.int_in_range(0..=5)?).map(|_| {
            Ok(Hook {
                kind: u.int_in_range(0..=11)?,
                change: u.int_in_range(0..=13)?,
                period: u.int_in_range(1..=40)?,
                index: u.int_in_range(0..=255)?,
                value: operand(u)?,
            })
        });
        Ok(Self {
            mode,
            hooks: hooks.collect::<Result<_>>()?,
            registers: (0..9).map(|_| operand(u)).collect::<Result<_>>()?,
            program: Program::new(u, bits, CODE)?,
        })
    }

    fn emulator(&self) -> Emulator<'static> {
        let mut emulator = Emulator::with_memory_limit(self.mode, 1 << 20).expect("an emulator");
        emulator.map(0, RAM_SIZE, Protection::all()).expect("RAM");
        (emulator.map_mmio(RAM_SIZE, RAM_SIZE, Protection::WRITE)).expect("MMIO");
        emulator.write(CODE, &self.program.bytes).expect("RAM");
        emulator.set_register(Register::Rip, CODE);
        for (&register, &value) in REGISTERS.iter().zip(&self.registers) {
            emulator.set_register(register, value);
        }
        emulator
    }

    fn instruction(&self, index: usize) -> u64 {
        self.program.starts[index % self.program.starts.len()]
    }

    fn run(self: &Rc<Self>, emulator: &mut Emulator<'_>, budget: u64) -> Outcome {
        let host = Rc::new(Host {
            case: Rc::clone(self),
            events: RefCell::default(),
            hooks: RefCell::default(),
            snapshot: RefCell::default(),
            is_calling: Cell::new(false),
            changes: Cell::new(0),
        });
        let (for_faults, for_exceptions) = (Rc::clone(&host), Rc::clone(&host));
        let fixed = [
            emulator.add_memory_fault_hook(move |it, fault| for_faults.skip(it, &fault)),
            emulator.add_exception_hook(move |it, caught| for_exceptions.skip(it, &caught)),
        ];
        for &hook in &self.hooks {
            host.add(emulator, hook);
        }
        // A REP instruction can take many runs without retiring.
        let is_done = (0..INSTRUCTIONS).any(|_| {
            let left = INSTRUCTIONS.saturating_sub(emulator.instructions());
            _ = emulator.run(budget.min(left));
            left == 0 || host.is_full()
        });
        for id in host.hooks.take().into_iter().chain(fixed) {
            assert!(emulator.remove_hook(id));
        }
        Outcome {
            end: (is_done && !host.is_full()).then(|| emulator.instructions()),
            events: host.events.take(),
            changes: host.changes.get(),
            state: emulator.state(),
            memory: emulator.read_vec(0, RAM_SIZE).expect("RAM"),
        }
    }
}

/// What a hook received, with the instruction count, the registers and XMM0.
type Event = (String, u64, Registers, u128);

/// The state that the hooks of one run share.
struct Host {
    case: Rc<Case>,
    events: RefCell<Vec<Event>>,
    hooks: RefCell<Vec<HookId>>,
    snapshot: RefCell<Option<Snapshot>>,
    is_calling: Cell<bool>,
    changes: Cell<u64>,
}

impl Host {
    fn add(self: &Rc<Self>, emulator: &mut Emulator<'_>, hook: Hook) {
        use MemoryEvent::{AfterRead, AfterWrite, BeforeRead, BeforeWrite};
        let (host, address) = (Rc::clone(self), self.case.instruction(hook.index));
        let around = |first: u64| -> RangeInclusive<u64> {
            match hook.index % 2 {
                0 => 0..=u64::MAX,
                _ => first..=first.saturating_add(hook.index as u64 / 8),
            }
        };
        let (code, data) = (around(address), around(hook.value));
        let id = match hook.kind {
            0 => emulator.add_address_hook(address, move |it| host.react(it, hook, &())),
            1 => emulator.add_block_hook(code, move |it, at| host.react(it, hook, &at)),
            2 | 3 => emulator.add_instruction_hook(code, move |it, at| host.react(it, hook, &at)),
            4 => emulator.add_mmio_hook(.., move |it, access| host.react(it, hook, access)),
            5 => emulator.add_port_hook(.., move |it, access| host.react(it, hook, access)),
            6 => emulator.add_rdtsc_hook(move |it, tsc| host.react(it, hook, tsc)),
            7 => emulator.add_system_call_hook(move |it, _, at| host.react(it, hook, &at)),
            kind => {
                let event = [BeforeRead, AfterRead, BeforeWrite, AfterWrite][usize::from(kind % 4)];
                emulator.add_memory_hook(event, data, move |it, at| host.react(it, hook, &at))
            }
        };
        self.hooks.borrow_mut().push(id);
    }

    fn is_full(&self) -> bool {
        self.events.borrow().len() >= EVENTS_MAX
    }

    fn record(&self, emulator: &Emulator<'_>, event: &dyn Debug) -> Action {
        if self.is_full() {
            return Action::Stop;
        }
        let (count, registers) = (emulator.instructions(), emulator.state().registers);
        let event = (
            format!("{event:x?}"),
            count,
            registers,
            emulator.fpu().xmm(0),
        );
        self.events.borrow_mut().push(event);
        Action::Continue
    }

    /// Continues after an instruction that has failed.
    fn skip(&self, emulator: &mut Emulator<'_>, event: &dyn Debug) -> Action {
        let (action, rip) = (
            self.record(emulator, event),
            emulator.register(Register::Rip),
        );
        let next = self.case.program.starts.partition_point(|&at| at <= rip);
        emulator.set_register(Register::Rip, self.case.instruction(next));
        action
    }

    fn react(
        self: &Rc<Self>,
        emulator: &mut Emulator<'_>,
        hook: Hook,
        event: &dyn Debug,
    ) -> Action {
        let (action, count) = (self.record(emulator, event), self.events.borrow().len());
        if self.is_full() || !count.is_multiple_of(hook.period) {
            return action;
        }
        let code = self.case.instruction(hook.index + count);
        let page = hook.value % RAM_SIZE / PAGE_SIZE * PAGE_SIZE;
        match hook.change {
            0 => return Action::Stop,
            1 | 2 => emulator.set_register(REGISTERS[count % REGISTERS.len()], hook.value),
            3 => emulator.set_register(Register::Rip, code),
            4 => _ = emulator.write(hook.value, &count.to_le_bytes()),
            5 => _ = emulator.write(code + 1, &count.to_le_bytes()[..1]),
            6 if !self.is_calling.replace(true) => {
                _ = emulator.call(code, &[], 60);
                self.is_calling.set(false);
            }
            7 => match self.snapshot.take() {
                Some(snapshot) => assert!(matches!(
                    emulator.restore(&snapshot),
                    Ok(()) | Err(Error::PartialInstruction)
                )),
                None => _ = self.snapshot.replace(Some(emulator.snapshot())),
            },
            8 => {
                let protection = Protection::from_bits_truncate(count.to_le_bytes()[0]);
                let bytes = emulator.read_vec(page, PAGE_SIZE).expect("RAM");
                emulator.unmap(page, PAGE_SIZE).expect("a page");
                emulator.map(page, PAGE_SIZE, protection).expect("a page");
                emulator.write(page, &bytes).expect("RAM");
            }
            9 => {
                let oldest = self.hooks.borrow_mut().remove(0);
                assert!(emulator.remove_hook(oldest));
                self.add(emulator, self.case.hooks[count % self.case.hooks.len()]);
            }
            10 => emulator.fpu_mut().set_xmm(0, hook.value.into()),
            _ => return action,
        }
        self.changes.set(self.changes.get() + 1);
        action
    }
}

struct Outcome {
    events: Vec<Event>,
    changes: u64,
    /// The number of instructions, unless another limit was reached first.
    end: Option<u64>,
    state: State,
    memory: Vec<u8>,
}

impl Outcome {
    /// Nested calls and snapshots change the instruction count, so that two runs can end at
    /// different points. Returns whether they ended at the same one.
    fn assert_same(&self, other: &Self) -> bool {
        for (number, (expected, found)) in self.events.iter().zip(&other.events).enumerate() {
            let before = &self.events[number.saturating_sub(3)..number];
            assert!(
                expected == found,
                "{found:x?}\nis not\n{expected:x?}\nafter\n{before:x?}"
            );
        }
        let is_comparable = self.end.is_some()
            && self.end == other.end
            && (self.changes + other.changes == 0 || self.events.len() == other.events.len());
        if is_comparable {
            assert_eq!(self.events.len(), other.events.len());
            assert_eq!(self.state, other.state);
            assert!(self.memory == other.memory, "memory differs");
        }
        is_comparable
    }
}

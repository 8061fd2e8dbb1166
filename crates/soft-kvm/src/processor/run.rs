//! `KVM_RUN`: the VMM's thread runs the processor itself, until the guest needs the VMM.

use std::ffi::c_int;
use std::thread;

use kvm_bindings::*;
use parking_lot::MutexGuard;
use x86_dbt::{Cpu, Exit, grow_thread_heap};

use super::Processor;
use super::debug::next_address;
use super::msrs::TSC_OFFSET;
use crate::Answer;
use crate::chips::Chips;
use crate::clock::now;
use crate::delay;
use crate::machine::Guest;
use crate::native::is_confined;
use crate::pending::Asked;
use crate::platform::Around;
use crate::run_page::{Common, DeviceAccess, Kind};
use crate::seat::Phase;
use crate::signals;

/// PAUSEs in a row after which a processor lets other threads run: one that it waits for may have
/// no core.
const PATIENCE: u32 = 20;
/// The longest sleep without a look at the clock, in nanoseconds.
const NAP: u64 = 1_000_000_000;

/// A call of `KVM_RUN`.
#[derive(Debug, Default)]
struct Call {
    /// The processor has executed something since the call began.
    has_run: bool,
    /// A signal has reached the thread.
    is_interrupted: bool,
    /// PAUSEs in a row.
    pauses: u32,
}

impl Processor {
    /// `KVM_RUN`.
    pub(super) fn run(&self) -> Answer {
        let mut guest = self.seat.guest();
        self.take_answer(&mut guest);
        self.mark_code(&guest);
        let first;
        let kicker = if guest.has_run {
            self.kicker.get_or_init(|| guest.cpu.kicker())
        } else {
            first = guest.cpu.kicker();
            &first
        };
        let signals = signals::count();
        let mut call = Call::default();
        signals::disturbing(self.page.bed(), kicker, || {
            loop {
                call.is_interrupted |= signals::count() != signals;
                if let Some(answer) = self.turn(&mut guest, &mut call)? {
                    return answer;
                }
                // Other threads of the VMM may read or change the processor now.
                MutexGuard::bump(&mut guest);
            }
        })
    }

    /// Whether the VMM wants the call to end: by `immediate_exit`, or by a signal.
    fn wants_exit(&self, call: &Call) -> bool {
        self.page.wants_exit() || call.is_interrupted
    }

    /// Runs the processor for a while, or sleeps while it is halted. Answers if its VMM has to know
    /// something.
    fn turn(
        &self,
        guest: &mut MutexGuard<'_, Guest>,
        call: &mut Call,
    ) -> Result<Option<Answer>, c_int> {
        if guest.is_outdated(self.machine.version()) {
            guest.arrange(&mut self.machine.lock())?;
        }
        if let Some(answer) = self.leave(guest, call) {
            return Ok(Some(answer));
        }
        self.seat.enter(Phase::Runs);
        self.seat.looks();
        let is_started = self.is_started(guest);
        if let Some(stop) = guest.debug.at_breakpoint(&guest.cpu) {
            self.seat.enter(Phase::Away);
            self.tell(guest, KVM_EXIT_DEBUG);
            self.page.tell_debug(&stop);
            return Ok(Some(Ok(0)));
        }
        let wants_exit = self.wants_exit(call);
        let exit = is_started.then(|| self.enter(guest, wants_exit));
        self.seat.enter(Phase::Away);
        let (ticks, has_paused) = (guest.cpu.ticks(), guest.cpu.has_paused());
        let is_delay = guest.pending.delay.end_run(ticks, has_paused);
        call.has_run |= !(is_started && self.wants_exit(call));
        let is_idle = match exit {
            None => true,
            Some(exit) => match self.look_at(guest, exit) {
                Next::Answer => return Ok(Some(Ok(0))),
                Next::Run => false,
                Next::Sleep => true,
            },
        };
        if let Some(answer) = self.leave(guest, call) {
            return Ok(Some(answer));
        }
        if is_idle {
            self.sleep(guest, NAP);
        } else if is_delay {
            self.sleep(guest, delay::STEP);
        } else if has_paused && guest.cpu.ram().is_parallel() {
            call.pauses += 1;
            if call.pauses > PATIENCE {
                MutexGuard::unlocked(guest, thread::yield_now);
            }
        } else {
            call.pauses = 0;
        }
        Ok(None)
    }

    /// Ends the call if the VMM has something to do: a device's access, or a signal.
    fn leave(&self, guest: &mut Guest, call: &Call) -> Option<Answer> {
        if let Some(access) = guest.pending.exits.pop_front() {
            if is_fetch(&guest.cpu, &access) {
                guest.pending.forget();
                self.tell(guest, KVM_EXIT_INTERNAL_ERROR);
                self.page.tell_no_code();
                return Some(Ok(0));
            }
            let reason = match access.kind {
                Kind::Port => KVM_EXIT_IO,
                Kind::Memory => KVM_EXIT_MMIO,
            };
            self.tell(guest, reason);
            self.page.tell_access(&access);
            guest.pending.has_written = access.is_write;
            guest.pending.asked = (!access.is_write).then_some(Asked::Device(access));
            return Some(Ok(0));
        }
        if let Some(question) = guest.pending.msrs.question.take() {
            let reason = match question.written {
                None => KVM_EXIT_X86_RDMSR,
                Some(_) => KVM_EXIT_X86_WRMSR,
            };
            self.tell(guest, reason);
            self.page.tell_msr(&question);
            guest.pending.asked = Some(Asked::Msr);
            return Some(Ok(0));
        }
        // An instruction that a device has answered is completed first.
        if guest.pending.is_answered() || !self.wants_exit(call) {
            return None;
        }
        let before = self.page.reason();
        self.tell(guest, if call.has_run { KVM_EXIT_INTR } else { before });
        Some(Err(libc::EINTR))
    }

    /// Whether the processor runs; others wait for the message that starts them.
    pub(super) fn is_started(&self, guest: &mut Guest) -> bool {
        let Ok(mut chips) = self.machine.chips() else {
            return true;
        };
        let id = self.index();
        chips.advance(id);
        if chips.lapics[id].take_init() {
            chips.nmis.forget(id);
            guest.cpu.init();
            guest.mp_state = match id {
                0 => KVM_MP_STATE_RUNNABLE,
                _ => KVM_MP_STATE_INIT_RECEIVED,
            };
        }
        let waits = matches!(
            guest.mp_state,
            KVM_MP_STATE_UNINITIALIZED | KVM_MP_STATE_INIT_RECEIVED
        );
        // A processor that runs ignores it: systems send two.
        let start_up = chips.lapics[id].take_start_up();
        if !waits {
            return true;
        }
        let Some(vector) = start_up else {
            return false;
        };
        guest.cpu.init();
        guest.cpu.start_up(vector);
        guest.mp_state = KVM_MP_STATE_RUNNABLE;
        true
    }

    /// Runs the guest for a while.
    fn enter(&self, guest: &mut Guest, wants_exit: bool) -> Exit {
        let chips = self.machine.shared_chips();
        let deadline = chips.and_then(|chips| chips.lock().deadline(self.index()));
        let has_others = guest.cpu.ram().is_parallel();
        // The first request drops all translations, so the first run makes it.
        let sees_pauses = has_others || !guest.has_run || guest.pending.delay.is_possible();
        guest.cpu.set_pause_exit(sees_pauses);
        // An instruction that waits for its answer comes before an injected exception.
        let is_answered = guest.pending.is_answered();
        let length = match wants_exit || is_answered && guest.pending.exception.is_some() {
            true => 1,
            false => guest.pending.budget(deadline, guest.cpu.ticks()),
        };
        if !std::mem::take(&mut guest.pending.has_written) {
            guest.cpu.expect_outside_writes();
        }
        if !std::mem::replace(&mut guest.has_run, true) && !is_confined() {
            grow_thread_heap();
        }
        guest.pending.wants_window = self.page.wants_window();
        guest.pending.begin(guest.cpu.ticks(), length);
        let Guest {
            cpu,
            pending,
            debug,
            native,
            ..
        } = guest;
        let mut around = Around {
            own: pending,
            chips,
            id: self.index(),
        };
        if !is_answered && let Some(exception) = around.own.exception.take() {
            let error = exception.error.map(|error| error as u16);
            cpu.inject_exception(&mut around, exception.vector, error);
        }
        if debug.steps {
            cpu.step(&mut around).unwrap_or(Exit::Deadline)
        } else {
            let memory = || self.machine.lock().slots.in_files();
            native.run(cpu, &mut around, length, memory)
        }
    }

    /// Ends a run, with the exit that the VMM must handle, if there is one.
    fn look_at(&self, guest: &mut Guest, exit: Exit) -> Next {
        let clocks = std::mem::take(&mut guest.pending.clocks);
        if !clocks.is_empty() {
            let offset = guest.cpu.state().msrs[TSC_OFFSET];
            self.machine.lock().write_clocks(&clocks, offset);
        }
        if let Some(vector) = guest.pending.ended.take() {
            self.tell(guest, KVM_EXIT_IOAPIC_EOI);
            self.page.tell_end_of_interrupt(vector);
            return Next::Answer;
        }
        if guest.pending.has_exit() {
            return Next::Run;
        }
        let stop = guest.debug.take_exit(&mut guest.cpu);
        let steps = guest.debug.steps && exit == Exit::Deadline && !guest.pending.is_answered();
        if let Some(stop) = stop.or_else(|| steps.then(|| guest.debug.stepped(&guest.cpu))) {
            self.tell(guest, KVM_EXIT_DEBUG);
            self.page.tell_debug(&stop);
            return Next::Answer;
        }
        let reason = match exit {
            _ if guest.pending.has_window => KVM_EXIT_IRQ_WINDOW_OPEN,
            Exit::Shutdown => KVM_EXIT_SHUTDOWN,
            Exit::Halt if let Ok(mut chips) = self.machine.chips() => {
                if chips.take_kick(self.index()) {
                    guest.cpu.wake();
                    return Next::Run;
                }
                return Next::Sleep;
            }
            Exit::Halt => {
                guest.cpu.wake();
                KVM_EXIT_HLT
            }
            Exit::Deadline => return Next::Run,
        };
        self.tell(guest, reason);
        Next::Answer
    }

    /// Sleeps until there is an event or a signal, for `longest` nanoseconds at most.
    fn sleep(&self, guest: &mut MutexGuard<'_, Guest>, longest: u64) {
        const INTERRUPTS: u64 = 1 << 9;
        let bed = self.page.bed();
        self.seat.enter(Phase::Sleeps);
        let Some(seen) = bed.look() else {
            return self.seat.enter(Phase::Away);
        };
        self.seat.looks();
        let takes_interrupts = guest.cpu.registers().rflags & INTERRUPTS != 0;
        let rest = |mut chips: MutexGuard<'_, Chips>| {
            let due = match chips.has_event(self.index(), takes_interrupts) {
                true => Some(0),
                false => chips.deadline(self.index()),
            };
            due.map_or(longest, |due| due.saturating_sub(now()).min(longest))
        };
        let time = self.machine.chips().map_or(longest, rest);
        if time > 0 && !guest.pending.nmi {
            MutexGuard::unlocked(guest, || bed.sleep(seen, time));
        }
        self.seat.enter(Phase::Away);
    }

    /// Gives the instruction that waits what the VMM has answered.
    fn take_answer(&self, guest: &mut Guest) {
        let now = guest.cpu.ticks();
        match guest.pending.asked.take() {
            None => {}
            Some(Asked::Msr) => guest.pending.answer_msr(now, self.page.msr_answer()),
            Some(Asked::Device(access)) => match access.string {
                None => guest.pending.answer(now, self.page.answer(access.kind)),
                Some(string) => {
                    let data = self.page.string_answer(string.len());
                    guest.pending.answer_string(now, data);
                }
            },
        }
    }

    /// Notes the page that a guest without paging begins on as written, as KVM does.
    fn mark_code(&self, guest: &Guest) {
        const CR0_PG: u64 = 1 << 31;
        // Processors that run at the same time should not meet at the machine's lock.
        if !guest.is_logged && !guest.is_outdated(self.machine.version()) {
            return;
        }
        let mut machine = self.machine.lock();
        if machine.slots.are_logged() {
            let cpu = guest.cpu.state();
            if cpu.cr0 & CR0_PG == 0 {
                machine.slots.mark(next_address(&cpu));
            }
        }
    }

    /// Writes to `kvm_run` what each exit has.
    fn tell(&self, guest: &mut Guest, reason: u32) {
        const INTERRUPTS: u64 = 1 << 9;
        if let Ok(chips) = self.machine.chips() {
            guest.pending.priority = chips.lapics[self.index()].task_priority();
        }
        let common = Common {
            takes_interrupts: guest.cpu.registers().rflags & INTERRUPTS != 0,
            is_ready: guest.pending.interrupt.is_none(),
            priority: guest.pending.priority,
            apic_base: guest.pending.apic_base,
        };
        self.page.leave(reason, common);
    }
}

/// What the thread does after a run.
enum Next {
    /// It returns to its VMM.
    Answer,
    Run,
    /// The processor is halted.
    Sleep,
}

/// Whether a device was read for the next instruction itself, which KVM does not execute from
/// there. Code is read by eight bytes.
fn is_fetch(cpu: &Cpu, access: &DeviceAccess) -> bool {
    const CR0_PG: u64 = 1 << 31;
    if access.is_write || access.kind != Kind::Memory || access.length != 8 {
        return false;
    }
    let state = cpu.state();
    let linear = next_address(&state);
    let physical = match state.cr0 & CR0_PG {
        0 => Some(linear),
        _ => cpu.physical_address(linear),
    };
    physical.is_some_and(|at| (access.address..access.address + 8).contains(&at))
}

/// In `State::segments`.
pub(super) const CS: usize = 1;

#[cfg(test)]
mod tests;

//! `KVM_RUN`: the VMM's thread runs the processor itself, until the guest needs the VMM.

use std::ffi::c_int;
use std::thread;

use kvm_bindings::*;
use parking_lot::MutexGuard;
use x86_dbt::{Exit, grow_thread_heap};

use super::Processor;
use super::exits::RFLAGS_IF;
use super::registers::CR0_PG;
use crate::Answer;
use crate::devices::irqchip::Chips;
use crate::sys::clock::now;
use crate::sys::seccomp::is_confined;
use crate::sys::signals::{self, Blocked};
use crate::vm::debug::next_address;
use crate::vm::delay_loop;
use crate::vm::vcpu::Guest;
use crate::vm::vcpu_handle::Phase;

/// PAUSEs in a row after which a processor lets other threads run: one that it waits for may have
/// no core.
const PATIENCE: u32 = 20;
/// The longest sleep without a look at the clock, in nanoseconds.
const NAP: u64 = 1_000_000_000;
/// The same under `KVM_SET_SIGNAL_MASK`, whose signals are polled.
const SIGNAL_POLL: u64 = 2_000_000;

/// A call of `KVM_RUN`.
#[derive(Debug, Default)]
struct Call {
    /// The processor has executed something since the call began.
    has_run: bool,
    /// A signal has reached the thread.
    is_interrupted: bool,
    /// The signals that the thread had handled before the call.
    signals: u32,
    /// PAUSEs in a row.
    pauses: u32,
}

impl Processor {
    /// `KVM_RUN`.
    pub(super) fn run(&self, guest: &mut MutexGuard<'_, Guest>) -> Answer {
        let signals = signals::count();
        self.load_from_run_page(guest)?;
        self.take_answer(guest);
        self.mark_code(guest);
        let blocked = guest.signal_mask.map(Blocked::new);
        let first;
        let kicker = if guest.has_run {
            self.kicker.get_or_init(|| guest.cpu.kicker())
        } else {
            first = guest.cpu.kicker();
            &first
        };
        let mut call = Call {
            signals,
            ..Call::default()
        };
        signals::disturbing(self.page.bed(), kicker, || {
            loop {
                call.is_interrupted |= signals::count() != signals
                    || blocked.as_ref().is_some_and(Blocked::has_unmasked_signal);
                if let Some(answer) = self.turn(guest, &mut call)? {
                    return answer;
                }
                // Other threads of the VMM may read or change the processor now.
                MutexGuard::bump(guest);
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
        self.refresh(guest)?;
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
            self.sleep(guest, call, guest.signal_mask.map_or(NAP, |_| SIGNAL_POLL));
        } else if is_delay {
            self.sleep(guest, call, delay::STEP);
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
        if let Some(answer) = self.report_exit(guest) {
            return Some(answer);
        }
        // An instruction that a device has answered is completed first.
        if guest.pending.is_answered() || !self.wants_exit(call) {
            return None;
        }
        let before = self.page.reason();
        self.tell(
            guest,
            if call.has_run || call.is_interrupted {
                KVM_EXIT_INTR
            } else {
                before
            },
        );
        Some(Err(libc::EINTR))
    }

    /// Runs the guest for a while.
    fn enter(&self, guest: &mut Guest, wants_exit: bool) -> Exit {
        self.update_clocks(guest);
        let chips = self.machine.shared_chips();
        let deadline = chips.and_then(|chips| chips.lock().deadline(self.index()));
        let has_others = guest.cpu.ram().is_parallel();
        // The first request drops all translations, so the first run makes it.
        let sees_pauses = has_others || !guest.has_run || guest.pending.delay.is_possible();
        guest.cpu.set_pause_exit(sees_pauses);
        // An instruction that waits for its answer comes before an injected event.
        let is_answered = guest.pending.is_answered();
        let length = match wants_exit || is_answered && guest.pending.has_injection() {
            true => 1,
            false => guest.pending.budget(deadline, guest.cpu.ticks()),
        };
        guest.cpu.expect_outside_writes();
        if !std::mem::replace(&mut guest.has_run, true) && !is_confined() {
            grow_thread_heap();
        }
        guest.pending.wants_window = self.page.wants_window();
        guest.pending.begin(guest.cpu.ticks(), length);
        if !is_answered && guest.pending.has_injection() {
            self.inject(guest);
        }
        let (cpu, mut around) = (&mut guest.cpu, self.around(&mut guest.pending));
        if guest.debug.steps {
            cpu.step(&mut around).unwrap_or(Exit::Deadline)
        } else {
            let memory = || self.machine.lock().slots.in_files();
            guest.native.run(cpu, &mut around, length, memory)
        }
    }

    /// Ends a run, with the exit that the VMM must handle, if there is one.
    fn look_at(&self, guest: &mut Guest, exit: Exit) -> Next {
        self.update_clocks(guest);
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
            Exit::Shutdown => {
                guest.cpu.clear_shutdown();
                KVM_EXIT_SHUTDOWN
            }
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
    fn sleep(&self, guest: &mut MutexGuard<'_, Guest>, call: &Call, longest: u64) {
        let bed = self.page.bed();
        self.seat.enter(Phase::Sleeps);
        // A signal that comes after this check changes the word.
        let Some(seen) = bed.look().filter(|_| signals::count() == call.signals) else {
            return self.seat.enter(Phase::Away);
        };
        self.seat.looks();
        let takes_events =
            guest.mp_state == KVM_MP_STATE_RUNNABLE && !guest.pending.blocks_interrupts;
        let takes_interrupts = takes_events && guest.cpu.registers().rflags & RFLAGS_IF != 0;
        let takes_nmis = takes_events && !guest.cpu.interruptibility().nmi_blocked;
        if !takes_nmis {
            // In the local APIC they would keep the thread awake.
            self.collect_nmis(guest);
        }
        let rest = |mut chips: MutexGuard<'_, Chips>| {
            let due = match chips.has_event(self.index(), takes_interrupts) {
                true => Some(0),
                false => chips.deadline(self.index()),
            };
            due.map_or(longest, |due| due.saturating_sub(now()).min(longest))
        };
        let time = self.machine.chips().map_or(longest, rest);
        if time > 0 && !(takes_nmis && guest.pending.nmis > 0) {
            MutexGuard::unlocked(guest, || bed.sleep(seen, time));
        }
        self.seat.enter(Phase::Away);
    }

    /// Notes the page that a guest without paging begins on as written, as KVM does.
    fn mark_code(&self, guest: &Guest) {
        if guest.is_logged {
            let cpu = guest.cpu.state();
            if cpu.cr0 & CR0_PG == 0 {
                self.machine.lock().slots.mark(next_address(&cpu));
            }
        }
    }

    /// Brings kvmclock and the steal time up to date.
    fn update_clocks(&self, guest: &mut Guest) {
        let (paravirt, ticks) = (&mut guest.pending.emulated.paravirt, guest.cpu.ticks());
        if paravirt.is_due(ticks) {
            let machine = &mut *self.machine.lock();
            paravirt.update(
                &mut machine.slots,
                machine.clock,
                guest.cpu.tsc_offset(),
                ticks,
            );
            self.update_deadline_timer(guest);
        }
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

#[cfg(test)]
mod tests;

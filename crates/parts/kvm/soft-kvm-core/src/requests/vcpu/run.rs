//! `KVM_RUN`: the calling thread executes the vCPU until an exit needs the VMM.

use std::ffi::c_int;
use std::thread;

use kvm_bindings::*;
use parking_lot::MutexGuard;
use x86_dbt::debug::StopReason;
use x86_dbt::vmm::grow_thread_heap;
use x86_dbt::{Cpu, ExitReason};

use super::VcpuFile;
use super::exits::RFLAGS_IF;
use super::registers::CR0_PG;
use crate::IoctlResult;
use crate::devices::irqchip::Irqchip;
use crate::sys::clock::now;
use crate::sys::seccomp::has_seccomp;
use crate::sys::signals::{self, BlockedSignals};
use crate::vm::debug::next_address;
use crate::vm::delay_loop;
use crate::vm::vcpu::Vcpu;
use crate::vm::vcpu_handle::ThreadPhase;

/// The number of consecutive PAUSE exits after which the thread yields, since the guest may be
/// spinning on a preempted vCPU.
const PAUSES_BEFORE_YIELD: u32 = 20;
/// The longest sleep of a halted vCPU.
const SLEEP_MAX_NS: u64 = 1_000_000_000;
/// The longest sleep in nanoseconds with `KVM_SET_SIGNAL_MASK`, whose signals are polled.
const SIGNAL_POLL: u64 = 2_000_000;

/// The state of one `KVM_RUN` call.
struct RunCall<'a> {
    /// The vCPU has executed guest code during this call.
    has_run: bool,
    /// A signal has reached the thread, or the call was cancelled.
    is_interrupted: bool,
    /// The vCPU was halted, or waited for a start-up IPI, in the last iteration.
    is_idle: bool,
    /// Returns whether the thread has handled a signal or the call was cancelled.
    must_end: &'a dyn Fn() -> bool,
    /// Consecutive PAUSE exits.
    pauses: u32,
}

impl VcpuFile {
    /// `KVM_RUN`.
    pub(super) fn run(
        &self,
        vcpu: &mut MutexGuard<'_, Vcpu>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> IoctlResult {
        let signals = signals::count();
        self.load_from_run_page(vcpu)?;
        self.complete_exit(vcpu);
        self.mark_code_page_dirty(vcpu);
        let blocked = vcpu.signal_mask.map(BlockedSignals::new);
        let first;
        let kicker = if vcpu.has_run {
            self.kicker.get_or_init(|| vcpu.cpu.kicker())
        } else {
            first = vcpu.cpu.kicker();
            &first
        };
        let mut call = RunCall {
            has_run: false,
            is_interrupted: false,
            is_idle: false,
            must_end: &|| signals::count() != signals || is_cancelled(),
            pauses: 0,
        };
        signals::with_signal_kick(self.page.futex(), kicker, || {
            loop {
                call.is_interrupted |= (call.must_end)()
                    || blocked
                        .as_ref()
                        .is_some_and(BlockedSignals::has_unmasked_signal);
                if let Some(result) = self.run_iteration(vcpu, &mut call)? {
                    return result;
                }
                self.handle.serve_waiters(vcpu);
            }
        })
    }

    /// Whether the VMM wants the call to end: by `immediate_exit`, or by a signal.
    fn wants_exit(&self, call: &RunCall) -> bool {
        self.page.wants_exit() || call.is_interrupted
    }

    /// Runs the vCPU for one time slice, or sleeps if it is halted. Returns `Some` if `KVM_RUN`
    /// must return.
    fn run_iteration(
        &self,
        vcpu: &mut MutexGuard<'_, Vcpu>,
        call: &mut RunCall,
    ) -> Result<Option<IoctlResult>, c_int> {
        self.sync_if_outdated(vcpu)?;
        if has_seccomp() {
            // Disable the translation store, because the seccomp filter may forbid its system
            // calls.
            vcpu.cpu.jit_mut().set_store(None);
        }
        if let Some(result) = self.try_return(vcpu, call) {
            return Ok(Some(result));
        }
        self.handle.set_phase(ThreadPhase::Running);
        self.handle.begin_event_check();
        let is_started = self.is_started(vcpu);
        if let Some(stop) = vcpu.debug.at_breakpoint(&vcpu.cpu) {
            self.handle.set_phase(ThreadPhase::OutsideGuest);
            self.write_exit(vcpu, KVM_EXIT_DEBUG);
            self.page.set_debug_exit(&stop);
            return Ok(Some(Ok(0)));
        }
        let wants_exit = self.wants_exit(call);
        let exit =
            is_started.then(|| Exits::collect(self.enter_guest(vcpu, wants_exit), &mut vcpu.cpu));
        self.handle.set_phase(ThreadPhase::OutsideGuest);
        let (ticks, has_paused) = (
            vcpu.cpu.ticks(),
            exit.is_some_and(|exits| exits.last == ExitReason::Pause),
        );
        let is_delay = vcpu.context.delay_loop.end_run(ticks, has_paused);
        call.has_run |= !(is_started && self.wants_exit(call));
        call.is_idle = match exit {
            None => true,
            Some(exit) => match self.handle_exit(vcpu, exit) {
                NextAction::Return => return Ok(Some(Ok(0))),
                NextAction::Run => false,
                NextAction::Sleep => true,
            },
        };
        if let Some(result) = self.try_return(vcpu, call) {
            return Ok(Some(result));
        }
        if call.is_idle {
            self.sleep(
                vcpu,
                call,
                vcpu.signal_mask.map_or(SLEEP_MAX_NS, |_| SIGNAL_POLL),
            );
        } else if is_delay {
            self.sleep(vcpu, call, delay_loop::STEP);
        } else if has_paused && vcpu.cpu.ram().is_parallel() {
            call.pauses += 1;
            if call.pauses > PAUSES_BEFORE_YIELD {
                MutexGuard::unlocked(vcpu, thread::yield_now);
            }
        } else {
            call.pauses = 0;
        }
        Ok(None)
    }

    /// The result of `KVM_RUN`, if a queued exit, a signal or `immediate_exit` makes it return.
    fn try_return(&self, vcpu: &mut Vcpu, call: &RunCall) -> Option<IoctlResult> {
        if let Err(errno) = vcpu.context.smm_probe.check(&vcpu.cpu) {
            return Some(Err(errno));
        }
        if let Some(result) = self.report_exit(vcpu) {
            return Some(result);
        }
        // First complete an instruction for which the VMM has supplied data, if the vCPU can run.
        if vcpu.context.has_response() && !call.is_idle || !self.wants_exit(call) {
            return None;
        }
        let before = self.page.exit_reason();
        self.write_exit(
            vcpu,
            if call.has_run || call.is_interrupted {
                KVM_EXIT_INTR
            } else {
                before
            },
        );
        Some(Err(libc::EINTR))
    }

    /// Executes guest code for one time slice.
    fn enter_guest(&self, vcpu: &mut Vcpu, wants_exit: bool) -> ExitReason {
        self.update_clocks(vcpu);
        let irqchip = self.vm.shared_irqchip();
        let deadline = irqchip.and_then(|irqchip| irqchip.lock().deadline(self.index()));
        let has_others = vcpu.cpu.ram().is_parallel();
        // Always enable PAUSE exits in the first run. Enabling them for the first time flushes the
        // code cache, which is cheapest then.
        let sees_pauses =
            has_others || !vcpu.has_run || vcpu.context.delay_loop.may_be_in_delay_loop();
        vcpu.cpu.vmm_mut().set_pause_exit(sees_pauses);
        // A restarted instruction must complete before an injected event is delivered.
        let has_response = vcpu.context.has_response();
        let length = match wants_exit || has_response && vcpu.context.has_injection() {
            true => 1,
            false => vcpu.context.instruction_budget(deadline, vcpu.cpu.ticks()),
        };
        vcpu.cpu.mmu_mut().revalidate_code();
        if !std::mem::replace(&mut vcpu.has_run, true) && !has_seccomp() {
            grow_thread_heap();
        }
        vcpu.context.wants_window = self.page.wants_window();
        vcpu.context.begin(vcpu.cpu.ticks(), length);
        if !has_response && vcpu.context.has_injection() {
            self.inject(vcpu);
        }
        let (cpu, mut platform) = (&mut vcpu.cpu, self.platform(&mut vcpu.context));
        if vcpu.debug.steps {
            cpu.debug_mut()
                .step(&mut platform)
                .unwrap_or(ExitReason::Deadline)
        } else {
            let memory = || self.vm.lock().slots.file_backed_memory();
            vcpu.native.run(cpu, &mut platform, length, memory)
        }
    }

    /// Handles the end of a run, and fills in `kvm_run` if the VMM is needed.
    fn handle_exit(&self, vcpu: &mut Vcpu, exits: Exits) -> NextAction {
        self.update_clocks(vcpu);
        if let Some(vector) = vcpu.context.eoi_vector.take() {
            self.write_exit(vcpu, KVM_EXIT_IOAPIC_EOI);
            self.page.set_eoi_exit(vector);
            return NextAction::Return;
        }
        if vcpu.context.has_exit() {
            return NextAction::Run;
        }
        let stop = exits
            .debug
            .and_then(|reason| vcpu.debug.exit_for(&vcpu.cpu, reason));
        let steps = vcpu.debug.steps && exits.last.is_runnable() && !vcpu.context.has_response();
        if let Some(stop) = stop.or_else(|| steps.then(|| vcpu.debug.single_step_exit(&vcpu.cpu))) {
            self.write_exit(vcpu, KVM_EXIT_DEBUG);
            self.page.set_debug_exit(&stop);
            return NextAction::Return;
        }
        let reason = match exits.last {
            _ if vcpu.context.has_window => KVM_EXIT_IRQ_WINDOW_OPEN,
            ExitReason::Shutdown => {
                vcpu.cpu.vmm_mut().clear_shutdown();
                KVM_EXIT_SHUTDOWN
            }
            ExitReason::Halt => {
                if let Ok(mut irqchip) = self.vm.irqchip() {
                    if irqchip.take_kick(self.index()) {
                        vcpu.cpu.vmm_mut().wake();
                        return NextAction::Run;
                    }
                    return NextAction::Sleep;
                }
                vcpu.cpu.vmm_mut().wake();
                KVM_EXIT_HLT
            }
            _ => return NextAction::Run,
        };
        self.write_exit(vcpu, reason);
        NextAction::Return
    }

    /// Sleeps until there is an event or a signal, for `longest` nanoseconds at most.
    fn sleep(&self, vcpu: &mut MutexGuard<'_, Vcpu>, call: &RunCall, longest: u64) {
        let futex = self.page.futex();
        self.handle.set_phase(ThreadPhase::Sleeping);
        // A signal after this check changes the futex word, so the wait returns immediately.
        let Some(seen) = futex.prepare_wait().filter(|_| !(call.must_end)()) else {
            return self.handle.set_phase(ThreadPhase::OutsideGuest);
        };
        self.handle.begin_event_check();
        let takes_events =
            vcpu.mp_state == KVM_MP_STATE_RUNNABLE && !vcpu.context.blocks_interrupts;
        let takes_interrupts = takes_events && vcpu.cpu.registers().rflags & RFLAGS_IF != 0;
        let takes_nmis = takes_events && !vcpu.cpu.vmm().interruptibility().nmi_blocked;
        if !takes_nmis {
            // Move blocked NMIs out of the local APIC, where they would keep the thread from
            // sleeping.
            self.collect_nmis(vcpu);
        }
        let sleep_time = |mut irqchip: MutexGuard<'_, Irqchip>| {
            let due = match irqchip.has_event(self.index(), takes_interrupts) {
                true => Some(0),
                false => irqchip.deadline(self.index()),
            };
            due.map_or(longest, |due| due.saturating_sub(now()).min(longest))
        };
        let time = self.vm.irqchip().map_or(longest, sleep_time);
        if time > 0 && !(takes_nmis && vcpu.context.nmis > 0) {
            MutexGuard::unlocked(vcpu, || futex.sleep(seen, time));
        }
        self.handle.set_phase(ThreadPhase::OutsideGuest);
    }

    /// Without paging, marks the page of the next instruction dirty, as KVM does.
    fn mark_code_page_dirty(&self, vcpu: &Vcpu) {
        if vcpu.is_logged {
            let cpu = vcpu.cpu.state();
            if cpu.cr0 & CR0_PG == 0 {
                self.vm.lock().slots.mark_dirty(next_address(&cpu));
            }
        }
    }

    /// Brings kvmclock and the steal time up to date.
    fn update_clocks(&self, vcpu: &mut Vcpu) {
        let (paravirt, ticks) = (&mut vcpu.context.emulated.paravirt, vcpu.cpu.ticks());
        if paravirt.is_due(ticks) {
            let vm = &mut *self.vm.lock();
            paravirt.update(
                &mut vm.slots,
                vm.clock,
                (vcpu.context.tsc_rate, vcpu.cpu.vmm().tsc_offset()),
                ticks,
            );
            self.update_deadline_timer(vcpu);
        }
    }
}

/// The exits of one run.
#[derive(Clone, Copy)]
struct Exits {
    /// The first debug event. Later ones are dropped, because KVM reports only one `KVM_EXIT_DEBUG`
    /// per instruction.
    debug: Option<StopReason>,
    /// The reason why the run ended: `Pause`, `Halt`, `Shutdown`, or `Deadline` in all other cases.
    last: ExitReason,
}

impl Exits {
    fn collect(first: ExitReason, cpu: &mut Cpu) -> Self {
        let (last, _) = cpu.vmm_mut().defer_debug_exits(first);
        let debug = match cpu.pending_exits().reduce(|first, _| first) {
            Some(ExitReason::Debug(reason)) => Some(reason),
            _ => None,
        };
        Self { debug, last }
    }
}

/// The vCPU thread's next step after a run.
enum NextAction {
    /// Return from `KVM_RUN`.
    Return,
    Run,
    /// The vCPU is halted.
    Sleep,
}

#[cfg(test)]
mod tests;

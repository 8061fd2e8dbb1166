//! Implements the `gdbstub` target traits.

use gdbstub::common::{Signal, Tid};
use gdbstub::target::ext::base::BaseOps;
use gdbstub::target::ext::base::multithread::{
    MultiThreadBase, MultiThreadResume, MultiThreadResumeOps, MultiThreadSchedulerLocking,
    MultiThreadSchedulerLockingOps, MultiThreadSingleStep, MultiThreadSingleStepOps,
};
use gdbstub::target::ext::base::reverse_exec::{
    ReverseCont, ReverseContOps, ReverseStep, ReverseStepOps,
};
use gdbstub::target::ext::breakpoints::{
    Breakpoints, BreakpointsOps, HwBreakpoint, HwBreakpointOps, HwWatchpoint, HwWatchpointOps,
    SwBreakpoint, SwBreakpointOps, WatchKind,
};
use gdbstub::target::ext::monitor_cmd::MonitorCmdOps;
use gdbstub::target::{Target, TargetError, TargetResult};
use gdbstub_arch::x86::X86_64_SSE;
use gdbstub_arch::x86::reg::X86_64CoreRegs;

use super::floating_point;
use super::target::{DebugTarget, Failure, Resume, tid, tid_to_vcpu_index};

impl Target for DebugTarget<'_> {
    type Arch = X86_64_SSE;
    type Error = Failure;

    fn base_ops(&mut self) -> BaseOps<'_, X86_64_SSE, Failure> {
        BaseOps::MultiThread(self)
    }

    fn support_breakpoints(&mut self) -> Option<BreakpointsOps<'_, Self>> {
        Some(self)
    }

    fn support_monitor_cmd(&mut self) -> Option<MonitorCmdOps<'_, Self>> {
        Some(self)
    }
}

/// gdb's register order starts RAX, RBX, RCX, RDX, RSI, RDI, RBP, RSP.
const ORDER: [usize; 16] = [0, 3, 1, 2, 6, 7, 5, 4, 8, 9, 10, 11, 12, 13, 14, 15];

impl MultiThreadBase for DebugTarget<'_> {
    fn read_registers(&mut self, to: &mut X86_64CoreRegs, thread: Tid) -> TargetResult<(), Self> {
        let state = self.processor(thread).state();
        to.regs = ORDER.map(|number| state.registers.gpr[number]);
        to.rip = state.registers.rip;
        to.eflags = u32::try_from(state.registers.rflags & 0xffff_ffff).unwrap_or(0);
        let [es, cs, ss, ds, fs, gs] = state.segments.map(|segment| segment.selector.into());
        let segments = &mut to.segments;
        (segments.es, segments.cs, segments.ss) = (es, cs, ss);
        (segments.ds, segments.fs, segments.gs) = (ds, fs, gs);
        floating_point::fxsave_to_gdb(&state.fx, to);
        Ok(())
    }

    /// Writes the general, x87 and SSE registers, RIP and flags. Selectors are ignored, since their
    /// descriptors would have to be loaded.
    fn write_registers(&mut self, from: &X86_64CoreRegs, thread: Tid) -> TargetResult<(), Self> {
        let changed = self.modify_guest(|debugged| {
            let processor = debugged.processor(thread);
            let mut state = processor.state();
            for (value, number) in from.regs.into_iter().zip(ORDER) {
                state.registers.gpr[number] = value;
            }
            state.registers.rip = from.rip;
            state.registers.rflags = from.eflags.into();
            floating_point::gdb_to_fxsave(from, &mut state.fx);
            processor.set_state(&state);
        });
        let changed = changed.map_err(TargetError::Fatal)?;
        changed.ok_or(TargetError::NonFatal)
    }

    fn read_addrs(
        &mut self,
        start: u64,
        data: &mut [u8],
        thread: Tid,
    ) -> TargetResult<usize, Self> {
        match self.processor(thread).read_linear(start, data) {
            0 if !data.is_empty() => Err(TargetError::NonFatal),
            count => Ok(count),
        }
    }

    fn write_addrs(&mut self, start: u64, data: &[u8], thread: Tid) -> TargetResult<(), Self> {
        let written =
            self.modify_guest(|debugged| debugged.processor(thread).write_linear(start, data));
        match written.map_err(TargetError::Fatal)? {
            Some(count) if count == data.len() => Ok(()),
            _ => Err(TargetError::NonFatal),
        }
    }

    fn list_active_threads(&mut self, register: &mut dyn FnMut(Tid)) -> Result<(), Failure> {
        (0..self.engine.all_processors().len()).for_each(|number| register(tid(number)));
        Ok(())
    }

    fn support_resume(&mut self) -> Option<MultiThreadResumeOps<'_, Self>> {
        Some(self)
    }
}

/// All vCPUs resume together, whichever thread gdb names, because they share one clock.
impl MultiThreadResume for DebugTarget<'_> {
    fn resume(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    fn clear_resume_actions(&mut self) -> Result<(), Failure> {
        self.resume = Resume::Continue;
        Ok(())
    }

    fn set_resume_action_continue(&mut self, _: Tid, _: Option<Signal>) -> Result<(), Failure> {
        Ok(())
    }

    fn support_single_step(&mut self) -> Option<MultiThreadSingleStepOps<'_, Self>> {
        Some(self)
    }

    fn support_scheduler_locking(&mut self) -> Option<MultiThreadSchedulerLockingOps<'_, Self>> {
        Some(self)
    }

    fn support_reverse_step(&mut self) -> Option<ReverseStepOps<'_, Tid, Self>> {
        Some(self)
    }

    fn support_reverse_cont(&mut self) -> Option<ReverseContOps<'_, Tid, Self>> {
        Some(self)
    }
}

/// gdb locks the scheduler to step one thread over its breakpoint. Nothing needs to be done,
/// because that thread runs next anyway.
impl MultiThreadSchedulerLocking for DebugTarget<'_> {
    fn set_resume_action_scheduler_lock(&mut self) -> Result<(), Failure> {
        Ok(())
    }
}

impl MultiThreadSingleStep for DebugTarget<'_> {
    fn set_resume_action_step(&mut self, thread: Tid, _: Option<Signal>) -> Result<(), Failure> {
        self.resume = Resume::Step(tid_to_vcpu_index(thread));
        Ok(())
    }
}

impl ReverseStep<Tid> for DebugTarget<'_> {
    fn reverse_step(&mut self, thread: Tid) -> Result<(), Failure> {
        self.resume = Resume::StepBack(tid_to_vcpu_index(thread));
        Ok(())
    }
}

impl ReverseCont<Tid> for DebugTarget<'_> {
    fn reverse_cont(&mut self) -> Result<(), Failure> {
        self.resume = Resume::Back;
        Ok(())
    }
}

impl Breakpoints for DebugTarget<'_> {
    fn support_sw_breakpoint(&mut self) -> Option<SwBreakpointOps<'_, Self>> {
        Some(self)
    }

    fn support_hw_breakpoint(&mut self) -> Option<HwBreakpointOps<'_, Self>> {
        Some(self)
    }

    fn support_hw_watchpoint(&mut self) -> Option<HwWatchpointOps<'_, Self>> {
        Some(self)
    }
}

impl SwBreakpoint for DebugTarget<'_> {
    fn add_sw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        Ok(self.add_breakpoint(address))
    }

    fn remove_sw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        Ok(self.remove_breakpoint(address))
    }
}

impl HwBreakpoint for DebugTarget<'_> {
    fn add_hw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        Ok(self.add_breakpoint(address))
    }

    fn remove_hw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        Ok(self.remove_breakpoint(address))
    }
}

impl HwWatchpoint for DebugTarget<'_> {
    fn add_hw_watchpoint(
        &mut self,
        address: u64,
        length: u64,
        kind: WatchKind,
    ) -> TargetResult<bool, Self> {
        Ok(self.add_watchpoint(address, length, kind))
    }

    fn remove_hw_watchpoint(
        &mut self,
        address: u64,
        length: u64,
        kind: WatchKind,
    ) -> TargetResult<bool, Self> {
        Ok(self.remove_watchpoint(address, length, kind))
    }
}

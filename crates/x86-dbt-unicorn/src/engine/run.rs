//! Runs the guest, and turns its exits into hook calls and error codes.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use x86_dbt::Vector;
use x86_dbt::emulator::Exit;

use super::faults::Waiver;
use super::{Active, Detour, RESTART, STOP, STOP_ALL, UNHANDLED, current_thread};
use crate::registers::Width;
use crate::status::{Result, Status, require};

const NESTING_MAX: u32 = 64;
/// Further faults of one instruction count as instructions, so that a counted run always ends.
const UNCOUNTED_FAULTS_MAX: u64 = 4096;

/// The state of one `uc_emu_start`.
struct Run {
    until: Option<u64>,
    deadline: Option<Instant>,
    /// The number of instructions that may still run.
    remaining: u64,
    /// The number of faults since the last completed instruction.
    faults: u64,
    waivers: Vec<Waiver>,
}

impl Active<'_, '_> {
    /// A `timeout_us` or `count` of 0 is no limit.
    pub(crate) fn start(&mut self, begin: u64, until: u64, timeout_us: u64, count: u64) -> Result {
        let engine = self.engine;
        let depth = engine.runs.get();
        require(depth < NESTING_MAX, Status::Resource)?;
        let timeout = (timeout_us != 0).then(|| Duration::from_micros(timeout_us));
        let mut run = Run {
            until: (!engine.settings.uses_exits()).then_some(until),
            deadline: timeout.and_then(|it| Instant::now().checked_add(it)),
            remaining: if count == 0 { u64::MAX } else { count },
            faults: 0,
            waivers: Vec::new(),
        };
        engine
            .settings
            .timeout_ns
            .set(timeout_us.saturating_mul(1000));
        engine.has_timed_out.set(false);

        let earlier_run = engine.detour.take().filter(|it| !it.is_jump);
        let from = earlier_run.map_or_else(|| self.rip(), |it| it.from);
        engine.thread.store(current_thread(), Ordering::SeqCst);
        let inherited = if depth == 0 { 0 } else { STOP_ALL };
        let outer_requests = engine.requests.fetch_and(inherited, Ordering::SeqCst);
        self.set_rip(self.offset_of_start(begin));
        engine.runs.set(depth + 1);
        let result = self.uncounted(|it| it.run(&mut run));
        engine.runs.set(depth);
        engine.requests.fetch_and(STOP_ALL, Ordering::SeqCst);
        engine.request(outer_requests);
        engine.detour.set(Some(Detour {
            from,
            is_jump: false,
        }));
        require(!engine.has_panicked.get(), Status::Resource)?;
        self.end_waivers(&mut run.waivers)?;
        result
    }

    /// Keeps `operation` from changing how many instructions an outer run has left.
    pub(super) fn uncounted<T>(&mut self, operation: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.counted();
        let result = operation(self);
        let offset = self.emulator.instructions().wrapping_sub(before);
        self.engine.uncounted.set(offset);
        result
    }

    fn counted(&self) -> u64 {
        let offset = self.engine.uncounted.get();
        self.emulator.instructions().wrapping_sub(offset)
    }

    /// Only a 16-bit engine starts at a linear address.
    fn offset_of_start(&self, begin: u64) -> u64 {
        if self.engine.width != Width::Bits16 {
            return begin;
        }
        let (linear, bits) = self.next_instruction();
        begin.wrapping_sub(linear.wrapping_sub(self.rip())) & u64::MAX >> (64 - bits)
    }

    fn run(&mut self, run: &mut Run) -> Result {
        while run.remaining != 0 && !self.engine.is_requested(STOP_ALL) {
            match self.resume(run) {
                Exit::Reached | Exit::Halted => break,
                Exit::InstructionLimit if run.waivers.is_empty() => {
                    return self.check_next_fetch(run.until);
                }
                Exit::InstructionLimit | Exit::Stopped => self.end_waivers(&mut run.waivers)?,
                Exit::Timeout => {
                    self.engine.has_timed_out.set(true);
                    break;
                }
                // A kick may be left from an earlier run, so only the requests decide.
                Exit::Kicked => {}
                Exit::MemoryFault(fault) => {
                    self.handle_fault(fault, &mut run.waivers)?;
                    run.faults += 1;
                    let is_counted = run.faults > UNCOUNTED_FAULTS_MAX;
                    run.remaining = run.remaining.saturating_sub(is_counted.into());
                }
                Exit::Exception(vector) => self.handle_exception(vector, run)?,
                _ => return Err(Status::Resource),
            }
            let requests = self.engine.requests.fetch_and(STOP_ALL, Ordering::SeqCst);
            require(requests & UNHANDLED == 0, Status::Exception)?;
            if requests & STOP != 0 {
                break;
            }
            if requests & RESTART != 0 {
                self.set_rip(self.rip());
                run.remaining = run.remaining.saturating_sub(1);
            }
        }
        Ok(())
    }

    fn resume(&mut self, run: &mut Run) -> Exit {
        let timeout = run
            .deadline
            .map(|it| it.saturating_duration_since(Instant::now()));
        if timeout == Some(Duration::ZERO) {
            return Exit::Timeout;
        }
        self.emulator.set_timeout(timeout);
        let limit = if run.waivers.is_empty() {
            run.remaining
        } else {
            1
        };
        let before = self.counted();
        let exit = match run.until {
            Some(until) => self.emulator.run_until(until, limit),
            None => self.emulator.run(limit),
        };
        let executed = self.counted().wrapping_sub(before);
        run.remaining = run.remaining.saturating_sub(executed);
        if executed != 0 {
            run.faults = 0;
        }
        exit
    }

    fn handle_exception(&mut self, vector: Vector, run: &mut Run) -> Result {
        self.end_waivers(&mut run.waivers)?;
        let exception = self.emulator.last_exception().ok_or(Status::Exception)?;
        self.set_rip(exception.return_address);
        // Unicorn counts the instructions that start. This also ends a fault that recurs.
        run.remaining = run
            .remaining
            .saturating_sub((!exception.is_single_step).into());
        match vector {
            Vector::InvalidOpcode => {
                require(self.on_invalid_instruction(), Status::InvalidInstruction)
            }
            _ => require(self.on_interrupt(vector as u8), Status::Exception),
        }
    }
}

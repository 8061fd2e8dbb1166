//! Concentrates schedules on given positions in the code, to test the fix of a race.

use machine::Machine;
use machine::engines::Schedule;
use machine::snapshot::MachineStateError;
use machine::x86_dbt::debug::StopReason;

use super::accesses::{FOLLOW_UP_INSTRUCTIONS, RECORDED_INSTRUCTIONS};
use super::{Plan, Program, Reproducer, Search};
use crate::access_pairs::{Access, VCPUS_MAX};
use crate::detectors::{RunOutcome, WatchMode};

/// A code location at which the search concentrates preemptions.
#[derive(Clone, Debug)]
pub(super) struct Focus {
    /// The addresses of the position's instructions, sorted.
    addresses: Vec<u64>,
    /// Number of schedules that preempted a vCPU at this position.
    preemptions: u64,
}

impl Focus {
    pub(super) fn addresses(&self) -> impl Iterator<Item = u64> {
        self.addresses.iter().copied()
    }
}

/// A schedule that preempts a vCPU at a `Focus` location.
#[derive(Clone, Debug)]
pub(super) struct Preemption {
    focus: usize,
    preemption_points: Vec<(u8, u64)>,
    instructions: u64,
}

impl Search {
    /// Focuses the search on `positions`. About half of all schedules will preempt a vCPU or
    /// [delay](Self::injected_sleeps) a task there. Each position is a list of instruction
    /// addresses, such as [`LandmarkCode::addresses`](crate::LandmarkCode).
    pub fn set_focus(&mut self, positions: impl IntoIterator<Item = Vec<u64>>) {
        let focus = positions.into_iter().map(|mut addresses| {
            addresses.sort_unstable();
            Focus {
                addresses,
                preemptions: 0,
            }
        });
        self.focus = focus.collect();
        self.plans.retain(|plan| !matches!(plan, Plan::Preempt(_)));
    }

    /// Returns how many schedules have preempted a vCPU at each position passed to
    /// [`set_focus`](Self::set_focus). A count of 0 means that the position is untested.
    pub fn preemptions(&self) -> impl Iterator<Item = u64> {
        self.focus.iter().map(|focus| focus.preemptions)
    }

    /// Runs one schedule to record when the vCPUs reach the focus positions, and then plans
    /// preemptions at those positions.
    pub(super) fn record_visits(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
    ) -> Result<Option<Reproducer>, MachineStateError> {
        let turns = Schedule::Seeded(self.seed);
        self.roll_back(machine, &turns, WatchMode::FreedOnly)?;
        program.forget();
        let breakpoints: Vec<_> = self.focus.iter().flat_map(Focus::addresses).collect();
        let engine = machine.parts_mut().0;
        self.detectors.set_extra_breakpoints(engine, &breakpoints);
        engine.note_switches(true);
        let start_ticks = engine.ticks();
        let mut visits = vec![Vec::new(); self.focus.len()];
        let mut outcome = RunOutcome::Paused;
        let is_early = |used, visits: &[Vec<_>]| {
            used < RECORDED_INSTRUCTIONS
                || used < VISIT_INSTRUCTIONS_MAX && visits.iter().any(Vec::is_empty)
        };
        while outcome == RunOutcome::Paused
            && is_early(machine.engine().ticks() - start_ticks, &visits)
        {
            outcome = self.detectors.run_round(machine, &mut |_, engine, reason| {
                let StopReason::Address(rip) = reason else {
                    return;
                };
                let mut ticks = [0; VCPUS_MAX];
                for (ticks, cpu) in ticks.iter_mut().zip(engine.all_processors()) {
                    *ticks = cpu.ticks();
                }
                let all = self.focus.iter().zip(&mut visits);
                for (_, visits) in all.filter(|(at, _)| at.addresses.binary_search(&rip).is_ok()) {
                    visits.push(Access {
                        processor: engine.stopped_processor(),
                        rip,
                        start: 0,
                        length: 0,
                        writes: false,
                        ticks,
                    });
                }
            });
        }
        let engine = machine.parts_mut().0;
        let (switches, used) = (engine.take_switches(), engine.ticks() - start_ticks);
        engine.note_switches(false);
        self.detectors.set_extra_breakpoints(engine, &[]);
        self.instructions += used;
        if outcome != RunOutcome::Paused || program.failure().is_some() {
            return self.run(machine, program, turns, used + 1, WatchMode::FreedOnly);
        }
        self.schedules += 1;

        let processors = engine.all_processors().len();
        let mut random = self.seed;
        let reached = visits.iter().enumerate();
        let reached = reached.filter(|(_, visits)| !visits.is_empty());
        for (focus, visits) in reached.cycle().take(PREEMPTIONS) {
            let visit = &visits[next_random(&mut random) % visits.len()];
            // Pick a random power of two as the bound, so that short time slices are as likely as
            // long ones.
            let bound = SLICE_BOUND_MIN << (next_random(&mut random) % SLICE_BOUND_STEPS);
            let length = (1 + next_random(&mut random) % bound) as u64;
            let mut preemption_points = visit.preemptions_up_to(&switches);
            let others = (0..).zip(visit.ticks).take(processors);
            let others = others.filter(|(number, _)| usize::from(*number) != visit.processor);
            preemption_points.extend(others.map(|(number, ticks)| (number, ticks + length)));
            self.plans.push(Plan::Preempt(Preemption {
                focus,
                preemption_points,
                instructions: visit.ticks.iter().sum::<u64>() - start_ticks
                    + length
                    + FOLLOW_UP_INSTRUCTIONS,
            }));
        }
        Ok(None)
    }

    pub(super) fn preempt(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        plan: Preemption,
    ) -> Result<Option<Reproducer>, MachineStateError> {
        self.focus[plan.focus].preemptions += 1;
        let turns = Schedule::Until(plan.preemption_points);
        self.run(
            machine,
            program,
            turns,
            plan.instructions,
            WatchMode::FreedOnly,
        )
    }
}

/// A linear congruential generator with Knuth's constants for MMIX.
fn next_random(state: &mut u64) -> usize {
    *state = state
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1_442_695_040_888_963_407);
    (*state >> 33) as usize
}

/// Number of focused schedules per checkpoint.
const PREEMPTIONS: usize = 30;
/// Maximum number of instructions to run while waiting for every position to be reached.
const VISIT_INSTRUCTIONS_MAX: u64 = 2_000_000;
/// After a preemption at a focus position, the other vCPUs run for a random number of instructions.
/// The upper bound of that number is random too, and is at least this value.
const SLICE_BOUND_MIN: usize = 1 << 10;
const SLICE_BOUND_STEPS: usize = 8;

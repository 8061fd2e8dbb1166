//! Concentrates schedules on given positions in the code, to test the fix of a race.

use machine::x86_dbt::debug::StopReason;
use machine::{Machine, MachineStateError, Turns};

use super::accesses::{AFTER, RECORDED_INSTRUCTIONS};
use super::{Found, Plan, Program, Search};
use crate::access_pairs::{Access, PROCESSORS};
use crate::detectors::{Ran, WatchMode};

/// A position in focus.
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

/// A schedule that preempts a vCPU at a position in focus.
#[derive(Clone, Debug)]
pub(super) struct Preemption {
    focus: usize,
    places: Vec<(u8, u64)>,
    instructions: u64,
}

impl Search {
    /// Makes about half of all schedules switch vCPUs, or [hold](Self::holds) a task, at these
    /// positions. Each is a list of instructions, such as [`Code::addresses`](crate::Code).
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

    /// For each position [in focus](Self::set_focus), the number of schedules that have switched
    /// vCPUs there. A position with 0 is untested.
    pub fn preemptions(&self) -> impl Iterator<Item = u64> {
        self.focus.iter().map(|focus| focus.preemptions)
    }

    /// Runs once to record when vCPUs reach the positions, and plans switches there.
    pub(super) fn record_visits(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
    ) -> Result<Option<Found>, MachineStateError> {
        let turns = Turns::Seeded(self.seed);
        self.roll_back(machine, &turns, WatchMode::Nowhere)?;
        program.forget();
        let stops: Vec<_> = self.focus.iter().flat_map(Focus::addresses).collect();
        let engine = machine.parts_mut().0;
        self.detectors.stop_also_at(engine, &stops);
        engine.note_switches(true);
        let began = engine.ticks();
        let mut visits = vec![Vec::new(); self.focus.len()];
        let mut ran = Ran::Paused;
        let is_early = |used, visits: &[Vec<_>]| {
            used < RECORDED_INSTRUCTIONS || used < RARE && visits.iter().any(Vec::is_empty)
        };
        while ran == Ran::Paused && is_early(machine.engine().ticks() - began, &visits) {
            ran = self.detectors.run_round(machine, &mut |_, engine, reason| {
                let StopReason::Address(rip) = reason else {
                    return;
                };
                let mut ticks = [0; PROCESSORS];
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
        let (switches, used) = (engine.take_switches(), engine.ticks() - began);
        engine.note_switches(false);
        self.detectors.stop_also_at(engine, &[]);
        self.instructions += used;
        if ran != Ran::Paused || program.failure().is_some() {
            return self.run(machine, program, turns, used + 1, WatchMode::Nowhere);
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
            let most = SHORTEST << (next_random(&mut random) % DOUBLINGS);
            let length = (1 + next_random(&mut random) % most) as u64;
            let mut places = visit.turns(&switches);
            let others = (0..).zip(visit.ticks).take(processors);
            let others = others.filter(|(number, _)| usize::from(*number) != visit.processor);
            places.extend(others.map(|(number, ticks)| (number, ticks + length)));
            self.plans.push(Plan::Preempt(Preemption {
                focus,
                places,
                instructions: visit.ticks.iter().sum::<u64>() - began + length + AFTER,
            }));
        }
        Ok(None)
    }

    pub(super) fn preempt(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        plan: Preemption,
    ) -> Result<Option<Found>, MachineStateError> {
        self.focus[plan.focus].preemptions += 1;
        let turns = Turns::Until(plan.places);
        self.run(
            machine,
            program,
            turns,
            plan.instructions,
            WatchMode::Nowhere,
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
/// Maximum number of instructions for reaching every position.
const RARE: u64 = 2_000_000;
/// The other vCPUs then run for up to 1,024 to 131,072 instructions.
const SHORTEST: usize = 1 << 10;
const DOUBLINGS: usize = 8;

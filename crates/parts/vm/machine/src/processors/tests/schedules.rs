//! Reproducibility of time slice schedules.

use super::stops::busy_machine;
use super::*;
use crate::processors::{Schedule, Switch};

/// Returns the vCPU switches, final vCPU states and shared counter.
fn run(turns: Schedule) -> (Vec<Switch>, Vec<State>, u64) {
    let mut machine = busy_machine();
    machine.engine.set_turns(turns);
    machine.engine.note_switches(true);
    assert!(
        machine
            .engine
            .run_for(&mut machine.board, 400_000)
            .is_none()
    );
    let counted = machine.read_shared_word(0);
    (machine.engine.take_switches(), machine.states(), counted)
}

#[test]
fn seed_or_preemption_points_reproduce_run() {
    let even = run(Schedule::Even);
    for seed in 1..=10 {
        let seeded = run(Schedule::Seeded(seed));
        assert!(seeded == run(Schedule::Seeded(seed)), "seed {seed}");
        assert!(seeded.0 != even.0, "seed {seed}");
        let forced = seeded.0.iter().filter(|switch| switch.is_forced);
        assert!((10..seeded.0.len()).contains(&forced.clone().count()));
        let places = forced
            .map(|switch| (switch.processor, switch.ticks))
            .collect();
        let again = run(Schedule::Until(places));
        assert!(again == seeded, "seed {seed}");
    }
}

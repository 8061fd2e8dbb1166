//! Mutation tests that disable each step of the engine and expect the checker to notice.

use guest_paging::model::arena::Random;
use guest_paging::model::shadow_world::{FRAMES, Mode, World};
use guest_paging::shadow::{Config, Step, Violation};

/// Runs random guests with `step` disabled, and returns whether any check fails. A panic in the
/// model also counts as detection.
fn detects_mutation(step: Step, mode: Mode, config: Config) -> bool {
    (0..RUNS_MAX).any(|seed| {
        let outcome = std::panic::catch_unwind(|| {
            let mut world = World::new(config, mode);
            world.shadow.omit(step);
            run(&mut world, seed)
        });
        !matches!(outcome, Ok(Ok(())))
    })
}

fn run(world: &mut World, seed: u64) -> Result<(), Violation> {
    let mut random = Random(seed);
    for _ in 0..STEPS {
        world.step(&mut || Some(random.next())).expect("endless")?;
    }
    Ok(())
}

#[test]
fn checker_detects_each_omitted_step() {
    let steps = [
        Step::ProtectNewTable,
        Step::ProtectFill,
        Step::DirtyBeforeWritable,
        Step::AccessedBeforePresent,
        Step::RefreshWritten,
        Step::FreeOrphan,
        Step::ResyncOnSwitch,
        Step::ResyncOnInvlpg,
        Step::ResyncOnLink,
        Step::SplinterProtected,
        Step::HideTraced,
        Step::RightsOfTables,
        Step::ForgetMoved,
    ];
    for mode in Mode::ALL {
        for step in steps.into_iter().take(test_support::sized(4, usize::MAX)) {
            assert!(
                detects_mutation(step, mode, Config::new(FRAMES, 64)),
                "{step:?} {mode:?}"
            );
        }
    }
    let mode_specific = [
        (Step::ReloadPdptes, Mode::Pae),
        (Step::FollowBothHalves, Mode::Legacy),
    ];
    for (step, mode) in mode_specific {
        assert!(
            detects_mutation(step, mode, Config::new(FRAMES, 64)),
            "{step:?}"
        );
    }
}

#[test]
fn no_false_positive_without_planted_bug() {
    for mode in Mode::ALL {
        let mut stale = 0;
        for seed in 0..test_support::cases(RUNS) {
            let mut world = World::new(Config::new(FRAMES, 64), mode);
            run(&mut world, seed).unwrap();
            stale += world.events.stale;
        }
        assert!(
            stale > test_support::cases(100),
            "{mode:?}: the TLB was never behind: {stale}"
        );
    }
}

/// Number of runs with the unmodified engine.
const RUNS: u64 = 200;
/// Maximum number of runs per mutation. Some bugs only show up after a rare sequence of events.
const RUNS_MAX: u64 = 4000;
const STEPS: u32 = 300;

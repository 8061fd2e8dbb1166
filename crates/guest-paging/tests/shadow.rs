//! Tests the shadow paging engine with random guest behavior under every policy.

use guest_paging::model::arena::Random;
use guest_paging::model::shadow_world::{EventCounts, FRAMES, Mode, World};
use guest_paging::shadow::{Config, RootPolicy, SyncPolicy, WritePolicy};
use proptest::prelude::*;

fn config() -> impl Strategy<Value = Config> {
    let roots = prop_oneof![
        Just(RootPolicy::DiscardOnSwitch),
        (1..4_u16).prop_map(RootPolicy::Cache)
    ];
    let sync = prop_oneof![Just(SyncPolicy::WriteProtect), Just(SyncPolicy::OutOfSync)];
    let writes = prop_oneof![Just(WritePolicy::Zap), Just(WritePolicy::Update)];
    // Keep the table pool small, so that tables are evicted often.
    let sizes = (16..80_u32, 0..4_u16, any::<bool>());
    (roots, sync, writes, sizes).prop_map(|(roots, sync, writes, sizes)| {
        let (tables_max, flood_writes, large_pages) = sizes;
        Config {
            roots,
            sync,
            writes,
            flood_writes,
            large_pages,
            ..Config::new(FRAMES, tables_max)
        }
    })
}

fn mode() -> impl Strategy<Value = Mode> {
    prop::sample::select(Mode::ALL.as_slice())
}

fn run(config: Config, mode: Mode, seed: u64, steps: u32) -> World {
    let mut random = Random(seed);
    let mut world = World::new(config, mode);
    for step in 0..steps {
        let checked = world.step(&mut || Some(random.next())).expect("endless");
        if let Err(violation) = checked {
            panic!("step {step} of seed {seed}: {violation}");
        }
    }
    world
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(400)))]
    #[test]
    fn shadow_permissions_never_exceed_guest(config in config(), mode in mode(), seed: u64) {
        run(config, mode, seed, 200);
    }
}

#[test]
fn random_run_covers_all_events() {
    for mode in Mode::ALL {
        assert_covers_all_events(mode);
    }
}

fn assert_covers_all_events(mode: Mode) {
    let (steps, least) = test_support::sized((2_000, 0), (20_000, 20));
    let world = run(
        Config {
            flood_writes: 3,
            roots: RootPolicy::Cache(4),
            ..Config::new(FRAMES, 24)
        },
        mode,
        1,
        steps,
    );
    let EventCounts {
        filled,
        faults,
        emulated,
        silent_writes,
        stale,
        large,
    } = world.events;
    let counters = *world.shadow.counters();
    for count in [filled, faults, emulated, silent_writes, stale, large] {
        assert!(count > least, "{mode:?}: {:?}", world.events);
    }
    for count in [
        counters.unsyncs,
        counters.resyncs,
        counters.updates,
        counters.zaps,
        counters.splinters,
        counters.protections,
        counters.floods,
        counters.evictions,
        counters.root_hits,
        counters.root_misses,
    ] {
        assert!(count > u64::from(least), "{mode:?}: {counters:?}");
    }
}

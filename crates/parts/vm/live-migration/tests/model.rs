//! Model checks the production state machines on small configurations, in every order of events.
//! The connection may be lost between any two messages, and either side killed between any two
//! steps.

mod explore;
mod world;

use explore::{Found, explore};
use live_migration::{Config, PostCopy};
use world::{Budget, World};

/// Reduces the limits in `config`, so that every order of events can be explored.
fn with_small_limits(config: Config) -> Config {
    Config {
        live_rounds: config.live_rounds.min(2),
        // The clock does not advance, so every predicted downtime is 0 and only the round limit
        // ends pre-copy.
        downtime_goal: 0,
        fault_around: 0,
        batch_pages: 1,
        window_pages: 2,
        push_batch_pages: 1,
        push_window_pages: 1,
        ..config
    }
}

const STRATEGIES: [(&str, Config); 4] = [
    ("stop-and-copy", Config::STOP_AND_COPY),
    ("pre-copy", Config::PRE_COPY),
    ("post-copy", Config::POST_COPY),
    ("hybrid", Config::HYBRID),
];

/// Whether `MIGRATION_MODEL` is set, which selects larger models that take minutes.
fn uses_large_models() -> bool {
    std::env::var_os("MIGRATION_MODEL").is_some()
}

fn explore_model(name: &str, config: Config, pages: u64, channels: u16, budget: Budget) -> Found {
    let found = explore(World::new(config, pages, channels, budget));
    eprintln!("{name}: {found:?}");
    found
}

#[test]
fn guest_state_survives_disconnect_at_any_step() {
    for (name, config) in STRATEGIES {
        let budget = Budget {
            cuts: if uses_large_models() { 2 } else { 1 },
            writes: if uses_large_models() { 2 } else { 1 },
            ..Budget::default()
        };
        let found = explore_model(
            name,
            with_small_limits(config),
            if uses_large_models() { 3 } else { 2 },
            1,
            budget,
        );
        assert!(found.moved > 0);
    }
}

#[test]
fn migration_with_preparation_completes() {
    for (name, config) in STRATEGIES {
        let budget = Budget {
            cuts: 1,
            writes: 1,
            ..Budget::default()
        };
        let found = explore(World::new(with_small_limits(config), 2, 1, budget).with_preparation());
        eprintln!("{name}: {found:?}");
        assert!(found.moved > 0);
    }
}

#[test]
fn guest_survives_either_side_crashing() {
    for (name, config) in STRATEGIES {
        let budget = Budget {
            kills: 1,
            restarts: 1,
            writes: 1,
            ..Budget::default()
        };
        explore_model(name, with_small_limits(config), 3, 1, budget);
    }
}

#[test]
fn fencing_resolves_ambiguous_ownership() {
    for (name, config) in STRATEGIES {
        let fence = true;
        let config = with_small_limits(Config { fence, ..config });
        let budget = Budget {
            cuts: 1,
            ticks: 1,
            kills: 1,
            restarts: uses_large_models().into(),
            ..Budget::default()
        };
        let found = explore_model(
            name,
            config,
            if uses_large_models() { 3 } else { 2 },
            1,
            budget,
        );
        assert!(found.stayed > 0);
    }
}

#[test]
fn guest_returns_to_source_if_disks_cannot_be_opened() {
    for (name, config) in STRATEGIES {
        let budget = Budget {
            cuts: 1,
            writes: 1,
            refusals: 1,
            ..Budget::default()
        };
        let found = explore_model(name, with_small_limits(config), 2, 1, budget);
        assert!(found.moved > 0 && found.stayed > 0);
    }
}

#[test]
fn pages_may_be_reordered_across_channels() {
    let config = with_small_limits(Config {
        post_copy: PostCopy::Always,
        ..Config::HYBRID
    });
    let budget = Budget {
        cuts: 1,
        writes: 1,
        ..Budget::default()
    };
    explore_model("two channels", config, 2, 2, budget);
}

//! Seeded simulations of whole migrations at the byte level, with random guests, strategies,
//! channels, disconnects and bit flips.

mod hosts;

use hosts::{LinkFault, Outcome, Simulation};

/// Runs the simulation with `seed`, and reports the seed if the run fails.
fn run(seed: u64, accident: LinkFault) -> Outcome {
    let result = std::panic::catch_unwind(|| Simulation::new(seed, accident).run());
    result.unwrap_or_else(|_| panic!("seed {seed}, {accident:?}"))
}

/// `MIGRATION_SEEDS=1000000` runs a million seeds.
#[test]
fn memory_and_devices_arrive_intact() {
    let seeds = std::env::var("MIGRATION_SEEDS").ok();
    let seeds = seeds.map_or(300, |seeds| seeds.parse().expect("a number"));
    let mut moved = 0;
    for seed in 0..seeds {
        moved += u64::from(run(seed, LinkFault::Random).moved);
    }
    assert!(moved > seeds / 2, "{moved} of {seeds} guests moved");
}

/// Runs a session of a few kilobytes for each strategy. For each of its bytes, the session is
/// repeated once with a disconnect at that byte and once with that byte corrupted.
#[test]
fn session_survives_disconnect_or_corruption_at_every_byte() {
    for seed in 0..4 {
        let whole = run(seed, LinkFault::None);
        assert!(whole.moved);
        for byte in 0..whole.bytes {
            assert!(run(seed, LinkFault::Cut(byte)).moved);
            assert!(run(seed, LinkFault::Flip(byte)).moved);
        }
    }
}

//! A guest that writes what it likes to its tables: after each step the shadow must keep its rules.

use arbitrary::{Result, Unstructured};
use guest_paging::model::shadow_world::{FRAMES, Mode, World};
use guest_paging::shadow::{Config, RootPolicy, SyncPolicy, WritePolicy};

use crate::Reached;

const GOALS: &[&str] = &["entry filled", "guest fault", "write emulated"];

/// Reads policies, then events, from `data`.
pub fn shadow(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, run)
}

fn run(input: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let roots = input.int_in_range(0..=3)?;
    let config = Config {
        roots: match roots {
            0 => RootPolicy::DiscardOnSwitch,
            count => RootPolicy::Cache(count),
        },
        sync: *input.choose(&[SyncPolicy::WriteProtect, SyncPolicy::OutOfSync])?,
        writes: *input.choose(&[WritePolicy::Zap, WritePolicy::Update])?,
        flood_writes: input.int_in_range(0..=4)?,
        large_pages: input.arbitrary()?,
        ..Config::new(FRAMES, input.int_in_range(16..=64)?)
    };
    let mut world = World::new(config, *input.choose(&Mode::ALL)?);
    for step in 0..STEPS_MAX {
        let mut next = || {
            // 4 bytes are as many as a number has meaning for.
            let number: u32 = (!input.is_empty()).then(|| input.arbitrary().ok())??;
            Some(number.into())
        };
        match world.step(&mut next) {
            None => break,
            Some(Ok(())) => {}
            Some(Err(violation)) => panic!("step {step}: {violation}"),
        }
    }
    reached.add("entry filled", world.events.filled);
    reached.add("guest fault", world.events.faults);
    reached.add("write emulated", world.events.emulated);
    Ok(())
}

const STEPS_MAX: u32 = 256;

//! Long random schedules of larger systems.

use page_dsm::{Config, Manager, Placement};

use crate::world::{Op, Random, Step, World};

fn program(random: &mut Random, pages: u32, leaves: bool) -> Vec<Op> {
    let length = [4, 20][random.below(2)];
    let mut op = || {
        let page = u32::try_from(random.below(pages as usize)).unwrap();
        if random.below(2) == 0 {
            Op::Write(page)
        } else {
            Op::Read(page)
        }
    };
    let mut ops: Vec<_> = (0..length).map(|_| op()).collect();
    ops.extend(leaves.then_some(Op::Leave));
    ops
}

fn run(seed: u64) -> Result<(), String> {
    let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let nodes = 2 + random.below(6);
    let pages = 1 + u32::try_from(random.below(4)).unwrap();
    let spread = [Placement::Hashed, Placement::Blocks, Placement::Central][random.below(3)];
    let manager = [Manager::Fixed(spread), Manager::Dynamic(spread)][random.below(2)];
    let config = Config {
        manager,
        hold: 1,
        copies: 1 + u8::try_from(random.below(3)).unwrap(),
        ..Config::new(u8::try_from(nodes).unwrap(), pages)
    };
    let all_leave = random.below(2) == 0;
    let programs: Vec<_> = (0..nodes)
        .map(|here| program(&mut random, pages, here % 2 == 1 || all_leave))
        .collect();
    let leavers = if all_leave {
        config.nodes
    } else {
        config.nodes / 2
    };
    let programs: Vec<_> = programs.iter().map(Vec::as_slice).collect();
    let crashes = u8::try_from(random.below(3)).unwrap().min(config.nodes - 1);
    let mut world = World::new(&config, &programs, crashes);
    if random.below(2) == 0 {
        world = world.in_order();
    }
    world.may_lose = crashes > 0 && config.copies <= crashes + leavers;
    for _ in 0..20_000 {
        if world.is_done() {
            return Ok(());
        }
        let mut steps = world.steps();
        // Make crashes rare, so that some happen late in a schedule.
        if random.below(50) != 0 {
            steps.retain(|step| !matches!(step, Step::Crash(_)));
        }
        if !steps.is_empty() {
            world.apply(steps[random.below(steps.len())])?;
        }
    }
    Err(format!("no end in sight: {world:?}"))
}

#[test]
fn random_schedules_are_consistent() {
    for seed in 0..test_support::cases(5000) {
        run(seed).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
}

//! Tests that the shadow paging engine does not allocate while handling events.

use guest_paging::shadow::{Config, Guest};
use guest_paging::x86::{Access, AccessKind, Privilege};
use guest_paging::{Gpa, Gva};

use guest_paging::model::arena::Random;
use guest_paging::model::shadow_world::{FRAMES, Mode, World};
use test_support::AllocationCounter;

#[global_allocator]
static ALLOCATIONS: AllocationCounter = AllocationCounter;

#[test]
fn events_allocate_nothing() {
    for mode in Mode::ALL {
        let mut random = Random(7);
        let mut world = World::new(Config::new(FRAMES, 24), mode);
        for _ in 0..1000 {
            world.step(&mut || Some(random.next())).unwrap().unwrap();
            let before = ALLOCATIONS.count();
            events(&mut world, &mut random);
            assert_eq!(ALLOCATIONS.count(), before);
        }
    }
}

/// Triggers each kind of event that a VMM passes to the engine.
fn events(world: &mut World, random: &mut Random) {
    let guest = Guest {
        memory: &world.memory,
        map: &world.machine,
        context: &world.context,
    };
    let gva = Gva((random.next() % 24) << 12);
    for kind in [AccessKind::Write, AccessKind::Read] {
        let access = Access::new(kind, Privilege::Supervisor);
        world.shadow.fault(guest, gva, access);
    }
    let at = Gpa(((1 + random.next() % 12) << 12) + random.next() % 512 * 8);
    world.shadow.entry_written(guest, at, 8);
    world.shadow.invlpg(guest, gva);
    world.shadow.switch_root(guest, 7, true);
    world.shadow.invalidate_all(guest);
}

//! Tests that the names of version 0.1.0 still work.
#![expect(deprecated, reason = "tests the deprecated names")]

use guest_paging::direct::{Refusal::Foreign, ValidationError};
use guest_paging::{Place::First, RegionHint, nested, shadow, x86};

#[test]
fn deprecated_names_still_resolve() {
    assert_ne!(First, RegionHint::Second);
    assert_ne!(Foreign(1), ValidationError::NotPinned(1));
    assert_eq!(x86::spec::EASY, 0x27);
    let _: Option<(nested::Part, nested::Ground<()>, shadow::Block)> = None;
    let counters = nested::ControlCounters {
        nested_exits: 2,
        reflected: 2,
        level_1_exits: 4,
    };
    assert_eq!(counters.exits_for_each(), 3);
}

/// Clippy fails if one of these names gives no warning.
#[expect(unused_imports)]
mod warnings {
    #[expect(deprecated)]
    use guest_paging::nested::Ground;
    #[expect(deprecated)]
    use guest_paging::nested::Part;
    #[expect(deprecated)]
    use guest_paging::nested::Walked;
    #[expect(deprecated)]
    use guest_paging::shadow::Block;
    #[expect(deprecated)]
    use guest_paging::x86::spec::EASY;
}
